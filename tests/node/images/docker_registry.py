"""A real image registry on loopback (Debian's docker-registry), and a reverse proxy that injects faults in front of
it.
"""

import base64
import http.client
import json
import shutil
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature

from tests.node.images.packing import digest
from tests.waiting import eventually

PROGRAM = shutil.which("docker-registry")
USER = "ana"
PASSWORD = "secret"
HASHED = f"{USER}:$2b$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
INDEX = "application/vnd.oci.image.index.v1+json"


def free_port() -> int:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        return int(bound.getsockname()[1])


class DockerRegistry:
    """A registry process that stores pushed content in a directory. `more` holds additional configuration."""

    def __init__(
        self, directory: Path, port: int, tls: Path | None = None, address: str = "127.0.0.1", **more: Any
    ) -> None:
        assert PROGRAM is not None
        self.host = f"127.0.0.1:{port}"
        self._directory = directory
        self._tls = tls
        directory.mkdir(exist_ok=True)
        http_config: dict[str, Any] = {"addr": self.host}
        if tls is not None:
            http_config["tls"] = {"certificate": f"{tls}.pem", "key": f"{tls}.key"}
        config = {
            "version": 0.1,
            "log": {"accesslog": {"disabled": False}},
            "storage": {"filesystem": {"rootdirectory": str(directory / "store")}},
            "http": http_config,
            **more,
        }
        self.settings = json.dumps(config)  # JSON is valid YAML.
        (directory / "config.yml").write_text(self.settings)
        self._log = directory / "log"
        with self._log.open("wb") as log:
            self._process = subprocess.Popen(
                [PROGRAM, "serve", directory / "config.yml"], stdout=log, stderr=subprocess.STDOUT
            )
        eventually("the registry responds", self._is_responding)

    def _is_responding(self) -> bool:
        assert self._process.poll() is None, self._log.read_text()
        try:
            self.request("GET", "/v2/")
        except OSError:
            return False
        return True

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def request(self, method: str, path: str, body: bytes = b"", **headers: str) -> tuple[int, dict[str, str]]:
        """Send a request with the test user's credentials, and return the status and the response headers."""
        connection = self._connection()
        login = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        sent = {name.replace("_", "-"): value for name, value in headers.items()} | {"authorization": f"Basic {login}"}
        connection.request(method, path, body, sent)
        response = connection.getresponse()
        response.read()
        connection.close()
        return response.status, {name.lower(): value for name, value in response.getheaders()}

    def _connection(self) -> http.client.HTTPConnection:
        if self._tls is None:
            return http.client.HTTPConnection(self.host, timeout=10)
        context = ssl.create_default_context(cafile=f"{self._tls}.pem")
        return http.client.HTTPSConnection(self.host, timeout=10, context=context)

    def push_blob(self, repository: str, content: bytes) -> dict[str, Any]:
        status, headers = self.request("POST", f"/v2/{repository}/blobs/uploads/")
        assert status == 202, status
        location = headers["location"].partition(self.host)[2]
        separator = "&" if "?" in location else "?"
        status, _ = self.request("PUT", f"{location}{separator}digest={digest(content)}", content)
        assert status == 201, status
        return {"digest": digest(content), "size": len(content), "mediaType": "application/octet-stream"}

    def push_manifest(self, repository: str, tag: str, manifest: dict[str, Any]) -> dict[str, Any]:
        kind = INDEX if "manifests" in manifest else MANIFEST
        text = json.dumps({"schemaVersion": 2, "mediaType": kind, **manifest}).encode()
        status, _ = self.request("PUT", f"/v2/{repository}/manifests/{tag or digest(text)}", text, content_type=kind)
        assert status == 201, status
        return {"digest": digest(text), "size": len(text), "mediaType": kind}

    def push(self, repository: str, tag: str, config: bytes, layers: list[bytes]) -> dict[str, Any]:
        """Push an image and return its descriptor."""
        parts = {
            "config": {**self.push_blob(repository, config), "mediaType": "application/vnd.oci.image.config.v1+json"},
            "layers": [
                {**self.push_blob(repository, layer), "mediaType": "application/vnd.oci.image.layer.v1.tar"}
                for layer in layers
            ],
        }
        return self.push_manifest(repository, tag, parts)

    def read_blobs(self) -> list[str]:
        """Return the digest of every blob download in order, including repeated downloads."""
        lines = [line for line in self._log.read_text().splitlines() if '"GET /v2/' in line and "/blobs/" in line]
        return [line.partition("/blobs/")[2].split()[0] for line in lines]


Response = tuple[int, dict[str, str], bytes]


class RegistryProxy:
    """A reverse proxy for a registry.

    `intercept` can return a response for a request. If it returns None, the proxy forwards the request to the registry.
    """

    def __init__(self, registry: DockerRegistry, intercept: Callable[[str, dict[str, str]], Response | None]) -> None:
        proxy = self
        self.requests: list[str] = []
        self.before: Callable[[], object] = lambda: None

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                proxy.requests.append(f"{self.command} {self.path}")
                proxy.before()
                headers = {name.lower(): value for name, value in self.headers.items()}
                status, sent, body = intercept(self.path, headers) or proxy.forward(self.command, self.path, headers)
                self.send_response(status)
                for name, value in sent.items():
                    self.send_header(name, value)
                if "content-length" not in sent:
                    self.send_header("content-length", str(len(body)))
                self.end_headers()
                if self.command == "GET":
                    self.wfile.write(body)
                self.close_connection = len(body) != int(sent.get("content-length", len(body)))

            do_HEAD = do_GET  # noqa: N815

            def log_message(self, *_: object) -> None: ...

        self._registry = registry
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.host = f"127.0.0.1:{self._server.server_port}"
        self._thread = threading.Thread(target=self._server.serve_forever)
        self._thread.start()

    def forward(self, method: str, path: str, headers: dict[str, str]) -> Response:
        connection = http.client.HTTPConnection(self._registry.host, timeout=10)
        connection.request(method, path, headers={name: value for name, value in headers.items() if name != "host"})
        response = connection.getresponse()
        body = response.read()
        connection.close()
        wanted = ("docker-content-digest", "content-type", "www-authenticate", "content-range", "content-length")
        return (
            response.status,
            {name.lower(): value for name, value in response.getheaders() if name.lower() in wanted},
            body,
        )

    def stop(self) -> None:
        self._server.shutdown()
        self._server.server_close()
        self._thread.join()


def token(certificate: Path, service: str, repository: str) -> str:
    """Return a bearer token that permits pulling from `repository`, as a token server would issue it."""
    key = serialization.load_pem_private_key(certificate.with_suffix(".key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    leaf = x509.load_pem_x509_certificate(certificate.with_suffix(".pem").read_bytes())
    chain = [base64.b64encode(leaf.public_bytes(serialization.Encoding.DER)).decode()]
    now = int(time.time())
    access = [{"type": "repository", "name": repository, "actions": ["pull"]}]
    claims = {"iss": "tests", "sub": USER, "aud": service, "exp": now + 300, "nbf": now - 9, "iat": now, "jti": "1"}
    parts = ({"typ": "JWT", "alg": "ES256", "x5c": chain}, {**claims, "access": access})
    text = ".".join(_url64(json.dumps(part).encode()) for part in parts)
    first, second = decode_dss_signature(key.sign(text.encode(), ec.ECDSA(hashes.SHA256())))
    return f"{text}.{_url64(first.to_bytes(32, 'big') + second.to_bytes(32, 'big'))}"


def _url64(content: bytes) -> str:
    return base64.urlsafe_b64encode(content).decode().rstrip("=")

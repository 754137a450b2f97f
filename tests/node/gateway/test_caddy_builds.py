"""The pinned Caddy forwards requests as the builds of earlier releases do.

Each build runs the ingress's configuration in a network namespace that has only a loopback interface, so it cannot
reach an ACME server.
"""

import hashlib
import http.server
import json
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import httpx
import pytest

from cluster.ingress import IngressSettings, Route
from node.features.ingress import caddy_config
from node.features.ingress.caddy_config import Certificate, Entry
from tests.downloads import RECENT_CADDY
from tests.end_to_end.https_lab import self_signed
from tests.upgrade import released
from tests.waiting import HANG_S, eventually
from tools.packages import debian, pins

pytestmark = pytest.mark.root
HOST = "shop.test"
REQUESTS = {
    "plain": {"headers": {"api-key": "1", "authorization": "Bearer x", "accept-encoding": "br"}},
    "underscore": {"headers": {"api_key": "1"}},
    "dot": {"headers": {"api.key": "1"}},
    "repeated header": {"headers": [("tag", "1"), ("tag", "2"), ("empty", "")]},
    "large header": {"headers": {"cookie": "a=" + "x" * 40_000}},
    "forwarded": {"headers": {"x-forwarded-for": "192.0.2.7", "forwarded": "for=192.0.2.7", "x-real-ip": "192.0.2.7"}},
    "escaped path": {"path": "/api/a%2Fb//c%20d;e=1?f=%26&g=1;h&g=2"},
    "path outside the route": {"path": "/apiary"},
    "path in capitals": {"path": "/API/a"},
    "dot segments": {"path": "/other/../api/a"},
    "upload": {"method": "POST", "content": bytes(3 << 20)},
    "chunked upload": {"method": "PUT", "content": [b"a", b"b"]},
    "other method": {"method": "PROPFIND", "content": b"<a/>"},
    "redirect to HTTPS": {"scheme": "http"},
}


class Echo(http.server.BaseHTTPRequestHandler):
    """Responds with the request that it has received."""

    def do_GET(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if self.headers.get("transfer-encoding"):
            while size := int(self.rfile.readline(), 16):
                body += self.rfile.read(size + 2)[:size]
            self.rfile.readline()
        content = json.dumps([self.requestline, sorted(self.headers.items()), hashlib.sha256(body).hexdigest()])
        self.send_response(200)
        for name in ("api_key", "api.key", "set-cookie", "set-cookie"):
            self.send_header(name, "a=1")
        self.send_header("content-type", "application/json")  # Otherwise Caddy guesses it, depending on timing.
        self.send_header("content-length", str(len(content)))
        self.end_headers()
        self.wfile.write(content.encode())

    do_POST = do_PUT = do_PROPFIND = do_GET  # noqa: N815

    def log_message(self, *_): ...


def send(client, method="GET", scheme="https", path="/api", headers=(), content=None):
    headers = httpx.Headers(headers)
    headers["host"] = HOST
    extensions = {"sni_hostname": HOST, "target": path.encode()}
    response = client.request(method, f"{scheme}://127.0.0.1", headers=headers, content=content, extensions=extensions)
    return [response.status_code, [pair for pair in response.headers.multi_items() if pair[0] != "date"], response.text]


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def record(program, directory):
    """Return the outcome of each request by its name and protocol."""
    pem = self_signed(directory / HOST, f"DNS:{HOST}", "P-256").read_text()
    entry = Entry(Route(HOST, "/api", 80, "ana", "web"), "127.0.0.1:8000", Certificate(pem, pem), False)
    config = caddy_config.build(IngressSettings(), [entry], issuer_address="", preserves_websockets=True)
    (directory / "state").mkdir()
    (directory / "caddy.json").write_text(json.dumps(config))
    outcomes = {}
    with subprocess.Popen([program, "run", "--config", "caddy.json"], cwd=directory, env={"HOME": directory}) as caddy:
        try:
            eventually("Caddy listens", lambda: is_listening(80) and is_listening(443))
            for protocol in ("HTTP/1.1", "HTTP/2"):
                for name, request in REQUESTS.items():
                    context = ssl.create_default_context(cadata=pem[pem.index("-----BEGIN CERTIFICATE") :])
                    options = {"http2": protocol == "HTTP/2", "timeout": HANG_S, "trust_env": False}
                    with httpx.Client(verify=context, **options) as client:
                        outcomes[f"{name} over {protocol}"] = send(client, **request)
        finally:
            caddy.kill()
    return outcomes


def outcomes_of(program):
    command = ["unshare", "--net", sys.executable, "-m", "tests.node.gateway.test_caddy_builds", program]
    result = subprocess.run(command, cwd=released.REPOSITORY, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return json.loads(result.stdout)


@pytest.fixture(scope="module")
def pinned():
    outcomes = outcomes_of(debian.unpacked("caddy") / "usr/bin/caddy")
    assert "Api-Key" in outcomes["plain over HTTP/2"][2]
    return outcomes


def test_pinned_build_behaves_like_that_of_the_previous_release(pinned, tmp_path):
    entries = json.loads(released.git("show", f"{released.PREVIOUS}:packaging/pins.json"))[debian.BINARY_GROUP]
    (previous,) = (pins.Pin(**entry) for entry in entries if entry["name"] == "caddy")
    subprocess.run(["dpkg-deb", "--extract", debian.download(previous), tmp_path], check=True)
    assert pinned == outcomes_of(tmp_path / "usr/bin/caddy")


def test_only_the_documented_difference_from_caddy_2_11_2_exists(pinned):
    if not RECENT_CADDY.path.exists():
        pytest.skip(RECENT_CADDY.skip_reason)
    older = outcomes_of(RECENT_CADDY.path)
    differences = [name for name in pinned if pinned[name] != older[name]]
    assert differences == ["underscore over HTTP/1.1", "underscore over HTTP/2"]


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    application = http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Echo)
    threading.Thread(target=application.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory() as home:
        print(json.dumps(record(sys.argv[1], Path(home))))

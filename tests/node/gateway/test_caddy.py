"""Real Caddy isolates a rejected route, trusts only the listed proxies, and keeps WebSockets open if it can."""

import http.server
import os
import shutil
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import msgspec
import pytest

from cluster.ingress import IngressSettings, Route
from node.features.ingress import caddy_config
from node.features.ingress.caddy_config import Certificate, Entry
from node.features.ingress.caddy_process import CaddyProcess
from node.features.ingress.directory import files_of_authority
from node.features.ingress.route_loader import RouteLoader
from tests.conftest import shared_directory
from tests.downloads import RECENT_CADDY
from tests.end_to_end.https_lab import self_signed

SETTINGS = IngressSettings(trusted_proxies=("127.0.0.2/32",))


class Application(http.server.BaseHTTPRequestHandler):
    """Accepts an upgrade, and echoes each line after the client's address."""

    protocol_version = "HTTP/1.1"

    def do_GET(self):
        self.send_response(101)
        self.send_header("Connection", "Upgrade")
        self.send_header("Upgrade", "websocket")
        self.end_headers()
        for line in self.rfile:
            self.wfile.write(self.headers["X-Forwarded-For"].encode() + line)


def connect(directory, host, source="127.0.0.1"):
    context = ssl.create_default_context(cafile=directory / host)
    stream = context.wrap_socket(socket.create_connection(("127.0.0.1", 443), 20, (source, 0)), server_hostname=host)
    headers = f"Host: {host}\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nX-Forwarded-For: 192.0.2.7"
    stream.sendall(f"GET / HTTP/1.1\r\n{headers}\r\n\r\n".encode())
    assert b" 101 " in stream.recv(4096)
    return stream


def client_address(stream):
    stream.sendall(b"\n")
    return stream.recv(4096).strip()


def scenario(directory, caddy):
    def entry(host, curve="P-256"):
        pem = self_signed(directory / host, f"DNS:{host}", curve).read_text()
        return Entry(Route(host, "", 80, "ana", "web"), "127.0.0.1:8000", Certificate(pem, pem), False)

    def load(entries):
        config = caddy_config.build(
            SETTINGS, entries, issuer_address="", preserves_websockets=caddy.preserves_websockets()
        )
        caddy.apply(msgspec.json.encode(config), "", {})

    def rejected(*entries):
        return set(RouteLoader(caddy.accepted_file).load(entries, load))

    good = entry("a.example")
    bad_key = entry("b.example", "secp256k1")
    bad_name = Entry(Route("xn--bcher-kv.example", "", 80, "bob", "web"), "", None, True)
    assert rejected(bad_name, good) == {bad_name}
    assert client_address(connect(directory, "a.example", "127.0.0.2")) == b"192.0.2.7, 127.0.0.2"
    stream = connect(directory, "a.example")
    assert rejected(bad_key, good) == {bad_key}
    assert client_address(stream) == b"127.0.0.1"
    assert rejected(good, entry("c.example"), bad_name) == {bad_name}
    for host in ("a.example", "c.example") * 5:
        assert client_address(connect(directory, host)) == b"127.0.0.1"
    if caddy.preserves_websockets():
        assert client_address(stream) == b"127.0.0.1"
        print("preserved")


@pytest.mark.root
@pytest.mark.skipif(shutil.which("caddy") is None, reason="Caddy is not installed")
@pytest.mark.parametrize("is_recent", [False, True])
def test_changes_of_one_route_do_not_affect_the_others(is_recent):
    if is_recent and not RECENT_CADDY.path.exists():
        pytest.skip(RECENT_CADDY.skip_reason)
    with shared_directory("caddy") as directory:
        if is_recent:
            shutil.copy(RECENT_CADDY.path, directory / "caddy")
        env = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}"}
        command = ["unshare", "--net", sys.executable, "-m", "tests.node.gateway.test_caddy", directory]
        result = subprocess.run(command, cwd=Path(__file__).parents[3], env=env, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    assert not is_recent or result.stdout == "preserved\n"


def test_files_of_a_former_acme_server_are_ignored():
    current = ["certificates/ca.example-8443-acme-dir/a/a.crt", "acme/ca.example-8443-acme-dir/users/a/a.key"]
    others = ["certificates/staging.ca.example-8443-acme-dir/a/a.crt", "certificates/local/a/a.crt", "pki/root.crt"]
    assert list(files_of_authority(dict.fromkeys(current + others, b""), "https://CA.example:8443/acme/dir")) == current


@pytest.mark.root
def test_process_of_another_account_is_not_adopted(tmp_path):
    state = tmp_path / "state"
    state.mkdir()
    (tmp_path / "run").write_text("echo started; read line")
    command = ["caddy", "run", "--config", str(tmp_path / "caddy.json")]
    with subprocess.Popen(
        command, executable="/bin/sh", cwd=tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        assert process.stdout.readline() == b"started\n"
        assert CaddyProcess(tmp_path).is_running()
        os.chown(state, 65534, 65534)
        assert not CaddyProcess(tmp_path).is_running()


if __name__ == "__main__":
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    application = http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Application)
    threading.Thread(target=application.serve_forever, daemon=True).start()
    process = CaddyProcess(Path(sys.argv[1]) / "ingress")
    try:
        scenario(Path(sys.argv[1]), process)
    finally:
        process.remove()

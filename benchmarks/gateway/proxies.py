"""Run a backend and several proxies in front of it for the warm request benchmark: the gateway, nginx and HAProxy.

    python proxies.py backend|door PORT BACKEND_PORT

Each server runs in its own process. The backend returns a few bytes as fast as Python can. The gateway has one site,
which is always awake. nginx and HAProxy are plain reverse proxies with keep-alive connections to the backend. The
client is a plain socket.
"""

import argparse
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trio

from cluster import KeyRing
from node.api.framework.auth import Authenticator
from node.config.gateway import GatewaySection
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.proxy.server import serve
from scheduler.model.site import Site, SitePhase, SiteView

HOST = "bench.example"
REQUEST = f"GET /page?a=b HTTP/1.1\r\nHost: {HOST}\r\nUser-Agent: bench\r\nAccept: */*\r\n\r\n".encode()
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: text/plain\r\nContent-Length: 5\r\n\r\nhello"

NGINX = """daemon off; pid {folder}/pid; worker_processes 1; events {{ worker_connections 1024; }}
http {{ access_log off; {places}
  upstream backend {{ server 127.0.0.1:{backend}; keepalive 32; }}
  server {{ listen 127.0.0.1:{port}; keepalive_requests 1000000; location / {{ proxy_pass http://backend;
    proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host; }} }} }}
"""
HAPROXY = """defaults
  mode http
  timeout connect 5s
  timeout client 60s
  timeout server 60s
frontend web
  bind 127.0.0.1:{port}
  default_backend behind
backend behind
  http-reuse always
  server one 127.0.0.1:{backend}
"""


class OneSite:
    """A site registry with a single site that is always awake."""

    def __init__(self, port: int) -> None:
        self._view = SiteView("b:u:bench:1", "bench", SitePhase.AWAKE, "n1", (HOST,), port=port, address="127.0.0.1")
        self.uses = self

    async def ensure_awake(self, site: Site, wait_s: float) -> SiteView:
        return self._view

    async def wake(self, key: str, wait_s: float) -> SiteView:
        return self._view

    async def find(self, host: str) -> tuple[SiteView, ...]:
        return (self._view,)

    def cached_phase(self, key: str) -> SitePhase | None:
        return SitePhase.AWAKE

    def request_started(self, view: SiteView) -> None:
        """Do nothing. The benchmark does not count requests."""

    def request_finished(self, view: SiteView) -> None:
        """Do nothing. The benchmark does not count requests."""

    async def report_unready(self, key: str, controller: str, reason: str) -> SiteView:
        return self._view


@contextmanager
def run_proxies() -> Iterator[dict[str, int]]:
    """Start the backend and every proxy that is installed, and yield their ports by name."""
    backend, gateway, nginx, haproxy = _free_ports(4)
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="fofoca-bench.")))
        ports = {"direct": backend, "fofoca": gateway}
        commands = [[sys.executable, __file__, "backend", str(backend), "0"],
                    [sys.executable, __file__, "door", str(gateway), str(backend)]]  # fmt: skip
        if program := shutil.which("nginx", path="/usr/sbin:/usr/bin"):
            temp_paths = "".join(
                f"{kind}_temp_path {directory};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
            )
            (directory / "nginx.conf").write_text(
                NGINX.format(folder=directory, places=temp_paths, port=nginx, backend=backend)
            )
            commands.append(
                [program, "-p", str(directory), "-e", f"{directory}/errors", "-c", f"{directory}/nginx.conf"]
            )
            ports["nginx"] = nginx
        if program := shutil.which("haproxy", path="/usr/sbin:/usr/bin"):
            (directory / "haproxy.cfg").write_text(HAPROXY.format(port=haproxy, backend=backend))
            commands.append([program, "-db", "-q", "-f", f"{directory}/haproxy.cfg"])
            ports["haproxy"] = haproxy
        directory.chmod(0o755)
        for command in commands:
            process = subprocess.Popen(command, stderr=subprocess.DEVNULL)
            stack.callback(process.wait)
            stack.callback(process.terminate)
        for port in ports.values():
            _wait_for(port)
        yield ports


def time_request(connection: socket.socket) -> float:
    """Send one request on an open connection, and return the milliseconds until the response is complete."""
    began = time.perf_counter()
    _exchange(connection)
    return (time.perf_counter() - began) * 1000


def time_new_connection(port: int) -> float:
    """Send one request on a new connection, and return the milliseconds, including the time to connect."""
    began = time.perf_counter()
    with connect(port) as connection:
        _exchange(connection)
        return (time.perf_counter() - began) * 1000


def connect(port: int) -> socket.socket:
    """Connect to a local port with TCP_NODELAY."""
    connection = socket.create_connection(("127.0.0.1", port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def _exchange(connection: socket.socket) -> None:
    connection.sendall(REQUEST)
    received = b""
    while not received.endswith(b"hello"):
        piece = connection.recv(65_536)
        assert piece, received
        received += piece
    assert received.startswith(b"HTTP/1.1 200"), received


def _free_ports(count: int) -> list[int]:
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [socket.getsockname()[1] for socket in sockets]
    for sock in sockets:
        sock.close()
    return ports


def _wait_for(port: int) -> None:
    for _ in range(1000):
        try:
            connect(port).close()
        except OSError:
            time.sleep(0.02)
        else:
            return
    raise SystemExit(f"No server is listening on port {port}.")


async def _backend(stream: trio.SocketStream) -> None:
    try:
        while True:
            head = b""
            while not head.endswith(b"\r\n\r\n"):
                piece = await stream.receive_some(65_536)
                if not piece:
                    return
                head += piece
            await stream.send_all(RESPONSE)
    except trio.BrokenResourceError:
        return


def main() -> None:
    parser = argparse.ArgumentParser(description="Run the backend or Fofoca's gateway for the proxy comparison.")
    parser.add_argument("role", help="`backend`, or any other name for the gateway.")
    parser.add_argument("port", type=int, help="Port to listen on.")
    parser.add_argument("backend", type=int, help="Port of the backend.")
    options = parser.parse_args()
    port = options.port
    backend = options.backend
    if options.role == "backend":
        trio.run(trio.serve_tcp, _backend, port)
    else:
        verify = Authenticator(KeyRing(bytes(32))).verify
        trio.run(serve, ("127.0.0.1", port), GatewaySection(), OneSite(backend), Catalogue(), verify)


if __name__ == "__main__":
    main()

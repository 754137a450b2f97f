"""With default options, Redis in the home of a site loses no write through restarts, drains and moves."""

import json
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.downloads import REDIS
from tests.end_to_end.command_line import CommandLine, eventually, stop

KEY = "b:u:ana:1"
SHOP = r"""
import http.server, os, signal, socket, subprocess, time
redis = subprocess.Popen("exec redis-server --dir $HOME --appendonly yes --appendfsync always --save ''", shell=True)
signal.signal(signal.SIGTERM, lambda *_: (redis.terminate(), redis.wait(), os._exit(0)))
ballast = []

def call(command):
    with socket.create_connection(("127.0.0.1", 6379)) as connection:
        connection.sendall(command + b"\r\n")
        return connection.recv(100).strip()

class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/grow":
            ballast.append(b"x" * (8 << 20))
        body = call(b"INCR orders")[1:] if self.path == "/order" else b""
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

while subprocess.run(["redis-cli", "ping"], capture_output=True).stdout != b"PONG\n":
    time.sleep(0.05)
http.server.ThreadingHTTPServer.request_queue_size = 128  # Linux can reset connections beyond the default of 5.
http.server.ThreadingHTTPServer(("", 8080), Handler).serve_forever()
"""
CATALOGUE = f"""
[app.shop]
image = "redis"
port = 8080
command = {json.dumps(["python3", "-c", SHOP])}
memory = "400M"
"""
CUSTOMER = """
import concurrent.futures, http.client, json, os, sys, time
path, count, interval_s, marker = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), sys.argv[4]
site = {"X-User": "ana", "X-Backend": "b:u:ana:1", "X-Application": "shop", "X-Homedir": "ana/home"}

def slowly():
    for _ in range(20):
        time.sleep(1)
        yield b"x"

def post(number):
    connection = http.client.HTTPConnection(f"10.78.0.{1 + number % 3}:8650", timeout=100)
    body, length = (slowly(), 20) if path == "/upload" else (b"x", 1)
    connection.request("POST", path, body, {"Host": "ana.example", "Content-Length": length, **site})
    response = connection.getresponse()
    return response.status, response.read().decode()

with concurrent.futures.ThreadPoolExecutor(400) as threads:
    futures = []
    while len(futures) < count and not os.path.exists(marker):
        futures.append(threads.submit(post, len(futures)))
        time.sleep(interval_s)
print(json.dumps([future.result() for future in futures]))
"""

pytestmark = [
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
    pytest.mark.skipif(not REDIS.path.exists(), reason=REDIS.skip_reason),
]


@pytest.fixture(scope="module")
def lab(fofoca: CommandLine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    catalogue = tmp_path_factory.mktemp("sites") / "applications.toml"
    catalogue.write_text(CATALOGUE)
    fofoca.ok("lab", "up", "--nodes", 3, "--memory", "640M", "--catalogue", catalogue)
    fofoca.ok("image", "import", "redis", REDIS.path)
    yield fofoca
    fofoca("lab", "down")


def test_no_write_is_lost_and_no_request_fails(lab: CommandLine, tmp_path: Path) -> None:
    done = tmp_path / "done"

    def customer(path: str, count: int, interval_s: float) -> tuple[object, ...]:
        return "lab", "exec", "n1", "--", sys.executable, "-c", CUSTOMER, path, count, interval_s, done

    def site() -> dict:
        return lab.ok("site", "show", KEY, "--json").json

    def wait_for_moves(count: int) -> None:
        eventually(f"move {count}", lambda: site()["statistics"]["moves"] >= count)

    assert lab.ok(*customer("/order", 1, 0)).json == [[200, "1"]]
    orders = lab.start(*customer("/order", 100_000, 0.1), output=tmp_path / "orders")
    upload = lab.start(*customer("/upload", 1, 0))
    try:
        eventually("the upload is open", lambda: site()["open"])
        for moves in (1, 2):
            lab.ok("site", "restart", KEY)
            node = site()["node"]
            lab.ok("drain", node)
            wait_for_moves(moves)
            lab.ok("uncordon", node)
        neighbour = "import time; data = b'x' * (240 << 20); time.sleep(600)"
        pinned = ("--image", "redis", "--memory", "260M", "--constraint", f"node={site()['node']}")
        lab.ok("submit", *pinned, "--", "python3", "-c", neighbour)
        growth = lab.ok(*customer("/grow", 32, 0.7)).json
        wait_for_moves(3)
        done.touch()
        orders.communicate(timeout=100)
        uploaded, _ = upload.communicate(timeout=100)
    finally:
        stop(orders)
        stop(upload)
    responses = json.loads((tmp_path / "orders").read_text())
    assert [response for response in (*responses, *growth, *json.loads(uploaded)) if response[0] != 200] == []
    assert sorted(int(number) for _, number in responses) == list(range(2, len(responses) + 2))
    assert "was short of memory" in site()["statistics"]["incidents"][-1]["text"]
    print(f"{len(responses)} orders")

"""Start a dedicated lab for benchmarks, and call its API with a low-overhead client."""

import json
import os
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil

from fofoca_cli.lab import state as record
from fofoca_cli.lab import status

FINAL = ("succeeded", "failed", "cancelled", "lost")
HA_NODES = 3
"""The size of the smallest highly available lab."""


class Client:
    """A keep-alive connection to a node's API that sends pre-encoded requests and parses as little as possible."""

    def __init__(self, node: int = 0, token: str = "") -> None:
        lab = record.load()
        assert lab is not None
        self._token = token or lab.token
        self._socket = socket.socket(socket.AF_UNIX)
        self._socket.connect(lab.nodes[node].api_socket)
        self._unread = b""

    def request(self, method: str, path: str, body: bytes = b"") -> bytes:
        """Encode an HTTP request."""
        head = f"{method} {path} HTTP/1.1\r\nhost: bench\r\nauthorization: Bearer {self._token}\r\n"
        return f"{head}content-type: application/json\r\ncontent-length: {len(body)}\r\n\r\n".encode() + body

    def exchange(self, request: bytes) -> bytes:
        """Send an encoded request and return the response body."""
        self._socket.sendall(request)
        while (end := self._unread.find(b"\r\n\r\n")) < 0:
            self._unread += self._socket.recv(1 << 16)
        head = self._unread[:end].lower()
        self._unread = self._unread[end + 4 :]
        length = int(head.split(b"content-length:")[1].split(b"\r\n")[0])
        while len(self._unread) < length:
            self._unread += self._socket.recv(1 << 16)
        body = self._unread[:length]
        self._unread = self._unread[length:]
        assert head[9:10] == b"2", (head, body)
        return body

    def call(self, method: str, path: str, body: Any = None) -> Any:
        """Send a JSON request and return the decoded response."""
        raw = json.dumps(body).encode() if body is not None else b""
        return json.loads(self.exchange(self.request(method, path, raw)))

    def submit(self, job: dict[str, Any]) -> int:
        """Submit a job and return its ID."""
        return int(self.call("POST", "/v1/jobs", job)["id"])

    def wait(self, job_id: int) -> str:
        """Wait for a job to finish and return its final state."""
        while True:
            state = self.call("GET", f"/v1/jobs/{job_id}?wait_s=30&count=1")["state"]
            if state in FINAL:
                return str(state)


def job(argv: list[str], cpu_milli: int = 1000, memory_bytes: int = 8 << 20, **more: Any) -> dict[str, Any]:
    """Return the request body for a job."""
    return {"name": "bench", "argv": argv, "cpu_milli": cpu_milli, "memory_bytes": memory_bytes, **more}


def command() -> str:
    """Return the path of the `fofoca` executable."""
    return shutil.which("fofoca") or str(Path(__file__).parents[2] / ".venv/bin/fofoca")


@contextmanager
def lab(nodes: int, cpus: int, runtime: str, *more: str) -> Iterator[Client]:
    """Start a lab, yield a client for its first node, and remove the lab afterwards.

    Like any lab of three or more nodes, it is highly available unless FOFOCA_LAB_HA is 0 or etcd is missing.
    """
    os.environ.setdefault("FOFOCA_LAB", "bench")
    options = ["--nodes", str(nodes), "--cpu", str(cpus), "--memory", "8G", "--runtime", runtime, *more]
    subprocess.run([command(), "lab", "up", *options], check=True, stdout=subprocess.DEVNULL)
    try:
        time.sleep(1.0)
        yield Client()
    finally:
        subprocess.run([command(), "lab", "down"], check=True, stdout=subprocess.DEVNULL)


def agents_cpu_s(*, with_children: bool = False) -> float:
    """Return the total CPU time of the lab's agents. With `with_children`, include their exited child processes."""
    times = [agent.cpu_times() for agent in agents()]
    of_children = sum(time.children_user + time.children_system for time in times) if with_children else 0
    return float(sum(time.user + time.system for time in times) + of_children)


def host_cpu_s() -> float:
    """Return the CPU time of the whole machine, which includes kernel threads and unrelated programs."""
    times = psutil.cpu_times()
    return float(times.user + times.nice + times.system + times.irq + times.softirq)


def agents() -> list[psutil.Process]:
    """Return the lab's agent processes in node order."""
    lab = record.load()
    assert lab is not None
    return [psutil.Process(status.agent_pid(node)) for node in lab.nodes]


def percentile(values: list[float], share: float) -> float:
    """Return the value below which the fraction `share` of the values lies."""
    ordered = sorted(values)
    return ordered[min(len(ordered) - 1, int(len(ordered) * share))]

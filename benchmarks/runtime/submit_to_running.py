"""Measure the latency from submission to a running container on another node, throughput, and idle agent usage.

    python benchmarks/runtime/submit_to_running.py [--rounds 30] [--jobs 500] [--network bridge] [--json]

Each job is submitted to n1 and constrained to n2. It prints the monotonic clock (`other_runtimes.py`), and the latency
is measured from just before the HTTP request. An array of JOBS short containers then measures jobs per second, and
finally the idle agents are sampled. `compare.py` runs the same test against other runtimes, without a network.

Requires root, LXC, busybox and a C compiler. The benchmark starts a lab and removes it afterwards.
"""

import argparse
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
from other_runtimes import Run, Timing, make_stamp_image
from start_overhead import percentile

from fofoca_cli.lab import state

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from lab import command, lab

REST_S = 10.0
WARM_UP = 2


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=30)
    parser.add_argument("--jobs", type=int, default=500)
    parser.add_argument("--network", choices=("bridge", "none"), default="bridge")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="fofoca-bench.") as directory:
        top = Path(directory)
        top.chmod(0o711)
        with agents(make_stamp_image(top / "image"), options.network) as run:
            took = [run(number) for number in range(options.rounds + WARM_UP)][WARM_UP:]
            summary = {"jobs_per_s": jobs_per_s(options.jobs), **measure_idle(), "disk_sync_ms": disk_sync_ms(top)}
    report([timing.running_ms for timing in took], summary, options.json)


@contextmanager
def agents(image: Path, network: str = "none") -> Iterator[Run]:
    """Start a three-node lab, and yield a function that submits a job to one node and runs it on another."""
    with lab(3, 4, "lxc"):
        subprocess.run([command(), "image", "import", "stamp", image], check=True, stdout=subprocess.DEVNULL)
        clients = threading.local()

        def run(number: int) -> Timing:
            if not hasattr(clients, "agent"):
                clients.agent = Agent()
            return through_agents(clients.agent, network)

        yield run


class Agent:
    """A client for n1's API with one keep-alive connection."""

    def __init__(self) -> None:
        running = state.load()
        assert running is not None
        self._token = running.token
        self._connection = http.client.HTTPConnection("agent")
        self._connection.sock = socket.socket(socket.AF_UNIX)
        self._connection.sock.connect(running.nodes[0].api_socket)

    def call(self, method: str, path: str, body: Any = None) -> Any:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": "application/json"}
        self._connection.request(method, path, json.dumps(body) if body is not None else None, headers)
        response = self._connection.getresponse()
        data = response.read()
        assert response.status < 300, (response.status, data)
        return data if "/logs" in path else json.loads(data)


def through_agents(agent: Agent, network: str) -> Timing:
    job = {
        "name": "stamp",
        "argv": ["/bin/stamp"],
        "cpu_milli": 250,
        "memory_bytes": 64 << 20,
        "image": "stamp",
        "network": network,
        "constraints": ["node=n2"],
    }
    begin = time.monotonic_ns()
    job_id = agent.call("POST", "/v1/jobs", job)["id"]
    done = agent.call("GET", f"/v1/jobs/{job_id}?wait_s=30")
    end = time.monotonic_ns()
    assert done["state"] == "succeeded", done
    stamp = int(agent.call("GET", f"/v1/jobs/{job_id}/logs?stream=stdout"))
    return Timing((stamp - begin) / 1e6, (end - begin) / 1e6)


def jobs_per_s(count: int) -> float:
    """Run one array of short containers on all nodes of the lab, and return jobs per second."""
    agent = Agent()
    job = {
        "name": "many",
        "argv": ["/bin/true"],
        "cpu_milli": 250,
        "memory_bytes": 32 << 20,
        "image": "stamp",
        "array": f"0-{count - 1}",
    }
    begin = time.monotonic()
    job_id = agent.call("POST", "/v1/jobs", job)["id"]
    while (done := agent.call("GET", f"/v1/jobs/{job_id}?wait_s=30"))["state"] in ("pending", "running"):
        pass
    assert done["state"] == "succeeded", done["state"]
    return count / (time.monotonic() - begin)


def measure_idle() -> dict[str, float]:
    """Return the mean CPU usage (percent of one core) and resident memory of the idle agents."""
    time.sleep(2)
    running = state.load()
    assert running is not None
    configs = {node.config for node in running.nodes}
    agents = [
        process for process in psutil.process_iter(["cmdline"]) if _runs_agent(process.info["cmdline"] or [], configs)
    ]
    before = [sum(process.cpu_times()[:2]) for process in agents]
    time.sleep(REST_S)
    used_s = [sum(process.cpu_times()[:2]) - begun for process, begun in zip(agents, before, strict=True)]
    return {
        "agent_cpu_percent": sum(used_s) / len(used_s) / REST_S * 100,
        "agent_rss_mb": sum(process.memory_info().rss for process in agents) / len(agents) / 1e6,
    }


def disk_sync_ms(top: Path) -> float:
    """Return the median latency of a small synced write. Each submission needs two."""
    times = []
    with (top / "sync").open("wb", buffering=0) as file:
        for _ in range(50):
            begin = time.perf_counter()
            file.write(b"x" * 512)
            os.fdatasync(file.fileno())
            times.append((time.perf_counter() - begin) * 1000)
    return percentile(times, 0.5)


def _runs_agent(cmdline: list[str], configs: set[str]) -> bool:
    return not configs.isdisjoint(cmdline) and cmdline[2:4] == ["fofoca_cli", "agent"]


def report(running: list[float], summary: dict[str, float], as_json: bool) -> None:
    rows = {"running_p50_ms": percentile(running, 0.5), "running_p95_ms": percentile(running, 0.95), **summary}
    if as_json:
        print(json.dumps({name: round(value, 1) for name, value in rows.items()}))
        return
    for name, value in rows.items():
        print(f"{name:20}{value:9.1f}")


if __name__ == "__main__":
    main()

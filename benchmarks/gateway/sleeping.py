"""Measure the memory and CPU of an idle agent, with no sites and with COUNT sleeping sites.

    python -m benchmarks.gateway.sleeping [COUNT]

The benchmark starts an agent with the process runtime on loopback, in a temporary data directory. It defines the sites
with `POST /v1/sites?asleep=1`, as a hosting platform would for its customers. It then restarts the agent, so that the
sites are loaded from disk, and measures the agent while it is idle.
"""

import argparse
import http.client
import json
import socket
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

COUNT = 10_000
REST_S = 20.0
SETTLE_S = 5.0
AT_ONCE = 8


def free_port() -> int:
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return int(held.getsockname()[1])


class Agent:
    """An agent process with methods to measure its resource usage."""

    def __init__(self, directory: Path) -> None:
        self.api = free_port()
        gossip = free_port()
        self.config = directory / "agent.toml"
        catalogue = directory / "apps.toml"
        catalogue.write_text(
            '[app.rest]\nimage = ""\nport = 9\ncommand = ["/bin/sleep", "1000"]\nmemory = "1M"\ncpu = "1m"\n'
        )
        self.config.write_text(
            f'[node]\nname = "n1"\ndata_dir = "{directory}/data"\n[gossip]\nport = {gossip}\n[api]\nport = {self.api}\n'
            f'[runtime]\nkind = "process"\n[gateway]\nsites_per_user_max = 1000000\n'
            f'catalogue = "{catalogue}"\n'
        )

    def __enter__(self) -> Agent:
        self.process = subprocess.Popen(
            [sys.executable, "-m", "fofoca_cli", "agent", "--config", str(self.config)], stderr=subprocess.DEVNULL
        )
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            try:
                self.request("GET", "/v1/version")
            except OSError:
                time.sleep(0.1)
            else:
                return self
        raise SystemExit("The agent did not start within 60 seconds.")

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait(30)

    def request(self, method: str, path: str, body: object = None) -> Any:
        connection = http.client.HTTPConnection("agent")
        connection.sock = socket.socket(socket.AF_UNIX)
        connection.sock.connect(str(self.config.parent / "data/run/api.sock"))
        connection.request(method, path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        text = response.read()
        connection.close()
        if response.status >= 300:
            raise SystemExit(f"{method} {path}: {response.status} {text.decode()}")
        return json.loads(text)

    def memory_mib(self) -> float:
        status = Path(f"/proc/{self.process.pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) / 1024

    def cpu_s(self) -> float:
        words = Path(f"/proc/{self.process.pid}/stat").read_text().rpartition(")")[2].split()
        return (int(words[11]) + int(words[12])) / 100


class IdleUsage(NamedTuple):
    """The resource usage of an idle agent."""

    memory_mib: float
    cpu_percent: float

    def __str__(self) -> str:
        return f"{self.memory_mib:.1f} MiB, {self.cpu_percent:.2f} % of a core"


def measure_idle(agent: Agent, rest_s: float) -> IdleUsage:
    time.sleep(SETTLE_S)
    before = agent.cpu_s()
    began = time.monotonic()
    time.sleep(rest_s)
    return IdleUsage(agent.memory_mib(), 100 * (agent.cpu_s() - before) / (time.monotonic() - began))


def define_site(agent: Agent, number: int) -> None:
    key = f"b:u:u{number % 50}:{number // 50 + 1}"
    agent.request("POST", "/v1/sites?asleep=1", {"backend": key, "user": f"u{number % 50}", "application": "rest",
                                    "domains": [f"site{number}.br"]})  # fmt: skip


def measure(count: int, rest_s: float) -> tuple[IdleUsage, IdleUsage]:
    """Return an idle agent's usage with no sites and with `count` sleeping sites."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with Agent(directory) as agent:
            without = measure_idle(agent, rest_s)
            began = time.monotonic()
            with ThreadPoolExecutor(AT_ONCE) as pool:
                list(pool.map(lambda number: define_site(agent, number), range(count)))
            print(f"{count} sites were defined in {time.monotonic() - began:.1f} s", file=sys.stderr)
        with Agent(directory) as agent:
            sites = agent.request("GET", "/v1/sites")
            if [site["phase"] for site in sites] != ["asleep"] * count:
                raise SystemExit(
                    f"Expected {count} sleeping sites, but found {len(sites)} sites in the phases "
                    f"{sorted({site['phase'] for site in sites})}."
                )
            return without, measure_idle(agent, rest_s)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("count", type=int, nargs="?", default=COUNT, help="Number of sleeping sites.")
    count = parser.parse_args().count
    without, sleeping = measure(count, REST_S)
    print(f"without sites: {without}")
    print(f"{count} sites asleep: {sleeping}")


if __name__ == "__main__":
    main()

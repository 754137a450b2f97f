"""Measure an agent's start-up time and memory, compared with an idle trio program.

    python benchmarks/runtime/agent_start.py [--runs 10] [--beside CHECKOUT ...] [--json]

Each agent starts alone on loopback with the process runtime and receives no requests. The programs run in rotation, and
the output shows medians. `--beside` adds the agents of other checkouts, which run with this checkout's Python and
libraries.
"""

import argparse
import json
import os
import re
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from statistics import median
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[2]
REST_S = 1.0
READY = re.compile(r"(^|agent: )ready\b")
IDLE = "import sys, trio; print('ready', file=sys.stderr, flush=True); trio.run(trio.sleep_forever)"
MAIN = "from fofoca_cli import main; main()"


class Cost(NamedTuple):
    """The cost of one start. `private_mb` is the memory that is not shared with other processes."""

    cpu_ms: float
    ready_ms: float
    rss_mb: float
    private_mb: float


def free_port() -> int:
    """Return an unused TCP port."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        return int(held.getsockname()[1])


def configuration(directory: Path) -> str:
    """Write an agent configuration and return its path."""
    path = directory / "agent.toml"
    path.write_text(
        f'[node]\nname = "n1"\ndata_dir = "{directory}/data"\n[gossip]\nport = {free_port()}\n'
        f'[api]\nport = {free_port()}\n[runtime]\nkind = "process"\n'
    )
    return str(path)


def start(checkout: Path | None) -> Cost:
    """Start a checkout's agent (or the idle program if `checkout` is None), measure it once it is idle, and stop it."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    with tempfile.TemporaryDirectory() as name:
        command = [sys.executable, "-c", IDLE]
        if checkout is not None:
            command = [sys.executable, "-c", MAIN, "agent", "--config", configuration(Path(name))]
            environment["PYTHONPATH"] = str(checkout)
        began_s = time.perf_counter()
        process = subprocess.Popen(command, env=environment, cwd=checkout, stderr=subprocess.PIPE, text=True)
        try:
            assert process.stderr is not None
            log_lines = []
            for line in process.stderr:
                log_lines.append(line)
                if READY.search(line):
                    break
            else:
                raise SystemExit(f"The agent of {checkout} exited before it was ready:\n{''.join(log_lines)}")
            ready_s = time.perf_counter() - began_s
            cpu_ms = cpu_ms_of(process.pid)
            time.sleep(REST_S)
            return Cost(cpu_ms, ready_s * 1000, *memory_mb_of(process.pid))
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(20)
            process.kill()


def cpu_ms_of(pid: int) -> float:
    """Return the CPU time of all threads of a process, in milliseconds."""
    threads = Path(f"/proc/{pid}/task").glob("*/schedstat")
    return sum(int(thread.read_text().split()[0]) for thread in threads) / 1e6


def memory_mb_of(pid: int) -> tuple[float, float]:
    """Return the resident and the private memory of a process, in MB."""
    lines = [line.split() for line in Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()[1:]]
    sizes = {name: int(size) / 1000 for name, size, *_ in lines}
    return sizes["Rss:"], sizes["Private_Clean:"] + sizes["Private_Dirty:"]


def main() -> None:
    """Measure all programs in rotation and print the medians."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=10)
    parser.add_argument("--beside", type=Path, nargs="*", default=[], metavar="CHECKOUT")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    compared: dict[str, Path | None] = {"trio, idle": None, "agent": ROOT}
    compared |= {f"agent of {path}": path.resolve() for path in options.beside}
    costs: dict[str, list[Cost]] = {name: [] for name in compared}
    for run in range(options.runs + 1):
        for name, checkout in compared.items():
            cost = start(checkout)
            if run:  # The first run warms the bytecode cache.
                costs[name].append(cost)
    rows = {
        name: {field: median(getattr(cost, field) for cost in samples) for field in Cost._fields}
        for name, samples in costs.items()
    }
    if options.json:
        print(json.dumps(rows))
        return
    for name, row in rows.items():
        print(f"{name:32}" + "  ".join(f"{value:7.1f} {field}" for field, value in row.items()))


if __name__ == "__main__":
    main()

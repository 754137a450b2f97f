"""Measure the start-up time of common commands and Slurm's `squeue`, compared with Python's own start-up.

    python benchmarks/cli/start.py [--runs 20] [--json]

The commands run in rotation. The report shows the minimum wall-clock time and the median CPU time. The commands query a
one-node lab, which the script starts and removes.
"""

from __future__ import annotations

import argparse
import json
import os
import resource
import subprocess
import sys
import time
from pathlib import Path
from statistics import median

sys.path.append(str(Path(__file__).parents[1] / "queue"))
from lab import lab

FOFOCA = str(Path(sys.executable).with_name("fofoca"))
SQUEUE_CODE = "import sys; from node.slurm.commands.program import run; sys.exit(run('squeue', []))"
COMMANDS = {
    "python": [sys.executable, "-c", "pass"],
    "fofoca version": [FOFOCA, "version"],
    "fofoca jobs": [FOFOCA, "jobs"],
    "fofoca jobs --owner x": [FOFOCA, "jobs", "--owner", "x"],
    "fofoca --help": [FOFOCA, "--help"],
    "fofoca nodes": [FOFOCA, "nodes"],
    "fofoca submit": [FOFOCA, "submit", "--test-only", "true"],
    "squeue": [sys.executable, "-c", SQUEUE_CODE],
}
TARGET_S = 0.08


def run(command: list[str]) -> tuple[float, float]:
    """Run a command once, and return its wall-clock and CPU time in milliseconds."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    began_s = time.perf_counter()
    subprocess.run(command, env=environment, stdout=subprocess.DEVNULL, check=True)
    took_s = time.perf_counter() - began_s
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    return took_s * 1000, cpu_s * 1000


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--runs", type=int, default=20)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    with lab(1, 2, "process"):
        for command in COMMANDS.values():
            run(command)  # Warm the bytecode cache.
        samples: dict[str, list[tuple[float, float]]] = {name: [] for name in COMMANDS}
        for _ in range(options.runs):
            for name, command in COMMANDS.items():
                samples[name].append(run(command))
    rows = {
        name: {"wall_ms": min(wall for wall, _ in times), "cpu_ms": median(cpu for _, cpu in times)}
        for name, times in samples.items()
    }
    if options.json:
        print(json.dumps(rows))
        return
    for name, row in rows.items():
        ratio = row["cpu_ms"] / rows["python"]["cpu_ms"]
        print(f"{name:24}{row['wall_ms']:7.0f} ms{row['cpu_ms']:7.1f} ms CPU, {ratio:.1f} x Python's start-up")
    print(f"target: {TARGET_S * 1000:.0f} ms per command on an idle machine")


if __name__ == "__main__":
    main()

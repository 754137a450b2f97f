"""Measure the CPU time that an agent and its reader of NVML spend on eight GPUs.

    python -m benchmarks.site.gpu_readings [--seconds 60]

Two labs in turn run eight sleeping tasks, without GPUs and with one each. The difference is the cost. The
driver is the stub of the tests, so the time that a real one spends in each call is not included. Use a multiple of 60
seconds, which covers whole periods of the agent's timers. Requires root, LXC and a C compiler.
"""

import argparse
import os
import tempfile
import time
from collections import Counter
from pathlib import Path

from benchmarks.queue import lab
from benchmarks.site.idle_agent import cpu_s
from tests.end_to_end.command_line import DEFAULT_LAB, CommandLine, eventually
from tests.end_to_end.stub_lab import stub_lab

GPUS = 8
SETTLE_S = 10.0
TARGET = 0.01


def usage_s() -> Counter[str]:
    (agent,) = lab.agents()
    readers = (child for child in agent.children() if "node.host.devices.nvml_reader" in child.cmdline())
    return Counter({"agent": cpu_s(agent), "reader": sum(map(cpu_s, readers))})  # type: ignore[dict-item]


def share_with_tasks(fofoca: CommandLine, title: str, seconds: float, *options: str) -> float:
    """Print and return the part of a core that the agent and its reader use while the tasks run."""
    job = fofoca.submit(f"--array=1-{GPUS}", "--cpu=50m", "--memory=16M", "--stop-grace=0s", *options, "sleep", "1d")
    eventually("all tasks run", lambda: fofoca.job(job)["counts"].get("running") == GPUS)
    time.sleep(SETTLE_S)
    before = usage_s()
    time.sleep(seconds)
    spent = usage_s() - before
    fofoca.ok("job", "cancel", job)
    print(f"{title}:", *(f"{role} {used_s / seconds:.3%}" for role, used_s in spent.items()))
    return spent.total() / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=60)
    seconds = parser.parse_args().seconds
    fofoca = CommandLine(os.environ.setdefault("FOFOCA_LAB", "bench"), dict(DEFAULT_LAB))
    with lab.lab(1, 2, "lxc"):
        without = share_with_tasks(fofoca, "Without GPUs", seconds)
    with tempfile.TemporaryDirectory() as directory, stub_lab(fofoca, Path(directory), GPUS, energy=1) as stub:
        for minor in range(GPUS):
            stub.set_processes(minor, {os.getpid(): (1 << 30, 90)})
        cost = share_with_tasks(fofoca, f"With {GPUS} GPUs", seconds, "--gpus=1") - without
    print(f"Measuring takes {cost:.3%} of a core. Target: under {TARGET:.0%}, {'met' if cost < TARGET else 'MISSED'}.")


if __name__ == "__main__":
    main()

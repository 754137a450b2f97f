"""Measure how much memory a long array of short tasks adds to its home's agent and to another node's agent.

    python benchmarks/queue/long_array.py [--tasks 100000]

Three nodes run /bin/true as plain processes. A warm-up array of a tenth of the size excludes one-time allocations.
Requires root.
"""

import argparse

from lab import HA_NODES, agents, lab
from throughput import CPUS, run_array


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--tasks", type=int, default=100_000)
    tasks = parser.parse_args().tasks
    with lab(HA_NODES, CPUS, "process") as client:
        run_array(client, tasks // 10, {})
        before = [agent.memory_info().rss for agent in agents()]
        print(f"{tasks:,} tasks, {run_array(client, tasks, {}):.0f} per second")
        for name, agent, rss_before in zip(("home", "node"), agents(), before, strict=False):
            print(f"{name}: {rss_before / 2**20:.1f} MiB before, {agent.memory_info().rss / 2**20:.1f} after")


if __name__ == "__main__":
    main()

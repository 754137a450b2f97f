"""Compare the CPU time of idle agents in two highly available labs: the working tree's and a released commit's.

    python -m benchmarks.site.idle_agent [--nodes 4] [--seconds 60] [--commit COMMIT]

Both labs run at the same time. An agent's figure includes its helper processes and the programs that it has run. etcd
is listed separately. Use a multiple of 60 seconds, which covers whole periods of the agents' timers. Requires root, LXC
and etcd.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import patch

import psutil

from benchmarks.queue import lab
from tests.upgrade import released

SETTLE_S = 30.0


@contextmanager
def running_lab(code: Path, suffix: str, nodes: int) -> Iterator[list[psutil.Process]]:
    """Start a lab with the code in a directory, and yield its agents."""
    name = os.environ.get("FOFOCA_LAB", "idle") + suffix
    variables = {**os.environ, "FOFOCA_LAB": name}
    command = [sys.executable, str(code / "_fofoca_main.py"), released.command_module(code), "lab"]
    try:
        subprocess.run([*command, "up", "--ha", f"--nodes={nodes}"], env=variables, check=True, stdout=sys.stderr)
        with patch.dict(os.environ, variables):
            agents = lab.agents()
        yield agents
    finally:
        subprocess.run([*command, "down"], env=variables, check=True, stdout=sys.stderr)


def cpu_s(process: psutil.Process) -> float:
    """Return the CPU time of a process and its exited children. The process's own clock is finer than /proc's ticks."""
    clock_id = (~process.pid << 3) | 2  # The result of clock_getcpuclockid(3)
    times = process.cpu_times()
    return time.clock_gettime(clock_id) + times.children_user + times.children_system


def usage_s(agent: psutil.Process) -> Counter[str]:
    """Return the CPU time of an agent's process tree by role."""
    usage = Counter(agent=cpu_s(agent))
    for child in agent.children(recursive=True):
        with suppress(psutil.NoSuchProcess, OSError):  # Its parent's figure will include it.
            role = "etcd" if child.name() == "etcd" else "helpers"
            usage[role] += cpu_s(child)
    return usage


def measure(labs: dict[str, list[psutil.Process]], seconds: float) -> None:
    before = {agent: usage_s(agent) for agents in labs.values() for agent in agents}
    time.sleep(seconds)
    spent = {agent: usage_s(agent) - earlier for agent, earlier in before.items()}
    totals_s = []
    for title, agents in labs.items():
        print(f"{title}, as a share of one core:")
        for number, agent in enumerate(agents, 1):
            print(
                f"  n{number}", *(f"  {role} {used_s / seconds:.3%}" for role, used_s in sorted(spent[agent].items()))
            )
        totals_s.append(sum(spent[agent]["agent"] + spent[agent]["helpers"] for agent in agents))
        print(f"  mean of the agents with their helpers: {totals_s[-1] / seconds / len(agents):.3%}")
    released_s, current_s = totals_s
    print(f"An idle agent uses {current_s / released_s:.2f} times the CPU of the released one.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--commit", default=released.PREVIOUS)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        code = Path(directory)
        code.chmod(0o755)
        if failure := released.export(code, options.commit):
            raise SystemExit(failure)
        released.build_programs(code)
        with (
            running_lab(code, "a", options.nodes) as released_agents,
            running_lab(released.REPOSITORY, "b", options.nodes) as current_agents,
        ):
            time.sleep(SETTLE_S)
            measure({options.commit[:8]: released_agents, "working tree": current_agents}, options.seconds)


if __name__ == "__main__":
    main()

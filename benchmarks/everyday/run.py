"""Measure the CPU time of everyday operations through each interface, at their usual size and at ten times that.

    python benchmarks/everyday/run.py [--only list,submit] [--interfaces command,slurm,python,http] [--scale 1]

A temporary account works in a highly available lab with default settings, so the script requires root. The times cover
all processes: clients, servers and jobs, including their idle work. `agents` is the agents' part at the larger size.
A growth above 10 is faster than the work. If Slurm is installed, it runs the rows of the Slurm commands too, and the
last column is Fofoca's time at the larger size divided by Slurm's.
"""

import argparse
import ctypes
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import psutil
from operations import OPERATIONS, PYTHON_PRELUDE, SHELL_FUNCTIONS, Operation

sys.path.append(str(Path(__file__).parents[1] / "queue"))
import slurm
from lab import HA_NODES, agents
from steps import fofoca_host, installed_programs
from workflows import PR_SET_CHILD_SUBREAPER, cpu_times_s

from fofoca_cli.lab.layout import users_socket

INTERFACES = ("command", "slurm", "python", "http")
CPUS = 32
GROWTH = 10
SETTLE_S = 0.3
"""The time after each step in which the servers finish its work."""
TICK_S = 1 / os.sysconf("SC_CLK_TCK")
Costs = dict[str, float]


class Shell:
    """One shell on the submission host, so that the time to enter that host does not count."""

    def __init__(self, process: subprocess.Popen[str], top: Path, agent_processes: Sequence[psutil.Process]) -> None:
        self._process = process
        self._top = top
        self._agents = agent_processes

    def run(self, code: str) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(f"{{ {code}\n}} </dev/null >/dev/null; echo $?", file=self._process.stdin, flush=True)
        if self._process.stdout.readline() != "0\n":
            raise SystemExit(f"This code failed:\n{code}\n{(self._top / 'errors').read_text()}")

    def costs(self, code: str) -> Costs:
        before = cpu_times_s(self._agents)
        self.run(f"(set -e; export IDS=$(cat ids) ID=$(head -n 1 ids); {code}\n) 2>$TOP/errors")
        time.sleep(SETTLE_S)
        return {part: after_s - before[part] for part, after_s in cpu_times_s(self._agents).items()}

    def prepare(self, operation: Operation, size: int) -> None:
        self.run(f'scancel -Q -u "$(id -un)"; cd "$(mktemp -d -p "$TOP")"; touch ids; export N={size}')
        self.costs(operation.prepare or ":")


@contextmanager
def shell(prefix: Sequence[str], top: Path, agent_processes: Sequence[psutil.Process] = ()) -> Iterator[Shell]:
    pipe = subprocess.PIPE
    with subprocess.Popen([*prefix, "bash"], stdin=pipe, stdout=pipe, text=True, cwd=top) as process:
        started = Shell(process, top, agent_processes)
        started.run(f"{SHELL_FUNCTIONS}\nTOP={top}; touch errors")
        yield started
        started.run('scancel -Q -u "$(id -un)"')


def python_command(programs: Path, code: str) -> str:
    """Return a command that runs Python code with the interpreter and the modules of the users' `fofoca`."""
    lines = (programs / "fofoca").read_text().splitlines()
    interpreter = next(word for word in reversed(lines[0].removeprefix("#!").split()) if word.startswith("/"))
    search_path = next(line for line in lines if line.startswith("sys.path"))
    return shlex.join([interpreter, "-IS", "-c", f"import sys\n{search_path}{PYTHON_PRELUDE}{code}"])


def measure(host: Shell, operation: Operation, codes: dict[str, str], size: int) -> dict[str, Costs]:
    costs: dict[str, Costs] = {}
    for interface, code in codes.items():
        if not (costs and operation.only_reads):
            host.prepare(operation, size)
        costs[interface] = host.costs(code)
    return costs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    names = ",".join(operation.name for operation in OPERATIONS)
    parser.add_argument("--only", default=names, help="Operations to measure. The default is %(default)s.")
    parser.add_argument("--interfaces", default=",".join(INTERFACES), help="The default is %(default)s.")
    parser.add_argument("--scale", type=float, default=1, help="Factor for all sizes.")
    options = parser.parse_args()
    only = options.only.split(",")
    interfaces = options.interfaces.split(",")
    if unknown := {*only} - {*names.split(",")} | {*interfaces} - {*INTERFACES}:
        parser.error(f"unknown names: {', '.join(sorted(unknown))}")
    sizes = {each: max(1, round(each.size * options.scale)) for each in OPERATIONS if each.name in only}
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Detached servers then count too.

    rival_s = {}
    shared = [each for each in sizes if each.slurm and "slurm" in interfaces and "fofoca" not in each.prepare]
    if shared and not slurm.missing():
        with slurm.slurm(HA_NODES, CPUS) as cluster, shell(cluster.prefix, cluster.directory) as host:
            for each in shared:
                rival_s[each] = measure(host, each, {"slurm": each.slurm}, GROWTH * sizes[each])["slurm"]["processes"]

    print("| Operation | Interface | Size | CPU s | At ten times | agents | Growth | Against Slurm |\n|" + "---|" * 8)
    with fofoca_host(HA_NODES, CPUS) as (prefix, home), shell(prefix, home, agents()) as host:
        programs = installed_programs()
        host.run(f"PATH={programs}:$PATH SOCKET={users_socket('n1')}")
        for each, size in sizes.items():
            codes = {name: getattr(each, name) for name in interfaces if getattr(each, name)}
            if "python" in codes:
                codes["python"] = python_command(programs, each.python)
            usual = measure(host, each, codes, size)
            for interface, large in measure(host, each, codes, GROWTH * size).items():
                usual_s = max(usual[interface]["processes"], TICK_S)
                large_s = large["processes"]
                has_rival = interface == "slurm" and each in rival_s
                ratio = f"{large_s / max(rival_s[each], TICK_S):.1f}" if has_rival else ""
                times = f"{usual_s:.2f} | {large_s:.2f} | {large['agents']:.2f} | {large_s / usual_s:.1f}"
                print(f"| {each.name} | {interface} | {size:,} | {times} | {ratio} |", flush=True)


if __name__ == "__main__":
    main()

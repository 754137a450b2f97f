"""Measure job steps per second on one node and the latency of squeue and sbatch, compared with Slurm.

    python benchmarks/queue/steps.py [--steps 300] [--calls 30] [--json]

Both systems run the same batch script, whose empty steps run first sequentially and then eight at a time. The benchmark
also times squeue with one queued job, sbatch of a held job, and the delay from sbatch to the script's first line.

Each system has three nodes, and they run one after the other. Fofoca is highly available and uses LXC. Its commands run
under a temporary unprivileged account. Requires root.
"""

import argparse
import json
import os
import pwd
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import slurm
from goals import Goal, as_json, show
from lab import HA_NODES, lab, percentile

from fofoca_cli.lab import layout
from node.host.public_programs import PROGRAMS_DIRECTORY

CPUS = 8
INSTALL_TIMEOUT_S = 120
SCRIPT = """#!/bin/bash
#SBATCH -N 1 -n {cpus} --mem=512M
now() {{ date +%s%N; }}
srun -Q -n1 --exact true
begin=$(now); for each in {{1..{steps}}}; do srun -Q -n1 --exact true; done
middle=$(now); seq {steps} | xargs -P {cpus} -n 1 srun -Q -n1 --exact true
echo $begin $middle $(now)
"""
TIMER = """import subprocess, sys, time
for _ in range(int(sys.argv[1])):
    begin = time.perf_counter()
    subprocess.run(sys.argv[2:], check=True, stdout=subprocess.DEVNULL)
    print((time.perf_counter() - begin) * 1000)
"""
START_TIMER = """import pathlib, subprocess, sys, time
for _ in range(int(sys.argv[1])):
    begin = time.time_ns()
    subprocess.run(sys.argv[3:], check=True, stdout=subprocess.DEVNULL)
    print((int(pathlib.Path(sys.argv[2]).read_text()) - begin) / 1e6)
"""
STARTS = 10
Run = Callable[[Sequence[str]], str]
"""Runs a command on the submission host and returns its output."""
Row = dict[str, float]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--calls", type=int, default=30)
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    with fofoca_lab() as (run, directory):
        rows = {"fofoca": measure(run, directory, options)}
    if reason := slurm.missing():
        print(f"skipping Slurm: {reason}", file=sys.stderr)
    else:
        with slurm.slurm(HA_NODES, CPUS) as slurm_cluster:
            rows["slurm"] = measure(slurm_cluster.run, slurm_cluster.directory, options)
    report(rows, options.json)


@contextmanager
def fofoca_lab(nodes: int = HA_NODES, cpus: int = CPUS) -> Iterator[tuple[Run, Path]]:
    """Like `fofoca_host`, but yield a function that runs a command."""
    with fofoca_host(nodes, cpus) as (as_user, home):

        def run(words: Sequence[str]) -> str:
            return subprocess.run([*as_user, *words], stdout=subprocess.PIPE, text=True, check=True, cwd=home).stdout

        yield run, home


def installed_programs() -> Path:
    """Wait until the first agent has installed the users' commands, and return their directory."""
    directory = layout.users_socket("n1").parent / PROGRAMS_DIRECTORY
    deadline_s = time.monotonic() + INSTALL_TIMEOUT_S
    while not (directory / "srun").exists() and time.monotonic() < deadline_s:
        time.sleep(0.1)
    return directory


@contextmanager
def fofoca_host(nodes: int, cpus: int) -> Iterator[tuple[list[str], Path]]:
    """Start a lab, and yield the words that run a command under a temporary account, and its home directory."""
    name = f"bench{os.getpid() % 100_000}"
    commands = Path(f"/tmp/fofoca-bench-{os.getpid()}")
    fofoca = shutil.which("fofoca") or str(Path(__file__).parents[2] / ".venv/bin/fofoca")
    subprocess.run(["useradd", "--create-home", "--shell", "/bin/sh", name], check=True)
    home = Path(pwd.getpwnam(name).pw_dir)
    try:
        with lab(nodes, cpus, "lxc"):
            subprocess.run([fofoca, "slurm", "install", commands], check=True, stdout=subprocess.DEVNULL)
            path = f"PATH={commands}:{os.environ['PATH']}"
            yield [fofoca, "lab", "exec", "n1", "--", "runuser", "-u", name, "--", "env", f"HOME={home}", path], home
    finally:
        shutil.rmtree(commands, ignore_errors=True)
        subprocess.run(["userdel", "--remove", name], check=False, capture_output=True)


def measure(run: Run, directory: Path, options: argparse.Namespace) -> Row:
    steps = options.steps
    calls = options.calls
    script = directory / "steps.sh"
    out = directory / "steps.out"
    script.write_text(SCRIPT.format(cpus=CPUS, steps=steps))
    run(["sbatch", "-Q", "--wait", "-D", str(directory), "-o", str(out), str(script)])
    begin, middle, end = (int(time_ns) / 1e9 for time_ns in out.read_text().split())
    held = ["sbatch", "-Q", "-H", "-D", str(directory), "-o", "/dev/null", "--mem=8M", str(script)]
    run(held)
    (directory / "start.sh").write_text(f"#!/bin/bash\ndate +%s%N >{directory}/started\n")
    start = ["sbatch", "-Q", "--wait", "-D", str(directory), "-o", "/dev/null", "--mem=8M", str(directory / "start.sh")]
    return {
        "steps_per_s": steps / (middle - begin),
        "steps_per_s_8_at_once": steps / (end - middle),
        "squeue_ms": _median(run, calls, ["squeue"]),
        "sbatch_ms": _median(run, calls, held),
        "sbatch_to_start_ms": _median(run, STARTS, [str(directory / "started"), *start], START_TIMER),
    }


def times_ms(run: Run, calls: int, words: Sequence[str], timer: str = TIMER) -> list[float]:
    """Time a command on the submission host itself, which excludes the overhead of reaching that host."""
    return [float(line) for line in run(["/usr/bin/python3", "-c", timer, str(calls), *words]).split()]


def _median(run: Run, calls: int, words: Sequence[str], timer: str = TIMER) -> float:
    return percentile(times_ms(run, calls, words, timer), 0.5)


def goals(rows: dict[str, Row]) -> list[Goal]:
    """Require 100 steps per second, a fast squeue, and at most 0.3 times Slurm's start latency."""
    row = rows["fofoca"]
    goals = [
        Goal("steps per second", row["steps_per_s"], 100, "the target", at_least=True),
        Goal("squeue, ms", row["squeue_ms"], 60, "the target"),
    ]
    if "slurm" in rows:
        limit_ms = 0.3 * rows["slurm"]["sbatch_to_start_ms"]
        goals.append(
            Goal("sbatch to the script's first line, ms", row["sbatch_to_start_ms"], limit_ms, "0.3 x Slurm's")
        )
    return goals


def report(rows: dict[str, Row], in_json: bool) -> None:
    if in_json:
        print(json.dumps({**rows, "goals": as_json(goals(rows))}))
        return
    names = list(rows["fofoca"])
    print(f"{'':10}" + "".join(f"{name:>24}" for name in names))
    for system, row in rows.items():
        print(f"{system:10}" + "".join(f"{row[name]:24.1f}" for name in names))
    show(goals(rows))


if __name__ == "__main__":
    main()

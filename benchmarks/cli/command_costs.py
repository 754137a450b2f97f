"""The part of start.py that runs as the temporary account. It prints the commands' CPU times as JSON."""

import json
import os
import resource
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path
from statistics import mean, median

PYTHON = [sys.executable, "-I", "-S"]
WARM_UP_RUNS = 8


def cpu_ms(words: list[str], runtime_directory: str) -> float:
    """Run a command. Each runtime directory has its own count of repetitions and its own server."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    environment = {**os.environ, "XDG_RUNTIME_DIR": runtime_directory}
    subprocess.run(words, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, check=True)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime) * 1000


def server_cpu_ms(runtime_directory: str) -> float:
    """Return the CPU time of a command server, with its running and its finished workers."""
    ticks = 0
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # The process has exited, or belongs to another user.
            if runtime_directory.encode() in (process / "environ").read_bytes():
                fields = (process / "stat").read_text().rpartition(")")[2].split()
                ticks += sum(map(int, fields[11:15]))  # utime, stime, cutime and cstime
    return ticks * 1000 / os.sysconf("SC_CLK_TCK")


def measure(words: list[str], runs: int) -> dict[str, float]:
    single_ms = []
    plain_ms = []
    for _ in range(max(1, runs // 5)):
        with tempfile.TemporaryDirectory() as directory:
            single_ms.append(cpu_ms(words, directory))
            plain_ms.append(cpu_ms([*PYTHON, *words], directory))
    launcher_ms = []
    python_ms = []
    with tempfile.TemporaryDirectory() as directory:
        for _ in range(min(runs, WARM_UP_RUNS)):
            cpu_ms(words, directory)
        before_ms = server_cpu_ms(directory)
        for _ in range(runs):
            launcher_ms.append(cpu_ms(words, directory))
            python_ms.append(cpu_ms([*PYTHON, "-c", "pass"], directory))
        server_ms = server_cpu_ms(directory) - before_ms
    return {
        "repeated_ms": mean(launcher_ms) + server_ms / runs,
        "single_ms": median(single_ms),
        "plain_ms": median(plain_ms),
        "python_ms": median(python_ms),
    }


def main() -> None:
    _, commands, runs = sys.argv
    Path("job.sh").write_text("#!/bin/sh\n#SBATCH --mem=64M -o /dev/null\ntrue\n")
    finished = int(subprocess.check_output([f"{commands}/sbatch", "--parsable", "--wait", "job.sh"]))
    held = int(subprocess.check_output([f"{commands}/sbatch", "--parsable", "--hold", "job.sh"]))
    # The submissions come last, because they lengthen the lists.
    arguments = {
        "squeue -j": held,
        "sacct -j": finished,
        "scontrol show job": held,
        "fofoca job ls": "",
        "fofoca job show": finished,
        "sbatch": "--hold job.sh",
        "fofoca submit": "--hold --image busybox true",
    }
    rows = {name: measure(f"{commands}/{name} {rest}".split(), int(runs)) for name, rest in arguments.items()}
    print(json.dumps(rows))


if __name__ == "__main__":
    main()

"""Measure the time to start an MPI program with `srun --mpi=pmix`, compared with Slurm.

    python benchmarks/queue/mpi_start.py [--ranks 16] [--nodes 2] [--rounds 5] [--steps 3] [--json]

The program uses Open MPI. It calls MPI_Init, checks the size of its communicator, and calls MPI_Finalize. The time runs
from calling srun in a batch script until srun exits. Both systems stay up, and take turns in each round. The first step
of each job is not timed.

Requires root, Debian's libopenmpi-dev and, for the comparison, slurm-wlm and munge.
"""

import argparse
import json
import statistics
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import slurm
from steps import Run, fofoca_lab

SOURCE = """#include <mpi.h>
#include <stdlib.h>
int main(int count, char **arguments) {
    int size;
    MPI_Init(&count, &arguments);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    MPI_Finalize();
    return size != atoi(arguments[1]);
}
"""
SCRIPT = """#!/bin/bash -e
#SBATCH --nodes={nodes} --ntasks={ranks} --mem=1G
for each in {{0..{steps}}}; do
    begin=$(date +%s%N)
    srun --mpi=pmix ./program {ranks}
    echo $(($(date +%s%N) - begin))
done
"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=16)
    parser.add_argument("--nodes", type=int, default=2)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--steps", type=int, default=3, help="The timed steps of each round.")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    cpus = -(-options.ranks // options.nodes)
    with ExitStack() as stack:
        systems = {"fofoca": stack.enter_context(fofoca_lab(options.nodes, cpus))}
        if reason := slurm.missing():
            print(f"skipping Slurm: {reason}", file=sys.stderr)
        else:
            cluster = stack.enter_context(slurm.slurm(options.nodes, cpus))
            systems["slurm"] = (cluster.run, cluster.directory)
        times_ms: dict[str, list[float]] = {name: [] for name in systems}
        for _, directory in systems.values():
            prepare(directory, options)
        for _ in range(options.rounds):
            for name, (run, directory) in systems.items():
                times_ms[name] += measure(run, directory)
    report(times_ms, options.json)


def prepare(directory: Path, options: argparse.Namespace) -> None:
    subprocess.run(["mpicc.openmpi", "-x", "c", "-o", directory / "program", "-"], input=SOURCE, text=True, check=True)
    (directory / "mpi.sh").write_text(SCRIPT.format(nodes=options.nodes, ranks=options.ranks, steps=options.steps))


def measure(run: Run, directory: Path) -> list[float]:
    """Run one job, and return the milliseconds of its timed steps."""
    out = directory / "mpi.out"
    errors = directory / "mpi.err"
    try:
        run(["sbatch", "-Q", "--wait", "-D", str(directory), "-o", str(out), "-e", str(errors), f"{directory}/mpi.sh"])
    except subprocess.CalledProcessError:
        raise SystemExit(f"The MPI job in {directory} failed:\n{errors.read_text()}") from None
    return [int(time_ns) / 1e6 for time_ns in out.read_text().split()[1:]]


def report(times_ms: dict[str, list[float]], in_json: bool) -> None:
    rows = {
        name: {"median_ms": statistics.median(times), "min_ms": min(times), "max_ms": max(times)}
        for name, times in times_ms.items()
    }
    if in_json:
        print(json.dumps(rows))
        return
    for name, row in rows.items():
        print(f"{name:10}median {row['median_ms']:.0f} ms, from {row['min_ms']:.0f} to {row['max_ms']:.0f} ms")


if __name__ == "__main__":
    main()

"""Check that Fofoca's planners start every job at the same time as pyss.

    python benchmarks/sim/check_pyss.py PYSS_FOLDER [--pyss-python python2] [--models 5]

pyss (the Python Scheduler Simulator) is an independent Python 2 program. Only a short driver for it is included here.
Every policy is checked with user estimates and with exact run times, on the published trace if it is present and on
synthetic workloads of several sizes. The exit status is 1 if any start time differs.
"""

import argparse
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from benchmarks.traces import KTH
from sim.replay.jobs import replay_jobs
from sim.replay.workload import Workload, lublin
from sim.traces.swf import read_swf, write_swf

ROOT = Path(__file__).parents[2]
SCHEDULERS = {
    "fcfs": ("fcfs_scheduler", "FcfsScheduler"),
    "easy": ("easy_scheduler", "EasyBackfillScheduler"),
    "sjbf": ("easy_sjbf_scheduler", "EasySJBFScheduler"),
    "conservative": ("conservative_scheduler", "ConservativeScheduler"),
}
DRIVER = """
import sys
from base.workload_parser import parse_lines
from base.prototype import _job_inputs_to_jobs
from schedulers.simulator import Simulator
module, name, processors, trace = sys.argv[1:]
scheduler = getattr(__import__("schedulers." + module, fromlist=[name]), name)(int(processors))
simulator = Simulator(_job_inputs_to_jobs(parse_lines(open(trace)), int(processors)), int(processors), scheduler)
simulator.run()
for job in simulator.terminated_jobs:
    sys.stdout.write("%s %r\\n" % (job.id, job.start_to_run_at_time))
"""


def workloads(models: int) -> Iterator[tuple[Workload, int]]:
    """Yield (workload, processors) pairs."""
    if KTH.exists():
        yield read_swf(KTH, 100, strong=True).workload, 100
    for seed in range(models):
        processors = (16, 100, 512)[seed % 3]
        yield lublin(3000, processors, seed, load=(0.7, 0.95, 1.1)[seed % 3]), processors


def pyss_starts(
    directory: Path, python: str, policy: str, work: Workload, processors: int, clairvoyant: bool
) -> list[float]:
    """Return the start times that pyss computes, in workload order."""
    played = Workload(work.name)
    for number, job in enumerate(work, 1):
        # pyss uses whole seconds, as do these traces.
        played.append(job._replace(id=number, estimate_s=job.run_s if clairvoyant else job.estimate_s))
    with tempfile.NamedTemporaryFile("w", suffix=".swf") as trace:
        write_swf(trace, played, processors, [None] * len(work))
        trace.flush()
        command = [python, "-O", "-c", DRIVER, *SCHEDULERS[policy], str(processors), trace.name]
        done = subprocess.run(command, cwd=directory / "src", stdout=subprocess.PIPE, text=True, check=True)
    starts = {int(line.split()[0]): float(line.split()[1]) for line in done.stdout.splitlines()}
    return [starts[number] for number in range(1, len(work) + 1)]


def main() -> int:
    """Compare all combinations, and print the number of differing start times for each."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("pyss", type=Path, help="Checkout of pyss.")
    parser.add_argument("--pyss-python", default="python2", help="Python 2 interpreter for pyss.")
    parser.add_argument("--models", type=int, default=3, help="Number of synthetic workloads.")
    options = parser.parse_args()
    differing = 0
    for work, processors in workloads(options.models):
        for policy in SCHEDULERS:
            for clairvoyant in (False, True):
                ours = replay_jobs(work, processors, policy, clairvoyant).starts_s
                other = pyss_starts(options.pyss, options.pyss_python, policy, work, processors, clairvoyant)
                wrong = sum(mine != start for mine, start in zip(ours, other, strict=True))
                differing += wrong
                label = f"{work.name:34} {processors:5} {policy:13}{'clairvoyant' if clairvoyant else '':12}"
                print(f"{label}{len(work):7} jobs, {wrong} start times differ", flush=True)
    return int(differing > 0)


if __name__ == "__main__":
    sys.exit(main())

"""Compare the waiting times of parallel jobs on unequal nodes with those that Slurm recorded in layouts.tsv.

    python benchmarks/queue/layouts.py [--jobs N]

Twelve real schedulers run in virtual time. The classes are jobs with only a task count (flex), jobs with a fixed layout
(rigid), and jobs with one task (serial). Utilization is measured while jobs arrive, after a warm-up.
"""

import argparse
import csv
import re
from pathlib import Path
from statistics import mean
from typing import NamedTuple

from scheduler.model.events import SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang, GangAmount
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines, quiet_config

CORE = Resources(1000, 1 << 30)
NODE_CORES = (16,) * 6 + (32,) * 4 + (64,) * 2
WARM_UP_S = 200.0
ARRIVALS_S = 1400.0
FORMATION_S = 10.0
CLASSES = ("flex", "rigid", "serial")


class RecordedJob(NamedTuple):
    workload: str
    kind: str
    spec: JobSpec
    cores: int
    submit_s: float
    start_s: float
    run_s: float


def read_jobs() -> list[RecordedJob]:
    _comment, *lines = Path(__file__).with_suffix(".tsv").read_text().splitlines()
    jobs = []
    for number, row in enumerate(csv.DictReader(lines, delimiter="\t")):
        *node_counts, cores = map(int, re.findall(r"\d+", row["options"]))
        nodes = max(node_counts, default=1)
        request = CORE * cores
        gang = Gang(nodes=nodes) if nodes > 1 else None
        if row["class"] == "flex":
            request = CORE
            per_task = GangAmount(cpu_milli=CORE.cpu_milli, memory_bytes=CORE.memory_bytes)
            gang = Gang(tasks=cores, nodes_max=cores, per_task=per_task)
        spec = JobSpec(f"j{number}", ("run",), request, time_limit_s=60 * float(row["limit_min"]), gang=gang)
        submit_s, start_s, end_s = (float(row[column]) for column in ("submit_s", "start_s", "end_s"))
        jobs.append(RecordedJob(row["workload"], row["class"], spec, nodes * cores, submit_s, start_s, end_s - start_s))
    return jobs


class Replay(Machines):
    def __init__(self, jobs: list[RecordedJob]) -> None:
        self._jobs = {job.spec.name: job for job in jobs}
        self._started: dict[str, RecordedJob] = {}
        config = quiet_config()
        hosts = [Host(f"n{number}", number, CORE * cores, config=config) for number, cores in enumerate(NODE_CORES, 1)]
        super().__init__(hosts, ["n1"], Links())

    def play(self) -> list[RecordedJob]:
        """Return the jobs with their start times in Fofoca."""
        self.start_all()
        for job in self._jobs.values():
            at_s = FORMATION_S + job.submit_s
            self.kernel.at(at_s, self.post, self.hosts["n1"], SubmitJob("user", job.spec, at_s))
        while len(self._started) < len(self._jobs):
            self.kernel.run_until(self.kernel.now + 100.0)
        return list(self._started.values())

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        job = self._jobs[spec.name]
        self._started[spec.name] = job._replace(start_s=self.kernel.now - FORMATION_S)
        return job.run_s


def print_row(scheduler: str, jobs: list[RecordedJob]) -> None:
    used_core_s = 0.0
    for job in jobs:
        measured_s = min(job.start_s + job.run_s, ARRIVALS_S) - max(job.start_s, WARM_UP_S)
        used_core_s += job.cores * max(0.0, measured_s)
    offered_core_s = len({job.workload for job in jobs}) * sum(NODE_CORES) * (ARRIVALS_S - WARM_UP_S)
    row = f"{scheduler:<8}{used_core_s / offered_core_s:>12.1%}"
    for kind in CLASSES:
        waits_s = [job.start_s - job.submit_s for job in jobs if job.kind == kind]
        row += f"{mean(waits_s or [0.0]):>12.1f} s"
    print(row)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, help="replay only the first jobs")
    jobs = read_jobs()[: parser.parse_args().jobs]
    print(f"{'utilization':>20}" + "".join(f"{kind:>9} wait" for kind in CLASSES))
    print_row("Slurm", jobs)
    replayed = []
    for workload in sorted({job.workload for job in jobs}):
        replayed += Replay([job for job in jobs if job.workload == workload]).play()
    print_row("Fofoca", replayed)


if __name__ == "__main__":
    main()

"""Compare the queue leader's CPU time per start with one partition and with many.

    python benchmarks/queue/partitions.py [--jobs 100000] [--partitions 20] [--nodes 100] [--starts 1000] [--json]

Complete schedulers run in virtual time. The leader is neither a home node nor in any partition, so its events are only
those of the queue. Both runs have the same nodes and jobs. With --overlap, each partition also has the nodes of the
next one.
"""

import argparse
import gc
import json
import time
from random import Random

from goals import Goal, as_json, show

from scheduler.model.events import Event, SetSetting, SubmitJob, SubmitJobs
from scheduler.model.job import Constraint, JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import Partition
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines, quiet_config

CORE = Resources(1000, 1 << 30)
BATCH = 100
WARM_UP_S = 600.0


class Site(Machines):
    """A cluster with a backlog, which measures the CPU time of its leader."""

    def __init__(self, nodes: int, partitions: int, *, overlap: bool) -> None:
        config = quiet_config()
        self.leader = Host("leader", 1, CORE, config=config)
        self.home = Host("home", 2, CORE, config=config)
        workers = [Host(f"n{n}", n + 3, CORE * 16, (("group", str(n % partitions)),), config) for n in range(nodes)]
        super().__init__([self.leader, self.home, *workers], ["leader", "home"], Links())
        self.partitions = partitions
        self.rng = Random(1)
        self.starts = 0
        self.leader_cpu_s = 0.0
        self.start_all()
        for number in range(partitions):
            groups = (str(number), str(number + 1)) if overlap else (str(number),)
            partition = Partition(constraints=(Constraint("group", Operator.IN, groups),))
            self.post(self.home, SetSetting(f"partition/p{number}", partition, self.unix_s))
        self.kernel.run_until(10.0)

    def submit(self, jobs: int) -> None:
        rng = Random(2)
        for first in range(0, jobs, BATCH):
            batch = tuple(
                SubmitJob("ana", self.job(rng, number), self.unix_s) for number in range(first, first + BATCH)
            )
            self.post(self.home, SubmitJobs(batch, self.unix_s))
            self.kernel.run_until(self.kernel.now + 0.01)

    def job(self, rng: Random, number: int) -> JobSpec:
        return JobSpec(
            "job",
            ("run",),
            CORE * rng.choice((1, 2, 4, 8, 16)),
            time_limit_s=rng.choice((300.0, 600.0, 1800.0)),
            gang=rng.choice((None, None, None, Gang(nodes=2))),
            queueing=Queueing(partition=f"p{number % self.partitions}"),
        )

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        self.starts += id_.index == 0
        return self.rng.uniform(0.3, 0.9) * (spec.time_limit_s or 0.0)

    def post(self, host: Host, event: Event) -> None:
        began_s = time.process_time()
        super().post(host, event)
        if host is self.leader:
            self.leader_cpu_s += time.process_time() - began_s

    def cpu_per_start_ms(self, starts: int) -> float:
        self.kernel.run_until(WARM_UP_S)
        gc.freeze()  # A collection of the home node's jobs must not count as the leader's time.
        self.starts = 0
        self.leader_cpu_s = 0.0
        while self.starts < starts:
            if not any(host.running for host in self.hosts.values()):
                raise SystemExit("The queue became empty before the measurement finished. Increase --jobs.")
            self.kernel.run_until(self.kernel.now + 1.0)
        gc.unfreeze()
        return 1000 * self.leader_cpu_s / self.starts


def measure(options: argparse.Namespace, partitions: int) -> float:
    site = Site(options.nodes, partitions, overlap=options.overlap)
    site.submit(options.jobs)
    return site.cpu_per_start_ms(options.starts)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--partitions", type=int, default=20)
    parser.add_argument("--nodes", type=int, default=100)
    parser.add_argument("--starts", type=int, default=1000)
    parser.add_argument("--overlap", action="store_true")
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    one_ms = measure(options, 1)
    many_ms = measure(options, options.partitions)
    goals = [Goal("cost of a start, relative to one partition", many_ms / one_ms, 2, "the target")]
    if options.json:
        print(json.dumps({"one_partition_ms": one_ms, "many_partitions_ms": many_ms, "goals": as_json(goals)}))
        return
    print(f"leader CPU per start: {one_ms:.2f} ms with 1 partition, {many_ms:.2f} ms with {options.partitions}")
    show(goals)


if __name__ == "__main__":
    main()

"""Measure how topology rules change the waiting time of gangs and the number of switches that they span.

    python benchmarks/queue/topology.py [--jobs N] [--load FRACTION]

The cluster has 32 real schedulers on four switches, in virtual time. Every rule gets the same jobs, which use 1 to 8
whole nodes for ten minutes on average. The baseline's nodes have no `switch` label.
"""

import argparse
import random
from statistics import mean

from scheduler.model.events import SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import SWITCH, Gang
from scheduler.model.task import AllocationId
from sim.agents.machines import Host, Links, Machines, quiet_config

NODE = Resources(64_000, 256 << 30)
NODES = 32
PER_SWITCH = 8
RUN_MEAN_S = 600.0
SIZES = (1, 1, 2, 2, 3, 4, 4, 6, 8)
RULES = ("no labels", "preferred", "required")


class Gangs(Machines):
    """A stream of gangs that are submitted to one home node."""

    def __init__(self, rule: str, jobs: int, load: float) -> None:
        rng = random.Random(1)
        at_s = 10.0
        self.rule = rule
        self.jobs: list[tuple[float, int, float]] = []
        for _ in range(jobs):
            at_s += rng.expovariate(load * NODES / (mean(SIZES) * RUN_MEAN_S))
            self.jobs.append((at_s, rng.choice(SIZES), 1.0 + rng.expovariate(1 / RUN_MEAN_S)))
        self.waited_s: dict[int, float] = {}
        self.switches: dict[int, set[int]] = {}
        label = "position" if rule == "no labels" else SWITCH
        hosts = [
            Host(f"n{at + 1}", at + 1, NODE, ((label, f"s{at // PER_SWITCH}"),), config=quiet_config())
            for at in range(NODES)
        ]
        super().__init__(hosts, ["n1"], Links(seed=1))

    def play(self) -> None:
        """Submit all jobs and run until they have started."""
        self.start_all()
        for number, (at_s, _, _) in enumerate(self.jobs):
            self.kernel.at(at_s, self._submit, number)
        while len(self.waited_s) < len(self.jobs):
            self.kernel.run_until(self.kernel.now + 3600.0)

    def _submit(self, number: int) -> None:
        _, nodes, run_s = self.jobs[number]
        gang = Gang(nodes=nodes, within=SWITCH if self.rule == "required" else "") if nodes > 1 else None
        spec = JobSpec(f"j{number}", ("run",), NODE, time_limit_s=2 * run_s, gang=gang)
        self.post(self.hosts["n1"], SubmitJob("user", spec, self.unix_s))

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        number = int(spec.name[1:])
        submitted_s, nodes, run_s = self.jobs[number]
        self.waited_s.setdefault(number, self.kernel.now - submitted_s)
        if nodes > 1:
            self.switches.setdefault(number, set()).add((host.number - 1) // PER_SWITCH)
        return run_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--jobs", type=int, default=500)
    parser.add_argument("--load", type=float, default=0.7)
    arguments = parser.parse_args()
    print(f"{'rule':<12}{'mean wait':>10}{'switches per gang':>20}")
    for rule in RULES:
        gangs = Gangs(rule, arguments.jobs, arguments.load)
        gangs.play()
        print(f"{rule:<12}{mean(gangs.waited_s.values()):>8.0f} s{mean(map(len, gangs.switches.values())):>20.2f}")


if __name__ == "__main__":
    main()

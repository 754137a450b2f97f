"""A simulated cluster and job shapes for tests of scheduling rules."""

import dataclasses
from collections.abc import Callable

from msgspec.structs import replace

from scheduler.model.events import CancelJob, SetSetting
from scheduler.model.job import ArrayRange, JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import (
    Account,
    AnySetting,
    User,
)
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.script import Script
from scheduler.model.task_range import RANGES, RANGES_FOR_ALL
from scheduler.placement.requirements import requirements
from sim.faults.plan import SHORT
from sim.faults.world import World
from tests.scheduler.cluster import MIB, Cluster, plan

TASK = JobSpec("job", ("true",), Resources(500, 64 * MIB), time_limit_s=600.0)
SHAPES = {
    "single": TASK,
    "array": replace(TASK, array=ArrayRange(0, 7)),
    "range": replace(TASK, argv=SHORT, array=ArrayRange(0, 9_999), time_limit_s=2.0),
    "gang": replace(TASK, gang=Gang(nodes=2)),
    "exclusive": replace(TASK, queueing=Queueing(exclusive=True)),
    "heterogeneous": replace(TASK, argv=(), script=Script(text="#!/bin/sh\n"), gang=Gang(nodes=2)),
    "service": replace(TASK, kind=JobKind.SERVICE, time_limit_s=None),
}
"""The scheduler sees a heterogeneous job as a gang whose first member runs a script."""
LAB = {"account/lab": Account(), "user/user": User(account="lab")}


class RuleCluster(Cluster):
    """Three nodes with one core and two GPUs each, on which only the tasks of ranges finish on their own."""

    def __init__(self, settings: dict[str, AnySetting], run_mean_s: float = 1e9) -> None:
        needs = ((requirement.label, requirement.values[0]) for requirement in requirements(SHAPES["heterogeneous"]))
        labels = (*needs, (RANGES, RANGES_FOR_ALL))
        capacity = Resources(1000, 1024 * MIB, (("gpu", 2),))
        self.world = World(dataclasses.replace(plan(3, run_mean_s), labels=(labels,) * 3, capacities=(capacity,) * 3))
        self.world.begin()
        self.run(5.0)
        self.set(settings)

    def set(self, settings: dict[str, AnySetting]) -> None:
        host = self.world.hosts["n1"]
        for name, value in settings.items():
            host.request(SetSetting(name, value, host.unix()), lambda _: None)
            self.run(0.01)
            assert dict(self.agent("n1").settings()).get(name) == value
        self.run(4.0)

    def cancel(self, job: int) -> None:
        self.world.hosts[f"n{job % 1000}"].request(CancelJob(job, 0.0), lambda _: None)

    def starts(self, job: int) -> int:
        return sum(id_.job == job for id_ in self.world.checks.started)

    def await_start(self, job: int, within_s: float) -> None:
        self.wait(lambda: self.starts(job) > 0, within_s)

    def wait(self, condition: Callable[[], bool], within_s: float) -> None:
        until_s = self.world.kernel.now + within_s
        while not condition():
            assert self.world.kernel.now < until_s
            self.run(0.2)


def queued(spec: JobSpec, **fields: object) -> JobSpec:
    return replace(spec, queueing=replace(spec.queueing, **fields))

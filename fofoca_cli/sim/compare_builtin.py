"""Simulate Slurm's SchedulerType=sched/builtin with the queue policy `fcfs`, where the two agree.

In Slurm, a waiting job blocks only the nodes of its partition. With `fcfs`, it blocks the whole cluster.
"""

from collections.abc import Sequence
from dataclasses import replace

from fofoca_cli.sim.description import Description
from scheduler.model.settings import Partition
from scheduler.placement.fit import first_unmet
from scheduler.settings.job_policy import NODE

NO_BACKFILL = "schedulertype=sched/builtin (scheduling without backfill)"
"""The directive as the import lists it."""


def with_builtin_scheduler(sides: Sequence[Description]) -> Sequence[Description]:
    """Convert all sides that use sched/builtin, or none, so that the conversion itself causes no difference."""
    if not all(_partitions_share_nodes(side) for side in sides if NO_BACKFILL in side.not_simulated):
        return sides
    return [_with_fcfs(side) if NO_BACKFILL in side.not_simulated else side for side in sides]


def without_builtin_scheduler(side: Description) -> Description:
    """Remove the directive from a side that has a queue policy instead."""
    side.findings.retract(f"not imported: {NO_BACKFILL}")
    return side._replace(not_simulated=tuple(note for note in side.not_simulated if note != NO_BACKFILL))


def _with_fcfs(side: Description) -> Description:
    if side.config.queue_policy == "easy":  # A cluster file inherits the directive unless it selects another policy.
        side.findings.assume("fcfs simulates sched/builtin (to backfill, add --set scheduler queue_policy=easy)")
        side = side._replace(config=replace(side.config, queue_policy="fcfs"))
    return without_builtin_scheduler(side)


def _partitions_share_nodes(side: Description) -> bool:
    partitions = [setting for _, setting in side.settings if isinstance(setting, Partition)]
    for spec in side.nodes.specs:
        labels = {NODE: spec.name, **dict(spec.labels)}
        memberships = {not first_unmet(partition.constraints, labels) for partition in partitions}
        if len(memberships) > 1:
            return False
    return True

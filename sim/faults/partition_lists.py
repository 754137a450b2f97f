"""A workload of jobs that list two partitions, one of which has a limit and changes its nodes."""

import random

from msgspec.structs import replace

from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.settings import AnySetting, Partition, Qos

NARROW = "narrow"
WIDE = "wide"
CHANGE_INTERVAL_S = 7.0


def partition_settings(seed: int, nodes: tuple[str, ...], now: float) -> dict[str, AnySetting]:
    """Return the settings for a time. `WIDE` always has all nodes, so that every job can finish."""
    rng = random.Random(f"partitions {seed} {now // CHANGE_INTERVAL_S}")
    members = tuple(sorted(rng.sample(nodes, max(1, len(nodes) // 2))))
    narrow = Partition(constraints=(Constraint("node", Operator.IN, members),), priority=rng.randint(-1, 3), qos=NARROW)
    return {
        f"partition/{WIDE}": Partition(),
        f"qos/{NARROW}": Qos(running_jobs_max=3),
        f"partition/{NARROW}": narrow,
    }


def with_partition_list(rng: random.Random, spec: JobSpec | None) -> JobSpec | None:
    """Give most batch jobs that have no partition both of them, in a random order."""
    if spec is None or spec.kind is not JobKind.BATCH or spec.queueing.partition or rng.random() < 0.2:
        return spec
    names = rng.choice(((NARROW, WIDE), (WIDE, NARROW)))
    return replace(spec, queueing=replace(spec.queueing, partition=names[0], partitions=names))

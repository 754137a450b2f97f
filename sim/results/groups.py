"""Divide jobs by partition and GPU model, because a figure of the whole cluster hides a small group that suffers."""

from collections import Counter, defaultdict
from typing import NamedTuple

from sim.replay.workload import DAY_S, Details, Workload

NO_GPU = "no_gpu"
ANY_GPU = "gpu"
LONG_WAIT_S = 1800.0
JOBS_MIN = 20
"""The 95th percentile of fewer jobs is their maximum."""


class Group(NamedTuple):
    """The jobs of a partition that request one kind of GPU. An empty field does not restrict the jobs."""

    partition: str = ""
    gpu: str = ""
    """NO_GPU, ANY_GPU, or `gpu/MODEL`."""

    def contains(self, details: Details) -> bool:
        return self.partition in ("", details.partition) and self.gpu in ("", gpu_kind(details))

    @property
    def key(self) -> str:
        return ":".join(filter(None, self))

    @property
    def label(self) -> str:
        """A phrase such as "partition gpu" or "a100 jobs in partition gpu"."""
        names = {"": "", NO_GPU: "jobs without GPUs", ANY_GPU: "GPU jobs"}
        jobs = names.get(self.gpu, f"{self.gpu.partition('/')[2]} jobs")
        return " in ".join(filter(None, (jobs, self.partition and f"partition {self.partition}"))) or "all jobs"


ALL_JOBS = Group()


def gpu_kind(details: Details) -> str:
    if not details.gpus:
        return NO_GPU
    return f"{ANY_GPU}/{details.gpu_model}" if details.gpu_model else ANY_GPU


def groups_of(work: Workload, *, with_minor: bool = False, wait_s: float = LONG_WAIT_S) -> dict[Group, list[int]]:
    """Return the jobs of each group, starting with the largest group. A uniform history has no groups.

    A minor group has few jobs, which ran for less than a day in total, and none of which waited for `wait_s`. It is
    too small to validate a replay. Whether a group is minor does not depend on the other groups.
    """
    members: dict[Group, list[int]] = defaultdict(list)
    for job, details in enumerate(work.details):
        members[Group(details.partition, gpu_kind(details))].append(job)
    kinds = Counter(group.partition for group in members)
    groups = {}
    for group, jobs in sorted(members.items(), key=lambda pair: -len(pair[1])):
        if kinds[group.partition] == 1 and group.partition:
            group = Group(group.partition)
        is_minor = len(jobs) < JOBS_MIN and sum(work.run_s[job] for job in jobs) < DAY_S
        if is_minor and work.recorded_waits_s:
            is_minor = all((work.recorded_waits_s[job] or 0.0) < wait_s for job in jobs)
        if len(members) > 1 and (with_minor or not is_minor):
            groups[group] = jobs
    return groups

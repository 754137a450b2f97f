"""The state of the exchange between a job's home and the queue leader."""

from math import inf
from typing import NamedTuple

import msgspec

from scheduler.model.job import JobSpec


class TaskSize(NamedTuple):
    """Identifies the tasks that have the same resources in a sweep with `JobSpec.row_sizes`."""

    number: int
    raised_memory_bytes: int = 0

    @property
    def label(self) -> str:
        """The name under which the tasks wait at the queue leader, which treats each size like a partition."""
        return f"{self.number}/{self.raised_memory_bytes}"


class QueueStatus(msgspec.Struct, gc=False):
    """A job's queue state: the latest report to the leader, its response, and the latest directive that was
    executed.
    """

    version: int = 0
    wanted: int = 0
    epoch: int = 0
    directive_id: int = 0
    position: int = -1
    quota: str = ""
    quota_dimension: str = ""
    preempting_nodes: int = 0
    start_s: float = inf
    is_uncontested: bool = False
    is_head: bool = False
    directed_spec: JobSpec | None = None
    """An array's spec in the partition or the size of the directive that is being executed."""
    directed_size: TaskSize | None = None
    """While this is set, the job offers only tasks of this size for placement."""
    sizes: dict[TaskSize, int] | None = None
    """The `Job.placeable_sizes` of the latest report."""
    raised_memory_bytes: int = 0
    """The memory in the latest report if it was that of a retry with more memory, or else 0."""
    resize_version: int = 0
    """The report that changed `raised_memory_bytes`, until the leader has confirmed it. Otherwise 0."""

    @property
    def is_behind_others(self) -> bool:
        """Whether the job waits for its turn. A head of the queue waits for nodes, at any position."""
        return self.position > 0 and not self.is_head

"""The input and the result of a forecast of start times. `sim.planning.starts` computes it in a child process."""

import zlib

import msgspec

from scheduler.model.messages import Draws
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting
from scheduler.model.spec.queueing import Dependency

HISTORY_JOBS = 50
"""The number of each user's latest finished jobs from which run times are drawn."""


class CurrentRun(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A running task or gang, with the resources that it occupies on each node."""

    amounts: dict[str, Resources]
    elapsed_s: float
    limit_s: float | None
    partition: str = ""


class PastRun(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A finished task or gang."""

    owner: str
    name: str
    cpu_milli: int
    limit_s: float | None
    run_s: float
    ended_unix_s: float


class ActiveJob(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An unfinished job. In all counts of tasks, a gang counts as 1."""

    id: int
    owner: str
    name: str
    shape: bytes
    """The encoded `JobSpec`, reduced to the fields that affect scheduling, so that similar jobs have equal shapes."""
    waited_s: float
    revision: int = 0
    """A checksum that changes when the job is updated, is held or starts."""
    runs: tuple[CurrentRun, ...] = ()
    waiting: int = 0
    """The number of waiting tasks that can start without anyone's intervention."""
    locked: int = 0
    """The part of `waiting` that waits for the corresponding tasks of another array."""
    is_stuck: bool = False
    """Whether other tasks need an intervention, such as the release of a hold."""
    is_over_quota: bool = False
    begin_unix_s: float = 0.0
    after: tuple[Dependency, ...] = ()
    """The dependencies that are not satisfied yet."""


class JobBatch(msgspec.Struct, frozen=True):
    """Some jobs of one home. The queue leader passes batches on without decoding them."""

    active: list[ActiveJob] = []
    past: list[PastRun] = []

    def compress(self) -> bytes:
        return zlib.compress(msgspec.msgpack.encode(self), 1)

    @classmethod
    def decompress(cls, data: bytes) -> JobBatch:
        return msgspec.msgpack.decode(zlib.decompress(data), type=cls)


class ClusterState(msgspec.Struct, frozen=True, kw_only=True):
    """The state from which a forecast starts."""

    unix_s: float
    reports: list[Report]
    """The reports of the live nodes."""
    ready_s: dict[str, float] = {}
    """The seconds until each sleeping or starting host of `reports` could accept tasks."""
    settings: list[tuple[str, AnySetting]] = []
    config: dict[str, str | int | float] = {}
    """The fields of the queue leader's `SchedulerConfig` that affect the queue."""
    charges: list[tuple[str, str, float]] = []
    """The fair-share usage, as (account, user, core seconds)."""
    spent: Draws = ()
    """The spent part of each budget."""
    batches: list[bytes] = []
    lacks_homes: bool = False
    """Whether nodes may run tasks that no batch lists, because their home did not respond."""


class ExpectedStart(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The start of a job's next task, in seconds after `ClusterState.unix_s`. None means that a time is unknown."""

    job: int
    owner: str
    revision: int
    start_s: float | None = None
    earliest_s: float | None = None
    latest_s: float | None = None
    note: str = ""


class StartForecast(msgspec.Struct, frozen=True):
    starts: list[ExpectedStart]
    cpu_s: float

"""The objects and the actions of the state machine. It never looks into the fields of type `Any`.

Python's reference counts decide how long a value is stored. Futures and unfinished calls refer to a `Value`, and values
refer to a `Source`. Workers and recipes refer to them only weakly.
"""

from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple, Protocol
from weakref import ref

Need = int | bytes | str | tuple[int | str, str]
"""The location of an input, as a task receives it. `worker/loading.py` describes the forms."""


@dataclass(eq=False)
class Source:
    """An immutable archive with results or with an argument, and the locations of its copies."""

    store: Any
    """Its `drop` method is called when the last reference is gone."""
    name: str
    """The file name in warm workers."""
    digest: str = ""
    """The address in the file store, if it is there."""
    size_bytes: int = 0
    lock: Any = None
    """Serializes the transfers."""
    workers: list[Worker] = field(default_factory=list)
    path: str = ""
    """The temporary file of this process, if it has been downloaded."""
    job_id: int = 0
    """The job whose artifacts these are, if other jobs can have them as an input."""
    is_disposable: bool = True
    """Whether the archive contains none of the user's own artifacts."""
    undelivered: set[str] = field(default_factory=set)
    """The large results that neither this process nor a dependent call has received."""
    unsuccessful_calls: int = 0
    """The number of submitted calls that have this argument, and that may still run or be rerun."""
    unreleased: int = 1
    """The number of its results that the user has not released."""

    def __del__(self) -> None:
        self.store.drop(self)

    @property
    def is_lost(self) -> bool:
        return not (self.unreleased and (self.workers or self.digest or self.path))

    @property
    def is_expendable(self) -> bool:
        """Whether the cluster may evict the stored copy once this process no longer refers to it."""
        return bool(self.digest) and self.is_disposable and not (self.undelivered or self.unsuccessful_calls)

    @property
    def is_endangered(self) -> bool:
        """Whether all copies are on workers that are about to stop."""
        return not (self.is_lost or self.digest or self.path) and all(worker.is_expiring for worker in self.workers)


class Content(NamedTuple):
    """A pickled list of results. It is either `data`, or the file `member` of `source`."""

    data: bytes = b""
    source: Source | None = None
    member: str = ""
    versions: Mapping[str, str] = {}
    """The versions of the packages in the task."""

    @property
    def large_source(self) -> Source | None:
        return self.source if self.member else None


@dataclass(eq=False)
class Value:
    """The result of one call. Dependent calls receive `content`, and never the object that the program has loaded."""

    content: Content = Content()  # noqa: RUF009 (it is immutable)
    call: Call | None = None
    """The unfinished call that computes it. A lost value gets a new one."""
    error: BaseException | None = None
    is_cancelled: bool = False
    job_id: int = 0
    """The job or the warm worker that runs the call."""
    has_own_job: bool = False
    """Whether other jobs can depend on `job_id` for this value."""
    is_warm: bool = False
    dependents: dict[Call, None] = field(default_factory=dict)
    """The unfinished calls that have it as an argument."""
    recipe: Recipe | None = None
    repetitions: int = 0
    is_released: bool = False
    is_freed: bool = False

    @property
    def has_failed(self) -> bool:
        return self.is_cancelled or self.error is not None


class Outcome(NamedTuple):
    """The values that `calls` consecutive calls have returned, or the exception of one call."""

    values: list[Any]
    """The unpickled values, unless they are large."""
    error: BaseException | None = None
    seconds: float | None = None
    """The duration of the calls, if they started."""
    content: Content = Content()
    events: Any = None
    calls: int = 1


class Work(NamedTuple):
    """What a call runs. `sections` has the pickled call, or the pickled function and the pickled batch."""

    name: str = ""
    sections: Sequence[bytes] = ()
    key: Hashable = None
    """Equal for the calls that probably take equally long."""
    blobs: Sequence[Any] = ()
    code: Any = None
    origin: Any = None
    first_item: int | None = None
    """For a batch, the index of its first call in the map."""
    keep_going: bool = False
    """Whether a batch continues after an exception."""
    is_inline: bool = False
    """Whether a warm worker sends even a large value with its outcome."""
    check_versions: Any = None
    unread: Any = None
    """The executor's `UnreadErrors`."""
    number: int = 1
    """The position among this process's calls of `submit`, or among its maps, with a function of this name."""

    def describe(self, position: int) -> str:
        if self.first_item is None:
            return f"call {self.number} of {self.name}"
        return f"call for item {self.first_item + position} in map {self.number} of {self.name}"


@dataclass(eq=False)
class Call:
    """A call of `submit`, a batch of `map`, or the repetition of one call whose value was lost."""

    work: Work = Work()  # noqa: RUF009
    needs: Sequence[Value] = ()
    queue: Queue | None = None
    """None if the executor submits the job itself, or has attached to it."""
    future: Any = None
    """None for a repetition."""
    batch: Any = None
    """The recipient of a batch's outcomes. The outcome of any other call becomes `value`."""
    value: Value = field(default_factory=Value)
    next: int = 0
    """The position of the first call in the batch that has no outcome yet."""
    end: int = 1
    """The position after the last call, or 0 if the job of an early release does not reveal it."""
    job: Any = None
    position: int | None = None
    """The index in a job that it shares with other calls."""
    is_stored: bool = False
    """Whether `job` can no longer change, or the call has finished without one."""
    is_waiting: bool = False
    """Whether the call has no worker or job yet."""
    is_started: bool = False
    is_finished: bool = False
    awaited: set[Value] = field(default_factory=set)
    uploads: list[Source] = field(default_factory=list)
    outcome: Outcome | None = None
    """The latest outcome from a warm worker while the call is unfinished."""
    deferred: Sequence[Outcome] = ()
    """The result of its task, if that has arrived before the result of an input."""
    has_failures: bool = False
    deliveries: int = 0
    losses: int = 0
    """The number of workers that were lost while they ran the call at `next`."""
    claims: set[int] = field(default_factory=set)
    """The jobs of the warm workers that have begun to compute its inputs, or theirs."""
    queued_at: float | None = None
    is_urgent: bool = False
    """Whether something waits for the call's job, so that it is submitted at once and alone."""


@dataclass(eq=False)
class Recipe:
    """The call that has produced one large value. It refers to large inputs only through their recipes."""

    work: Work
    position: int
    queue: Queue
    inputs: list[Recipe | Value]
    value: Callable[[], Value | None]
    depth: int


@dataclass(eq=False)
class Worker:
    """A warm worker, from the submission of its job until it has stopped."""

    pool: Any
    job: Any = None
    session: Any = None
    is_placed: bool | None = None
    """Whether the job has a node, or None before the first check."""
    call: Call | None = None
    first_call: Call | None = None
    """The call that needs this worker's new process, until the worker takes it."""
    sources: dict[str, ref[Source]] = field(default_factory=dict)
    """The archives on its disk, by name."""
    has_state: bool = False
    is_expiring: bool = False
    """Whether the worker may stop soon, so that its results need another copy."""
    is_stopping: bool = False
    is_cancelled: bool = False
    idle_since: float | None = None
    declined_at: float | None = None
    """The time since which it has left the waiting calls to workers that have their inputs."""

    def live_sources(self) -> list[Source]:
        sources = (reference() for reference in self.sources.values())
        return [source for source in sources if source is not None and self in source.workers]


class Queue(Protocol):
    """Decides where the calls of one executor run."""

    repetitions_max: int
    """The number of times that a call may run again because its value was lost."""

    def enqueue(self, call: Call) -> None:
        """Accept a waiting call, unless its `awaited` inputs prevent that. Repeating this has no effect."""

    def remove(self, call: Call) -> None: ...

    def stop_call(self, call: Call) -> bool:
        """Stop the worker or the job of a call. Return False if that would affect other calls."""


class Piece(NamedTuple):
    """The outcome of `calls` consecutive calls, or of an unknown number if it is 0. The first `skip` came earlier."""

    outcome: Outcome
    calls: int
    skip: int = 0
    large: Value | None = None


# --- Actions


class Finish(NamedTuple):
    """Complete a future. An outcome of None means that its call was cancelled."""

    future: Any
    work: Work
    outcome: Outcome | None


class Deliver(NamedTuple):
    """Pass a batch's next piece, or None for its end, to the iterator. `number` restores the order among threads."""

    batch: Any
    work: Work
    number: int
    piece: Piece | None


class Warn(NamedTuple):
    work: Work
    text: str


class Wake(NamedTuple):
    """Make the threads of a pool or a dispatcher request their next step."""

    threads: Any


class StartWorker(NamedTuple):
    worker: Worker


class Preserve(NamedTuple):
    """Copy an archive from a worker to the file store, unless it is there."""

    worker: Worker
    source: Source


class CancelJob(NamedTuple):
    job: Any


class Delete(NamedTuple):
    """Delete all copies of an archive whose results have been released."""

    source: Source


Action = Finish | Deliver | Warn | Wake | StartWorker | Preserve | CancelJob | Delete

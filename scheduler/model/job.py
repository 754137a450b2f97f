"""The basic types of scheduling: resources, specs, tasks, allocations, reports.

Immutable values only, so they can be shared freely. They are msgspec structs, so that one definition serves memory,
ledger and wire. Resources are integers (millicores, bytes), so admission never drifts by rounding.

Like all values of this folder they are made of what was there before them, so none can be part of a cycle: `gc=False`
spares Python's collector looking for one, which took most of a second with a hundred thousand jobs in memory.
"""

from __future__ import annotations

import enum
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from scheduler.model.ranges import Ranges, RangeSequence, size, union_ranges
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.life import Life
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.networking import HOST_NETWORK, Networking
from scheduler.model.spec.notify import Notify
from scheduler.model.spec.placement import Placement
from scheduler.model.spec.queueing import Queueing
from scheduler.model.spec.script import Script
from scheduler.model.spec.security import Security
from scheduler.model.spec.service import ServiceMember
from scheduler.model.spec.user import HOST_IMAGE, HostUser

MAX_TASKS_PER_JOB = 1_000_000


class JobKind(enum.StrEnum):
    """What happens when a task's process ends: the job's end, or a restart."""

    BATCH = "batch"
    SERVICE = "service"


class OnLost(enum.StrEnum):
    """What the loss of a node means for the tasks on it."""

    REQUEUE = "requeue"
    FAIL = "fail"
    SINGLE = "single"  # as requeue, but only once the lost attempt has surely been stopped by its lease


class State(enum.StrEnum):
    """Where a job or a task is; the last four are final."""

    PENDING = "pending"
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    LOST = "lost"

    @property
    def final(self) -> bool:
        return self not in (State.PENDING, State.RUNNING)


class Operator(enum.StrEnum):
    """How a constraint compares a node's label with its values. Those from `has` on are implied by what a spec asks:
    the label, a list parted by commas, has the value; the value is within the label's number, where there is one.
    """

    IN = "in"
    NOT_IN = "not-in"
    EXISTS = "exists"
    ABSENT = "absent"
    HAS = "has"
    WITHIN = "within"
    EVEN = "even"  # the value is one of those with the fewest tasks of the job
    NEAR = "near"  # a task with that tag runs there
    AT_MOST = "at-most"  # no more tasks with that tag run there

    @property
    def depends_on_tasks(self) -> bool:
        """Whether what it says of a node changes with what runs, so that it is no property of the node."""
        return self in (Operator.EVEN, Operator.NEAR, Operator.AT_MOST)


class Constraint(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A condition on one label of a node; a `soft` one is left when no node meets it.

    `others`: a node that meets one of these will do as well. Earlier releases don't read them: they keep to the first.
    """

    label: str
    operator: Operator = Operator.EXISTS
    values: tuple[str, ...] = ()
    soft: bool = False
    others: tuple[Constraint, ...] = ()

    @property
    def alternatives(self) -> tuple[Constraint, ...]:
        """Conditions on one label each, of which one has to be met."""
        return (msgspec.structs.replace(self, others=()), *self.others) if self.others else (self,)


class ArrayRange(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Task indices first, first+step, ... up to last; at most `throttle` of them run at once (0: no limit).

    `listed`: of those from first to last only these, as ranges in order; empty: all. `elements_have_ids`: its home has
    given each a job id (`job_id.py`); those of earlier releases did not.
    """

    first: int = 0
    last: int = 0
    step: int = 1
    throttle: int = 0
    listed: Ranges = ()
    elements_have_ids: bool = False

    def __len__(self) -> int:
        return size(self.listed) if self.listed else (self.last - self.first) // self.step + 1

    def __contains__(self, index: object) -> bool:
        return isinstance(index, int) and index in self.indices()

    def indices(self) -> Sequence[int]:
        return RangeSequence(self.listed) if self.listed else range(self.first, self.last + 1, self.step)


class JobParts(msgspec.Struct, frozen=True, gc=False, omit_defaults=True, kw_only=True):
    """What users say of a job in the form in which it is kept. `reuse`: tasks that come to one node may run there one
    after the other in one container.
    """

    image: str = ""
    kind: JobKind = JobKind.BATCH
    priority: int = 0
    time_limit_s: float | None = None
    stop_grace_s: float = 5.0
    attempts_max: int = 3
    on_lost: OnLost = OnLost.REQUEUE
    pids_max: int = 512
    network: str = "bridge"
    limits: Limits = Limits()
    networking: Networking = Networking()
    files: Files = Files()
    security: Security = Security()
    life: Life = Life()
    gang: Gang | None = None
    queueing: Queueing = Queueing()
    placement: Placement = Placement()
    script: Script | None = None
    reuse: bool = False
    notify: Notify = Notify()


class JobSpec(JobParts, frozen=True, gc=False, omit_defaults=True):
    """What a user submits. `request` is packed, `limit` is enforced (0 in a dimension: no limit beyond the request).

    `image` is what the user wrote, `image_digest` what the home resolved it to when the job was taken, so that every
    attempt runs the same bytes. Both may be a stack of images, topmost first, parted by ";". Without `argv` the image's
    own command runs, and its entrypoint gets `arguments`. `attached`: a client reads the whole output of its tasks.
    `user`: the account that it runs as on the nodes' hosts; None: none of theirs. `service`: the one that it is an
    instance of; no user says so.
    """

    name: str
    argv: tuple[str, ...]
    request: Resources
    limit: Resources = Resources()
    image_digest: str = ""
    env: tuple[tuple[str, str], ...] = ()
    array: ArrayRange | None = None
    constraints: tuple[Constraint, ...] = ()
    attached: bool = False
    user: HostUser | None = None
    service: ServiceMember | None = None
    arguments: tuple[str, ...] = ()

    @property
    def words(self) -> tuple[str, ...]:
        """What its owner said to run: a command, or what the image's own gets."""
        return self.argv or self.arguments

    @property
    def is_batch_script(self) -> bool:
        """Whether it runs a script that came with it, as those of `sbatch` do."""
        return self.script is not None and self.script.has_text

    @property
    def has_leader(self) -> bool:
        """Whether it is a gang whose script runs only in the first task, while the others reserve room for it."""
        return self.gang is not None and self.is_batch_script

    @property
    def has_init(self) -> bool:
        """Whether an init is process 1 of its containers, and not its command. Commands written for a host rely on
        default signal handling, and on an init that reaps orphans."""
        return self.life.init or self.reuse or self.gang is not None or self.user is not None or self.is_batch_script

    @property
    def shares_containers(self) -> bool:
        """Whether its tasks may follow each other in the containers of a node.

        Elements of a batch script's array do so unasked where they have the node's own files and network: there one
        leaves nothing for the next.
        """
        elements = self.is_batch_script and self.array is not None
        return self.reuse or (elements and self.image == HOST_IMAGE and self.network == HOST_NETWORK)

    def indices(self) -> Sequence[int]:
        """Return the task indices of this job; a plain job has the single task 0, a gang one for each rank."""
        if self.gang is not None:
            return range(self.gang.size)
        return self.array.indices() if self.array else range(1)


class JobRecord(msgspec.Struct, frozen=True, gc=False):
    """What the home keeps of a job beside its tasks' records.

    `held`: the hold that keeps it from starting (`home/user_holds.py`). `met`: positions of its dependencies that are
    met for good. `released`: ranges of indices that a corresponding task's success has freed, once that job has ended.
    `cancelled_unix_s`: when it, or tasks of it, were cancelled last; 0 also of what earlier releases cancelled.
    Of an array: `cancelled_tasks` that were never tried, and tasks held by the owner and by operators; as ranges of
    their places among its tasks, so that a million cost one row. `own_time_limits`: of attempts that have another one
    than the job, each with its task's index and its number.
    """

    id: int
    owner: str
    spec: JobSpec
    submitted_unix_s: float
    cancelled: bool = False
    held: str = ""
    met: tuple[int, ...] = ()
    released: Ranges = ()
    why_cancelled: str = ""
    key: str = ""
    cancelled_tasks: Ranges = ()
    owner_holds: Ranges = ()
    operator_holds: Ranges = ()
    cancelled_unix_s: float = 0.0
    own_time_limits: tuple[tuple[int, int, float | None], ...] = ()

    def time_limit_of(self, index: int, attempt: int) -> float | None:
        overrides = (limit_s for *id_, limit_s in self.own_time_limits if id_ == [index, attempt])
        return next(overrides, self.spec.time_limit_s)

    @property
    def holds(self) -> Ranges:
        """The places of all tasks that are held one by one."""
        return union_ranges(self.owner_holds, self.operator_holds)


class PendingReason(NamedTuple):
    """Something that keeps a whole job from starting: a word for programs, and a line for people."""

    kind: str
    text: str

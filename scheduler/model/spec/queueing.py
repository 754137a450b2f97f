"""A job's queueing options: start time, dependencies, account, partition and licences.

The dependency types have the same names and meanings as in Slurm's `sbatch --dependency`.
"""

import enum
import math
import re

import msgspec

from scheduler.model.spec.part import Part, require

DEPENDENCIES_MAX = 10_000
DELAY_MAX_S = 366 * 86_400.0
UNIX_MAX_S = 1e11
NICE_MAX = 1_000_000
LICENCES_MAX = 16
PARTITIONS_MAX = 64
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}")
ALL_NODES = "all"
"""The partition name that the Slurm commands show for a cluster without partitions."""


class After(enum.StrEnum):
    """The condition that the other job of a dependency must meet."""

    AFTER = "after"  # All its tasks started, or it was cancelled.
    OK = "afterok"  # It finished, and all tasks succeeded.
    NOT_OK = "afternotok"  # It finished, and some task did not succeed.
    ANY = "afterany"  # It finished.
    CORRESPONDING = "aftercorr"  # Per task: the task with the same index succeeded.


class Unmet(enum.StrEnum):
    """The action to take when a job's dependencies can never be satisfied."""

    KEEP = "keep"
    CANCEL = "cancel"


class Dependency(Part, frozen=True):
    """A dependency on another job of the same owner, at any home node."""

    kind: After
    job: int
    delay_s: float = 0.0
    """A delay that counts from the start of the other job. It is allowed only with `after`."""
    task: int | None = None
    """The index of the array element that the dependency refers to, or None for the whole job."""
    for_tasks: tuple[int, int] | None = None
    """The first and the last index of the dependent array's tasks that wait, or None if the whole job does."""

    @property
    def target(self) -> tuple[int, int | None]:
        return self.job, self.task


class Inherited(Part, frozen=True):
    """The values that a partition has added to a job."""

    constraints: tuple[str, ...] = ()
    """The constraints, in the syntax of `--constraint`."""
    priority: int = 0


class Queueing(Part, frozen=True):
    """A job's start time, dependencies, account, partition and licences."""

    hold: bool = False
    begin_unix_s: float = 0.0
    after: tuple[Dependency, ...] = ()
    after_any: bool = False
    unmet: Unmet = Unmet.KEEP
    nice: int = 0
    account: str = ""
    partition: str = ""
    reservation: str = ""
    exclusive: bool = False
    singleton: bool = False
    licences: dict[str, int] = msgspec.field(default_factory=dict)
    qos: str = ""
    worker_pool: str = ""
    partitions: tuple[str, ...] = ()
    """All partitions in which the job may start, if there are several. `partition` is the current one."""
    has_default_time: bool = False
    """Whether the time limit is a default, which follows the job's `partitions` and budgets while it waits."""
    inherited: Inherited | None = None
    """The values from `partition`. It is None without a partition, and for jobs from before cluster version 7."""
    deadline_unix_s: float = 0.0
    time_min_s: float = 0.0
    """The shortest time limit with which a task may start in order to meet the deadline."""

    @property
    def listed_partitions(self) -> tuple[str, ...]:
        """The partitions that a request names, where "" is the default. A new `partition` replaces a stored list."""
        if self.partitions and self.partition in ("", *self.partitions):
            return tuple(dict.fromkeys(self.partitions))
        names = [name for name in self.partition.split(",") if name]
        if not names:
            return ("",)
        return tuple(dict.fromkeys(names))

    @property
    def corresponding(self) -> Dependency | None:
        """The `aftercorr` dependency, which releases this job's tasks individually, or None."""
        for dependency in self.after:
            if dependency.kind is After.CORRESPONDING:
                return dependency
        return None

    @property
    def per_task(self) -> tuple[Dependency, ...]:
        """The dependencies that block tasks individually, and not the whole job."""
        return tuple(each for each in self.after if each.for_tasks or each.kind is After.CORRESPONDING)


def check(queueing: Queueing) -> None:
    begin = queueing.begin_unix_s
    require(0 <= begin <= UNIX_MAX_S, "queueing.begin_unix_s", begin, "Use a Unix timestamp in seconds.")
    _check_deadline(queueing)
    _check_after(queueing)
    require(
        abs(queueing.nice) <= NICE_MAX, "queueing.nice", queueing.nice, f"Use a number from -{NICE_MAX} to {NICE_MAX}."
    )
    check_partitions(queueing)
    for field in ("account", "reservation", "qos", "worker_pool"):
        name = getattr(queueing, field)
        require(
            not name or _NAME.fullmatch(name),
            f"queueing.{field}",
            name,
            "Use a name of 1 to 63 letters, digits, '.', '_' or '-'.",
        )
    require(
        len(queueing.licences) <= LICENCES_MAX,
        "queueing.licences",
        len(queueing.licences),
        f"A job can request at most {LICENCES_MAX} different licences.",
    )
    for name, count in queueing.licences.items():
        require(
            _NAME.fullmatch(name),
            "queueing.licences",
            name,
            "Use a licence name of 1 to 63 letters, digits, '.', '_' or '-'.",
        )
        require(1 <= count <= 1 << 40, f"queueing.licences {name}", count, "The count must be at least 1.")


def _check_deadline(queueing: Queueing) -> None:
    deadline = queueing.deadline_unix_s
    require(0 <= deadline <= UNIX_MAX_S, "queueing.deadline_unix_s", deadline, "Use a Unix timestamp in seconds.")
    time_min_s = queueing.time_min_s
    require(0 <= time_min_s <= DELAY_MAX_S, "queueing.time_min_s", time_min_s, "Use a duration of at most one year.")
    require(deadline or not time_min_s, "queueing.time_min_s", time_min_s, "Set a deadline too.")


def check_partitions(queueing: Queueing) -> None:
    names = queueing.listed_partitions
    expected = f"List at most {PARTITIONS_MAX} partitions."
    require(len(names) <= PARTITIONS_MAX, "queueing.partition", len(names), expected)
    if names != ("",):
        for name in names:
            expected = "Use a name of 1 to 63 letters, digits, '.', '_' or '-'."
            require(_NAME.fullmatch(name), "queueing.partition", name, expected)


def _check_after(queueing: Queueing) -> None:
    after = queueing.after
    require(
        len(after) <= DEPENDENCIES_MAX,
        "queueing.after",
        len(after),
        f"A job can have at most {DEPENDENCIES_MAX:,} dependencies. Depend on a whole array instead.",
    )
    require(len(set(after)) == len(after), "queueing.after", len(after), "List each dependency only once.")
    for dependency in after:
        _check_dependency(dependency)
    aftercorr_count = sum(dependency.kind is After.CORRESPONDING for dependency in after)
    require(
        aftercorr_count <= 1,
        "queueing.after",
        f"{aftercorr_count} aftercorr",
        "A job can have only one aftercorr dependency.",
    )
    require(
        not (aftercorr_count and queueing.after_any),
        "queueing.after_any",
        True,
        "An aftercorr dependency cannot be one of several alternatives.",
    )
    if ranges := sorted({dependency.for_tasks for dependency in after if dependency.for_tasks}):
        _check_task_ranges(queueing, ranges)


def _check_task_ranges(queueing: Queueing, ranges: list[tuple[int, int]]) -> None:
    field = "queueing.after.for_tasks"
    is_allowed = queueing.unmet is Unmet.CANCEL and not (queueing.after_any or queueing.corresponding)
    require(is_allowed, field, ranges[0], "Use it with `unmet` set to cancel, and without `after_any` or aftercorr.")
    previous_last = -1
    for first, last in ranges:
        expected = "Use ascending task indices. The ranges of two dependencies must be equal or disjoint."
        require(previous_last < first <= last < 1 << 32, field, (first, last), expected)
        previous_last = last


def _check_dependency(dependency: Dependency) -> None:
    require(dependency.job > 0, "queueing.after.job", dependency.job, "Use a job ID.")
    valid = math.isfinite(dependency.delay_s) and 0 <= dependency.delay_s <= DELAY_MAX_S
    require(valid, "queueing.after.delay_s", dependency.delay_s, "Use a duration from 0 seconds to one year.")
    task = dependency.task
    if task is not None:
        require(0 <= task < 1 << 32, "queueing.after.task", task, "Use the index of an array element.")
        expected = "An aftercorr dependency must refer to a whole array."
        require(dependency.kind is not After.CORRESPONDING, "queueing.after.task", task, expected)
    delayed = dependency.delay_s > 0
    require(
        not delayed or dependency.kind is After.AFTER,
        "queueing.after.delay_s",
        dependency.delay_s,
        "Only an `after` dependency can have a delay.",
    )

"""Cluster-wide settings: partitions, accounts, users, licences, reservations, rank weights and preemption.

The settings form a last-writer-wins map (Shapiro et al. 2011) that is replicated to every node. Each entry is written
as a whole, with a version above any that the writer has seen, and the highest (version, author) wins a merge.
Concurrent changes to different entries all survive a network partition. Of concurrent changes to the same entry, the
later version wins. A removed entry remains as a tombstone for some time, so that an older copy cannot restore it.

This module defines only the values. scheduler/core/versioned_map.py merges them.
"""

from __future__ import annotations

import enum
import re
from typing import TypeVar

import msgspec

from scheduler.model.job import Constraint
from scheduler.model.resources import Resources
from scheduler.model.spec.part import require

NAMES_MAX = 256
EVERYONE = "*"
TASKS = "tasks"
TIER_MAX = 1_000
_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}|\*")


class Setting(msgspec.Struct, frozen=True, gc=False, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of all cluster settings."""


class Partition(Setting, frozen=True, tag="partition"):
    """A group of nodes selected by labels, with limits and defaults for its jobs.

    The default partition applies to jobs that do not specify a partition.
    """

    constraints: tuple[Constraint, ...] = ()
    time_limit_max_s: float | None = None
    time_limit_default_s: float | None = None
    priority: int = 0
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()
    open: bool = True
    default: bool = False
    tier: int = 0


class Account(Setting, frozen=True, tag="account"):
    """An account, with its users (empty for everyone), its fair share and limits on the total of its jobs (0 for no
    limit).
    """

    users: tuple[str, ...] = ()
    shares: int = 1
    tasks_max: int = 0
    cpu_milli_max: int = 0
    memory_bytes_max: int = 0
    jobs_max: int = 0


class User(Setting, frozen=True, tag="user"):
    """A user's default account, fair share and limits (0 for no limit). The user `*` applies to all other users."""

    account: str = ""
    shares: int = 1
    tasks_max: int = 0
    cpu_milli_max: int = 0
    memory_bytes_max: int = 0
    jobs_max: int = 0


class Licence(Setting, frozen=True, tag="licence"):
    """A licence, of which the whole cluster can use `count` units at a time."""

    count: int


class Reservation(Setting, frozen=True, tag="reservation"):
    """Nodes that are reserved for some users or accounts during a time window.

    Other jobs do not start on these nodes if they would run into the window.
    """

    nodes: tuple[str, ...]
    start_unix_s: float
    end_unix_s: float
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()


class Ranking(Setting, frozen=True, tag="ranking"):
    """The weights of priority and fair share in a job's rank, in seconds of waiting time, and the half-life of past
    usage.
    """

    priority_s: float = 3600.0
    share_s: float = 86_400.0
    half_life_s: float = 7 * 86_400.0


class PreemptMode(enum.StrEnum):
    """The action to take on tasks that block a higher-tier job."""

    OFF = "off"
    REQUEUE = "requeue"
    FREEZE = "freeze"


class Preemption(Setting, frozen=True, tag="preemption"):
    """The policy for preempting running tasks in favor of waiting jobs of a higher tier."""

    mode: PreemptMode = PreemptMode.OFF
    run_min_s: float = 60.0
    """The minimum run time before a task can be preempted."""
    patience_s: float = 10.0
    """No task is preempted for capacity that will become free within this time anyway.

    It should exceed the stop grace period of most tasks, so that a new leader waits for the tasks that its predecessor
    preempted.
    """
    times_max: int = 3
    """The maximum number of times that one task can be preempted."""


AnySetting = Partition | Account | User | Licence | Reservation | Ranking | Preemption
KINDS: dict[str, type[Setting]] = {
    str(kind.__struct_config__.tag): kind
    for kind in (Partition, Account, User, Licence, Reservation, Ranking, Preemption)
}
S = TypeVar("S", bound=Setting)
NO_PREEMPTION = Preemption()


class SettingEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The entry `KIND/NAME` of the settings map. An entry without a value is a tombstone."""

    name: str
    version: int
    author: int
    value: AnySetting | None
    forget_unix_s: float = 0.0
    """The time after which the entry can be discarded, or 0 for never."""


LIMIT = (0, 1 << 60, "Use a positive number, or 0 for no limit.")
SECONDS = (0, 1e9, "Use 0 or more seconds.")
TIME_LIMIT = (1e-9, 1e9, "Use a positive number of seconds.")
BOUNDS: dict[str, tuple[float, float, str]] = {
    "priority": (-1_000_000, 1_000_000, "Use a number from -1000000 to 1000000."), "tier": (0, TIER_MAX,
    f"Use a number from 0 to {TIER_MAX}."),
    "time_limit_max_s": TIME_LIMIT, "time_limit_default_s": TIME_LIMIT,
    "shares": (1, 1_000_000, "Use a number from 1 to 1000000."), "count": (0, 1 << 40, "The value must be at least 0."),
    "tasks_max": LIMIT, "cpu_milli_max": LIMIT, "memory_bytes_max": LIMIT, "jobs_max": LIMIT,
    "priority_s": SECONDS, "share_s": SECONDS, "half_life_s": (60, 1e9, "Use at least 60 seconds."),
    "run_min_s": SECONDS, "patience_s": SECONDS, "times_max": (0, 1_000_000, "Use a number from 0 to 1000000."),
}  # fmt: skip
"""The (minimum, maximum, error hint) of each numeric field, for every kind of setting that has the field."""


def check_setting(name: str, value: AnySetting | None) -> None:
    """Raise InvalidSpec for the first invalid part of a setting's name or value."""
    kind, _, short_name = name.partition("/")
    require(kind in KINDS, "kind", kind, f"Use one of: {', '.join(KINDS)}.")
    require(
        _NAME.fullmatch(short_name),
        "name",
        short_name,
        "Use 1 to 63 letters, digits, '.', '_' or '-'. The name must not start with '.' or '-'.",
    )
    require(
        short_name != EVERYONE or kind == "user",
        "name",
        short_name,
        "Only a user setting can have the name *, which stands for all other users.",
    )
    if value is None:
        return
    require(isinstance(value, KINDS[kind]), "kind", kind, f"The value must have the fields of the kind {kind!r}.")
    for field, (low, high, expected) in BOUNDS.items():
        amount = getattr(value, field, None)
        require(amount is None or low <= amount <= high, field, amount, expected)
    _check_names(getattr(value, "users", ()), getattr(value, "accounts", ()))
    match value:
        case Partition():
            require(
                len(value.constraints) <= 8,
                "constraints",
                len(value.constraints),
                "A partition can have at most 8 constraints.",
            )
            default_s, maximum_s = value.time_limit_default_s or 0, value.time_limit_max_s
            expected = f"The value must not exceed time_limit_max_s, which is {maximum_s}."
            require(maximum_s is None or default_s <= maximum_s, "time_limit_default_s", default_s, expected)
        case Reservation():
            require(1 <= len(value.nodes) <= NAMES_MAX, "nodes", len(value.nodes), f"List 1 to {NAMES_MAX} nodes.")
            require(
                value.users or value.accounts, "users", value.users, "A reservation needs at least one user or account."
            )
            ordered = 0 < value.start_unix_s < value.end_unix_s <= 1e11
            require(ordered, "end_unix_s", value.end_unix_s, "The end time must be after the start time.")
        case Ranking() | Preemption():
            require(
                short_name == "default", "name", short_name, f"There is only one {kind} setting. Use {kind}/default."
            )


def _check_names(users: tuple[str, ...], accounts: tuple[str, ...]) -> None:
    for field, names in (("users", users), ("accounts", accounts)):
        require(len(names) <= NAMES_MAX, field, len(names), f"List at most {NAMES_MAX} names.")
        invalid = next((each for each in names if not _NAME.fullmatch(each)), None)
        require(invalid is None, field, invalid, "Use names of 1 to 63 letters, digits, '.', '_' or '-'.")


def limits_as_resources(value: Account | User | Licence) -> Resources:
    """Return a setting's concurrency limits as resources, where 0 means no limit.

    A task limit or a licence count is stored in the extra resource `TASKS`.
    """
    if isinstance(value, Licence):
        return Resources(0, 0, ((TASKS, value.count),))
    extra = ((TASKS, value.tasks_max),) if value.tasks_max else ()
    return Resources(value.cpu_milli_max, value.memory_bytes_max, extra)

"""Settings for the whole cluster: partitions, accounts, users, licences, reservations, weights of ranks.

One map of named entries, the same on every node: each entry is written as a whole, with a version above any seen, and
the highest (version, author) wins wherever two meet (a last-writer-wins map, Shapiro et al. 2011). Two operators who
change different entries on both sides of a partition lose nothing; of two who change the same one, the later version
stays. A removed entry stays for a while as one without a value, so that an older copy can't bring it back.
Pure values; scheduler/core/versioned_map.py merges them.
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
    """The base of what can be set."""


class Partition(Setting, frozen=True, tag="partition"):
    """Nodes by their labels, with limits and defaults for the jobs that name it (or, of the default one, name none)."""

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
    """Its users (empty: everyone), its share, and what all its jobs together may take (0: no limit)."""

    users: tuple[str, ...] = ()
    shares: int = 1
    tasks_max: int = 0
    cpu_milli_max: int = 0
    memory_bytes_max: int = 0
    jobs_max: int = 0


class User(Setting, frozen=True, tag="user"):
    """A user's account where a job names none, share, and limits as an account's; the user `*` is everybody else."""

    account: str = ""
    shares: int = 1
    tasks_max: int = 0
    cpu_milli_max: int = 0
    memory_bytes_max: int = 0
    jobs_max: int = 0


class Licence(Setting, frozen=True, tag="licence"):
    """How many of it the whole cluster may use at once."""

    count: int


class Reservation(Setting, frozen=True, tag="reservation"):
    """Nodes for some users or accounts, for a time. Jobs that would run into it don't start there before it."""

    nodes: tuple[str, ...]
    start_unix_s: float
    end_unix_s: float
    users: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()


class Ranking(Setting, frozen=True, tag="ranking"):
    """How the parts of a rank weigh, each in seconds of waiting, and how fast what was used is forgotten."""

    priority_s: float = 3600.0
    share_s: float = 86_400.0
    half_life_s: float = 7 * 86_400.0


class PreemptMode(enum.StrEnum):
    """What becomes of tasks that stand in the way of a higher tier."""

    OFF = "off"
    REQUEUE = "requeue"
    FREEZE = "freeze"


class Preemption(Setting, frozen=True, tag="preemption"):
    """Whether running tasks give way to waiting jobs of a higher tier, after how long, and how often each at most.

    `patience_s`: none has to for what comes free so soon by itself. It should be longer than most tasks' grace, so that
    a new leader waits for what the last one had stopped.
    """

    mode: PreemptMode = PreemptMode.OFF
    run_min_s: float = 60.0
    patience_s: float = 10.0
    times_max: int = 3


AnySetting = Partition | Account | User | Licence | Reservation | Ranking | Preemption
KINDS: dict[str, type[Setting]] = {
    str(kind.__struct_config__.tag): kind
    for kind in (Partition, Account, User, Licence, Reservation, Ranking, Preemption)
}
S = TypeVar("S", bound=Setting)
NO_PREEMPTION = Preemption()


class SettingEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """One entry, `KIND/NAME`. Without a value it was removed. It may be forgotten after `forget_unix_s`, if not 0."""

    name: str
    version: int
    author: int
    value: AnySetting | None
    forget_unix_s: float = 0.0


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
"""By field, of whichever kinds have it."""


def check_setting(name: str, value: AnySetting | None) -> None:
    """Raise InvalidSpec for the first thing that makes no sense."""
    kind, _, short_name = name.partition("/")
    require(kind in KINDS, "kind", kind, f"Use one of: {', '.join(KINDS)}.")
    require(
        _NAME.fullmatch(short_name),
        "name",
        short_name,
        "1 to 63 letters, digits, '.', '_' or '-', not starting with '.' or '-'",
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
    """Return what may be used at once, as an amount in which 0 is no limit; tasks and licences are extras."""
    if isinstance(value, Licence):
        return Resources(0, 0, ((TASKS, value.count),))
    extra = ((TASKS, value.tasks_max),) if value.tasks_max else ()
    return Resources(value.cpu_milli_max, value.memory_bytes_max, extra)

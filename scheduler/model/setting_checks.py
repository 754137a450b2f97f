"""Validate the name and the value of one cluster setting."""

import re

from scheduler.model.settings import (
    BILLING,
    EVERYONE,
    KINDS,
    LOST_GRACE_MAX_S,
    NAMES_MAX,
    NODES,
    PREEMPTIONS_MAX,
    RESOURCE_FIELDS,
    RESOURCES_MAX,
    TASKS,
    TIER_MAX,
    Account,
    Allowed,
    AnySetting,
    Association,
    Partition,
    Policy,
    Power,
    Preemption,
    Ranking,
    Reservation,
    Safety,
)
from scheduler.model.spec.part import require
from scheduler.model.user_names import USER_NAME, USER_NAME_EXPECTED

_NAME = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,62}|\*")
_RESOURCE = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/-]{0,126}")
_ULIMITS = re.compile(r"((ALL|NONE|AS|CORE|CPU|DATA|FSIZE|MEMLOCK|NOFILE|NPROC|RSS|STACK)(,(?=.)|$)){0,12}")
"""Matches a comma-separated list of limit names. The lookahead rejects a trailing comma."""
_RESERVED = re.compile(r"(user-)?(jobs|submitted)|tasks|time|job-.*|.*-minutes")
"""Matches the names of quota dimensions that are not resources."""
_NAME_FIELDS = (
    "groups", "denied_accounts", "allowed_qos", "denied_qos", "partitions", "preempts", "excluded_nodes",
    "excluded_partitions",
)  # fmt: skip
LIMIT = (0, 1 << 60, "Use a positive number, or 0 for no limit.")
COUNT = (0, 1 << 60, "Use 0 or a positive number.")
SECONDS = (0, 1e9, "Use 0 or more seconds.")
TIME_LIMIT = (1e-9, 1e9, "Use a positive number of seconds.")
BOUNDS: dict[str, tuple[float, float, str]] = {
    "priority": (-1_000_000, 1_000_000, "Use a number from -1000000 to 1000000."),
    "tier": (0, TIER_MAX, f"Use a number from 0 to {TIER_MAX}."),
    "time_limit_max_s": TIME_LIMIT,
    "time_limit_default_s": TIME_LIMIT,
    "shares": (1, 1_000_000, "Use a number from 1 to 1000000."),
    "count": (0, 1 << 40, "The value must be at least 0."),
    "running_jobs_max": COUNT,
    "submitted_jobs_max": COUNT,
    "user_running_jobs_max": COUNT,
    "user_submitted_jobs_max": COUNT,
    "job_time_max_s": TIME_LIMIT,
    "preempt_notice_s": (0, 86_400, "Use a duration of up to one day."),
    "gpu_idle_notice_s": SECONDS,
    "gpu_idle_cancel_s": SECONDS,
    "usage_reset_unix_s": (0, 1e11, "Use a Unix timestamp in seconds."),
    "priority_s": SECONDS,
    "share_s": SECONDS,
    "half_life_s": (60, 1e9, "Use at least 60 seconds."),
    "account_running_jobs_max": COUNT,
    "account_submitted_jobs_max": COUNT,
    "shards_per_gpu": (1, 1000, "Use a number from 1 to 1000."),
    "usage_factor": (0, 1e6, COUNT[2]),
    "memory_per_cpu_bytes": LIMIT,
    "memory_per_node_bytes": LIMIT,
    "memory_per_cpu_bytes_max": LIMIT,
    "memory_per_node_bytes_max": LIMIT,
    "stop_grace_max_s": SECONDS,
    "service_stop_grace_max_s": SECONDS,
    "run_min_s": SECONDS,
    "patience_s": SECONDS,
    "grace_s": (0, 3600, "Use 0 to 3600 seconds."),
    "times_max": (0, PREEMPTIONS_MAX, f"Use a number from 0 to {PREEMPTIONS_MAX}."),
    "schedule_lost_grace_s": SECONDS,
    "rebalance_moves_per_hour": (0, 1000, "Use a number up to 1000, or 0 to disable automatic rebalancing."),
    "idle_s": SECONDS,
    "boot_timeout_s": (1, 86_400, "Use a duration from one second to one day."),
    "stop_timeout_s": (1, 86_400, "Use a duration from one second to one day."),
    "start_rate": (0, 100_000, "Use up to 100000 hosts per minute, or 0 for no limit."),
    "retry_s": (1, 86_400, "Use a duration from one second to one day."),
    "batch_lost_grace_s": (0, LOST_GRACE_MAX_S, "Use a duration of up to one day."),
}
"""The (minimum, maximum, error hint) of each numeric field, for every kind of setting that has the field."""


def check_setting(name: str, value: AnySetting | None) -> None:
    """Raise InvalidSpec for the first invalid part of a setting's name or value."""
    kind, _, short_name = name.partition("/")
    require(kind in KINDS, "kind", kind, f"Use one of: {', '.join(KINDS)}.")
    if kind == "association":
        account, _, user = short_name.partition(":")
        require(user and EVERYONE not in short_name, "name", short_name, "Use ACCOUNT:USER, such as physics:ana.")
        _check_names(users=(user,), accounts=())
        short_name = account
    if kind == "user":
        require(_is_user_name(short_name), "name", short_name, USER_NAME_EXPECTED)
    else:
        expected = "Use 1 to 63 letters, digits, '.', '_' or '-'. The name must not start with '.' or '-'."
        require(_NAME.fullmatch(short_name), "name", short_name, expected)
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
    privileged_users = getattr(value, "coordinators", getattr(value, "service_users", ()))
    _check_names(users=privileged_users, accounts=())
    for field in _NAME_FIELDS:
        names = getattr(value, field, ())
        is_valid = len(names) <= NAMES_MAX and all(
            0 < len(listed_name) <= 256 and listed_name.isprintable() for listed_name in names
        )
        require(is_valid, field, names, f"List at most {NAMES_MAX} names.")
    for field in ("freeze", "resize", "nesting"):
        require(getattr(value, field, "") != Allowed.UNLIMITED, field, "unlimited", "Use everyone or operators.")
    _check_accounting(value)
    if isinstance(value, Policy):
        _check_python(value)
    match value:
        case Partition():
            _check_partition(value)
        case Reservation():
            require(1 <= len(value.nodes) <= NAMES_MAX, "nodes", len(value.nodes), f"List 1 to {NAMES_MAX} nodes.")
            require(
                value.users or value.accounts, "users", value.users, "A reservation needs at least one user or account."
            )
            ordered = 0 < value.start_unix_s < value.end_unix_s <= 1e11
            require(ordered, "end_unix_s", value.end_unix_s, "The end time must be after the start time.")
        case Ranking() | Preemption() | Safety() | Policy() | Power():
            require(
                short_name == "default", "name", short_name, f"There is only one {kind} setting. Use {kind}/default."
            )


def _check_partition(value: Partition) -> None:
    require(
        len(value.constraints) <= 8,
        "constraints",
        len(value.constraints),
        "A partition can have at most 8 constraints.",
    )
    expected = "A job is cancelled only after a notice. Set gpu_idle_notice too."
    require(
        value.gpu_idle_notice_s or not value.gpu_idle_cancel_s,
        "gpu_idle_cancel_s",
        value.gpu_idle_cancel_s,
        expected,
    )
    default_s = value.time_limit_default_s or 0
    maximum_s = value.time_limit_max_s
    expected = f"The value must not exceed time_limit_max_s, which is {maximum_s}."
    require(maximum_s is None or default_s <= maximum_s, "time_limit_default_s", default_s, expected)
    expected = "Services run without a time limit. Remove time_limit_max, or choose another partition."
    require(maximum_s is None or not value.default_for_services, "default_for_services", True, expected)
    expected = "Use ALL, NONE, or names of limits, such as STACK,NOFILE."
    require(_ULIMITS.fullmatch(value.propagate), "propagate", value.propagate, expected)
    require(value.mpi in ("", "none", "pmi2", "pmix"), "mpi", value.mpi, "Use pmix, pmi2 or none.")


def _check_python(policy: Policy) -> None:
    image = policy.python_image
    index = policy.python_index
    require(re.fullmatch(r"[!-~]{0,256}", image), "python_image", image, "Use an image name, such as python:{version}.")
    expected = "Use an http, https or file URL of at most 1,000 characters. All users can read it."
    require(re.fullmatch(r"((https?|file)://[!-~]{1,990})?", index), "python_index", index, expected)


def _check_names(users: tuple[str, ...], accounts: tuple[str, ...]) -> None:
    for field, names in (("users", users), ("accounts", accounts)):
        require(len(names) <= NAMES_MAX, field, len(names), f"List at most {NAMES_MAX} names.")
    for user in users:
        require(_is_user_name(user), "users", user, USER_NAME_EXPECTED)
    for account in accounts:
        require(_NAME.fullmatch(account), "accounts", account, "Use names of 1 to 63 letters, digits, '.', '_' or '-'.")


def _is_user_name(name: str) -> bool:
    return bool(_NAME.fullmatch(name) or USER_NAME.fullmatch(name))


def _check_accounting(value: AnySetting) -> None:
    for field in RESOURCE_FIELDS:
        amounts: dict[str, float] = getattr(value, field, {})
        is_total = field == "resources_max"
        count = len(amounts.keys() - {"cpu", "memory", TASKS}) if is_total else len(amounts)
        require(count <= RESOURCES_MAX, field, count, f"List at most {RESOURCES_MAX} resources.")
        for name, amount in amounts.items():
            expected = "Use cpu, memory, billing or the name of a custom resource, such as gpu or gpu/a100."
            is_resource = _RESOURCE.fullmatch(name) and not _RESERVED.fullmatch(name)
            require(is_resource or (is_total and name == TASKS), field, name, expected)
            counts_nodes = "resources" in field or field == "spare"
            require(name != NODES or counts_nodes, field, name, "Nodes have no budget and no weight.")
            require(
                name != BILLING or field != BILLING, field, name, "Give weights for cpu, memory or gpu, for example."
            )
            require(name != BILLING or field != "spare", field, name, "Use cpu, memory, nodes or a custom resource.")
            maximum = 1e6 if field == BILLING else 1e21
            require(0 <= amount <= maximum, f"{field}.{name}", amount, f"Use a number from 0 to {maximum:g}.")
    for field in ("description", "organization"):
        text = getattr(value, field, "")
        require(len(text) <= 256 and text.isprintable(), field, text, "Use at most 256 printable characters.")
    if isinstance(value, Account | Association):
        require(len(value.qos) <= NAMES_MAX, "qos", len(value.qos), f"List at most {NAMES_MAX} names.")

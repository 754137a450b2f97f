"""Declare which inputs each engine of a batch replay honours.

A feature is one input that can change a schedule, such as `partition.tier`, `job.gpus` or `scheduler.policy`. Every
field of the cluster's settings belongs to an engine, to `NEVER_SIMULATED` or to `WITHOUT_EFFECT`. The tests in
`tests/sim/test_engines.py` enforce that, and compare each declared feature with the agent simulation.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

import msgspec

from scheduler.model.config import SchedulerConfig
from scheduler.model.settings import AnySetting, Preemption, PreemptMode, Setting
from sim.replay.workload import Details

Settings = Sequence[tuple[str, AnySetting]]


class Engine(NamedTuple):
    """A way to replay batch jobs, with the features that it honours."""

    name: str
    honours: frozenset[str]


def _features(kinds: str, fields: str) -> frozenset[str]:
    return frozenset(f"{kind}.{field}" for kind in kinds.split() for field in fields.split())


_GROUPS = "account association qos"
_LIMITED = f"user {_GROUPS}"

REQUESTS = {
    "job.memory_mib": "memory",
    "job.gpus": "GPUs",
    "job.gpu_model": "GPU models",
    "job.nodes": "node counts",
    "job.cpu_milli": "fractions of cores",
}
"""The job fields that need individual nodes, with their names in messages."""
DROPS_JOBS = (
    _features(_LIMITED, "submitted_jobs_max")
    | _features(_GROUPS, "user_submitted_jobs_max")
    | {"qos.account_submitted_jobs_max", "partition.requeue"}
)
"""The settings that drop more jobs on a busier cluster. In a search, they would favour clusters that are too small."""
USAGE_RESETS = _features(_LIMITED, "usage_reset_unix_s")
"""A reset would erase the usage of all earlier jobs in a history, although it counted at their time."""
_PREEMPTION = _features("preemption", "mode run_min_s patience_s times_max by_qos") | {"partition.preemptible"}
_NOTICES = _features("partition qos", "preempt_notice_s") | _features("preemption", "grace_s warn_signal")
_RESTARTS = frozenset({"partition.requeue", "job.requeued"})

SLEEP = _features("power", "enabled idle_s spare excluded_nodes excluded_partitions stop_timeout_s start_rate")
"""The features of sleeping hosts. The agent simulation of a trace has no programs that switch hosts."""
PARTS = _features("job", "gpu_milli gpu_memory_mib gpu_is_open") | {"partition.share_gpus"}
"""The features of parts of GPUs. Only the Fofoca queue lists the devices of its nodes."""

PLANNER = Engine("planner", frozenset({"scheduler.queue_policy", "node.failures"}))
FAST_QUEUE = Engine(
    "fast queue",
    frozenset(REQUESTS)
    | _features("job", "user account partition qos refusal")
    | _features("node", "speed")
    | _features("partition", "constraints time_limit_max_s priority users accounts open default tier billing qos")
    | _features("partition", "denied_accounts allowed_qos denied_qos job_resources_min job_resources_max")
    | _features("partition", "memory_per_cpu_bytes_max memory_per_node_bytes_max")
    | _features(_LIMITED, "resources_max running_jobs_max job_time_max_s job_resources_max")
    | _features(_GROUPS, "user_running_jobs_max")
    | _features("user account", "shares")
    | _features("user", "account")
    | _features("account", "users parent qos default_qos members_only shares_parent")
    | _features("association", "shares qos default_qos shares_parent partitions")
    | _features("qos", "priority preempts usage_factor job_resources_min user_resources_max")
    | _features("qos", "account_resources_max account_running_jobs_max")
    | _features("ranking", "priority_s share_s half_life_s billing")
    | _features("policy", "require_association"),
)
FOFOCA_QUEUE = Engine(
    "Fofoca queue",
    PLANNER.honours
    | FAST_QUEUE.honours
    | DROPS_JOBS
    | SLEEP
    | PARTS
    | _PREEMPTION
    | _RESTARTS
    | _features(_LIMITED, "minutes_max budget_decays run_minutes_max")
    | _features("reservation", "nodes start_unix_s end_unix_s")
    | _features("scheduler", "policy near_equal_permille reservations_max")
    | {"licence.count", "job.licences", "policy.batch_lost_grace_s"},
)
AGENT_SIMULATION = Engine("agent simulation", FOFOCA_QUEUE.honours - SLEEP - PARTS | {"preemption.freeze_timed"})

ACCOUNTING_LIMITS = frozenset(
    feature
    for feature in AGENT_SIMULATION.honours
    if feature.partition(".")[0] in _LIMITED.split() and feature.endswith(("_max", "_max_s", "_min"))
)
"""The limits of users, accounts, associations and QOS."""
NEVER_SIMULATED = _NOTICES | USAGE_RESETS | {"partition.groups", "partition.gpu_idle_cancel_s", "job.ignored"}
"""A trace records neither Unix groups nor how a job reacts to a signal."""
WITHOUT_EFFECT = (
    # A trace records the final request of each job, so defaults do not matter.
    _features("partition", "time_limit_default_s memory_per_cpu_bytes memory_per_node_bytes")
    | _features("scheduler", "estimate_s")
    # A job that exceeds a limit on its own never runs, and no job of a trace requests a reservation.
    | _features("qos", "deny_on_limit")
    | _features("reservation", "users accounts")
    # The remaining fields do not concern the scheduling of batch jobs.
    | _features("job", "carried backlog")
    | _features("partition", "default_for_services sandbox propagate mpi shards_per_gpu gpu_idle_notice_s")
    | _features("account", "description organization coordinators")
    | _features("qos", "description")
    | _features("safety", "final_removal")
    | _features("policy", "services service_users freeze resize bursting stop_grace_max_s service_stop_grace_max_s")
    | _features("policy", "python_image python_index nesting builder_image user_images_bytes_max")
    | _features("policy", "schedule_lost_grace_s rebalance_moves_per_hour reserve_usage strict public_queue")
    | _features("power", "boot_timeout_s retry_s pack keep_sessions keep_leader")
)
_DEFAULT_CONFIG = SchedulerConfig()


def rule_features(settings: Settings, config: SchedulerConfig, *, has_outages: bool) -> set[str]:
    """Return the features of the settings and the configuration that differ from their defaults and can matter."""
    features = {feature for _, setting in settings for feature, _, _ in _changed_fields(setting)}
    for field in ("policy", "near_equal_permille", "queue_policy"):
        if getattr(config, field) != getattr(_DEFAULT_CONFIG, field):
            features.add(f"scheduler.{field}")
    if config.queue_policy == "conservative" and config.reservations_max != _DEFAULT_CONFIG.reservations_max:
        features.add("scheduler.reservations_max")
    preemption = next((setting for _, setting in settings if isinstance(setting, Preemption)), Preemption())
    if preemption.mode is not PreemptMode.FREEZE:
        features.discard("preemption.freeze_timed")
    if preemption.mode is not PreemptMode.REQUEUE:
        features -= _PREEMPTION | _NOTICES
        if not has_outages:
            features -= _RESTARTS
    if "power.enabled" not in features:
        features -= SLEEP
    if has_outages:
        features.add("node.failures")
    else:
        features.discard("policy.batch_lost_grace_s")
    return features - WITHOUT_EFFECT


def request_features(jobs: Sequence[Details]) -> set[str]:
    """Return the `REQUESTS` that any job has. The other fields of a job take effect only through settings."""
    features = set()
    for feature in REQUESTS:
        field = feature.removeprefix("job.")
        if any(getattr(details, field) for details in jobs):
            features.add(feature)
    return features


def format_features(features: Collection[str]) -> str:
    known = REQUESTS | {"job.gpu_milli": "parts of GPUs"}
    names = sorted(feature for feature in features if feature not in known)
    requests = [name for feature, name in known.items() if feature in features]
    if requests:
        names.append(f"the jobs' {', '.join(requests)}")
    return ", ".join(names)


def fastest_engine(engines: Iterable[Engine], features: Collection[str]) -> Engine:
    """Return the first of the engines that omit the fewest features."""
    return max(engines, key=lambda engine: len(engine.honours.intersection(features)))


def without_features(settings: Settings, features: Collection[str]) -> Settings:
    """Return settings in which the given features have their defaults."""
    reduced = []
    for name, setting in settings:
        defaults = {field: default for feature, field, default in _changed_fields(setting) if feature in features}
        reduced.append((name, msgspec.structs.replace(setting, **defaults)))
    return reduced


def _changed_fields(setting: Setting) -> Iterator[tuple[str, str, object]]:
    for feature, field, default in setting_fields(type(setting)):
        if getattr(setting, field) != default:
            yield feature, field, default


@cache
def setting_fields(kind: type[Setting]) -> list[tuple[str, str, object]]:
    """Return (feature, field name, default) for each field of a kind of setting."""
    fields = []
    for field in msgspec.structs.fields(kind):
        default = field.default_factory() if callable(field.default_factory) else field.default
        fields.append((f"{kind.__struct_config__.tag}.{field.name}", field.name, default))
    return fields

"""Apply the setting `policy/default`, which bounds what regular users may choose.

node/api/jobs/admission_checks.py determines the users and the changes to which each rule applies.
"""

from msgspec.structs import replace

from scheduler.model.allocated import whole_node
from scheduler.model.errors import InvalidSpec, OperatorRequired
from scheduler.model.formatting import format_duration
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.job_warning import WarningCode, WarningText, as_cost
from scheduler.model.resources import Resources
from scheduler.model.settings import Allowed, Policy
from scheduler.settings.associations import charged_account
from scheduler.settings.job_limits import default_time_limit_s
from scheduler.settings.job_policy import NOT_A_MEMBER, JobPolicy

KILL_WAIT_S = 30.0
"""The grace period of a batch script, and the longest one with strict defaults."""
MEMORY_LIMIT_BYTES_MIN = 32 << 20
"""The Slurm commands set this limit for smaller requests, because a shell needs it to start."""
_DEFAULT_GRACE_S = (KILL_WAIT_S, JobSpec(name="job", argv=("true",), request=Resources()).stop_grace_s)


def effective_policy(policy: Policy, *, is_strict_by_default: bool) -> Policy:
    """Return a policy in which `strict` is set. If it is true, the unset fields have their strict defaults."""
    if not (is_strict_by_default if policy.strict is None else policy.strict):
        return replace(policy, strict=False)
    grace_s = KILL_WAIT_S if policy.stop_grace_max_s is None else policy.stop_grace_max_s
    return replace(policy, strict=True, services=policy.services or Allowed.UNLIMITED, stop_grace_max_s=grace_s)


def check_new_work(rules: JobPolicy, policy: Policy, owner: str, spec: JobSpec) -> None:
    """Raise InvalidSpec or OperatorRequired if a user may not submit this kind of work."""
    skips_service_rules = spec.kind is not JobKind.SERVICE or owner in policy.service_users
    if skips_service_rules and not policy.require_association:
        return
    spec = rules.with_default_account(owner, spec)
    if policy.require_association and not charged_account(rules.settings, owner, spec.queueing.account):
        expected = "This cluster requires an account that you belong to. Ask an operator to add you to one."
        raise InvalidSpec("queueing.account", spec.queueing.account, expected, code=NOT_A_MEMBER)
    if skips_service_rules:
        return
    users = ",".join((*policy.service_users, owner))  # The command replaces the list.
    remedy = f"An operator can allow it with `fofoca settings set policy/default service_users={users}`."
    if policy.services is Allowed.OPERATORS:
        raise OperatorRequired(f"Only operators can run services, containers and sites on this cluster. {remedy}")
    is_unlimited = spec.time_limit_s is None and policy.services is Allowed.UNLIMITED
    if is_unlimited and default_time_limit_s(rules.settings, owner, spec) is not None:
        raise OperatorRequired(
            f"Cannot run a service: it has no end, and your jobs have a time limit or a budget. {remedy}"
        )


def check_nesting(policy: Policy, spec: JobSpec) -> None:
    if spec.security.nesting and policy.nesting is not Allowed.EVERYONE:
        raise OperatorRequired(
            "Only operators can use --nesting, which builds need. An operator can allow it with `fofoca settings set "
            "policy/default nesting=everyone`."
        )


def check_resize(policy: Policy) -> None:
    if policy.resize is Allowed.OPERATORS:
        raise OperatorRequired("Only operators can resize a running job on this cluster. Submit the job again.")


def check_freeze(policy: Policy) -> None:
    if policy.freeze is Allowed.OPERATORS:
        raise OperatorRequired("Only operators can freeze a job on this cluster.")


def exceeds(policy: Policy, spec: JobSpec) -> bool:
    """Return whether a spec has a value of which a regular user can start no more instances."""
    lowered, _ = clamp_stop_grace(policy, spec)
    lowered, _ = clamp_limits(policy, lowered)
    return lowered != spec or (spec.security.nesting and policy.nesting is Allowed.OPERATORS)


def clamp_stop_grace(policy: Policy, spec: JobSpec) -> tuple[JobSpec, list[WarningText]]:
    """Return the spec with an allowed stop grace period, and a warning if the user chose a longer one."""
    if spec.kind is JobKind.SERVICE:
        grace_max_s = policy.service_stop_grace_max_s
    else:
        grace_max_s = policy.stop_grace_max_s
    if grace_max_s is None or spec.stop_grace_s <= grace_max_s:
        return spec, []
    warnings = []
    if spec.stop_grace_s not in _DEFAULT_GRACE_S:
        warnings.append(_warning(f"the stop grace period was lowered to {format_duration(grace_max_s)}"))
    return replace(spec, stop_grace_s=grace_max_s), warnings


def clamp_limits(policy: Policy, spec: JobSpec) -> tuple[JobSpec, list[WarningText]]:
    """Return the spec with the limits that `bursting` allows, and a warning for each chosen value that was lowered."""
    if policy.bursting:
        return spec, []
    request = spec.request
    cpu_milli = spec.limit.cpu_milli
    memory_bytes = spec.limit.memory_bytes
    charged_whole = whole_node(spec) if spec.queueing.exclusive else ""
    if charged_whole not in ("all", "memory"):
        memory_bytes = min(memory_bytes, max(request.memory_bytes, MEMORY_LIMIT_BYTES_MIN))
    if charged_whole in ("", "memory"):
        cpu_milli = min(cpu_milli or request.cpu_milli, request.cpu_milli)
    warnings = []
    if cpu_milli < spec.limit.cpu_milli or memory_bytes < spec.limit.memory_bytes or spec.limits.swap_bytes:
        warnings.append(_warning("the limits for CPU, memory and swap were lowered to the request"))
    limits = replace(spec.limits, swap_bytes=0) if spec.limits.swap_bytes else spec.limits
    request_weight = max(1, request.cpu_milli // 10)  # One core has the weight 100.
    if (limits.cpu_weight or 0) > request_weight:
        warnings.append(_warning("the CPU weight was lowered to that of the request"))
        limits = replace(limits, cpu_weight=None)
    return replace(spec, limit=Resources(cpu_milli, memory_bytes), limits=limits), warnings


def _warning(change: str) -> WarningText:
    return as_cost(f"{change}, as this cluster's policy requires", WarningCode.OPERATORS_ONLY)

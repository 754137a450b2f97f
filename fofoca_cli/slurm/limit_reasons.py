"""Derive Slurm's reason, such as `QOSMaxJobsPerUserLimit`, from the limit that blocks or rejects a job."""

import re
from collections.abc import Sequence

from fofoca.errors import ApiProblem

_KINDS = ("user", "account", "association", "qos")
_RESOURCES = {"cpu": "Cpu", "memory": "Memory", "nodes": "Node", "billing": "Billing", "tasks": "Unknown"}
_REASONS = {
    "?": "AccountingPolicy",
    "jobs": "{}GrpJobsLimit",
    "submitted": "{}GrpSubmitJobsLimit",
    "job-time": "{}MaxWallDurationPerJobLimit",
    "user-jobs": "{}MaxJobs{}Limit",
    "user-submitted": "{}MaxSubmitJob{}Limit",
}
_IRREGULAR = re.compile(r"GrpCpu|GrpNode|GrpMem|CpuPer|NodePer")
"""Matches the reasons that end in `Limit` in Slurm."""


def refusal_reason(problem: ApiProblem) -> str:
    """Return Slurm's reason for the limit that refused a request, or "" if no limit did."""
    return limit_reason(problem.document.get("limit"))


def _partition_reason(dimension: str) -> str:
    return "PartitionNodeLimit" if dimension == "nodes" else "PartitionConfig"


def limit_reason(limit: Sequence[str] | None) -> str:
    """Return Slurm's reason for a quota and its dimension, or "" if Slurm has none."""
    if limit is None:
        return ""
    quota, dimension = limit
    kind, _, name = quota.partition("/")
    if kind not in _KINDS:
        return _partition_reason(dimension) if kind == "partition" else ""
    prefix = "QOS" if kind == "qos" else "Assoc"
    is_per_account = kind == "qos" and "@" in name.partition(":")[0]
    if is_per_account and dimension in ("jobs", "submitted"):
        if dimension == "jobs":
            return "MaxJobsPerAccount"
        return "MaxSubmitJobsPerAccount"
    if dimension in _REASONS:
        return _REASONS[dimension].format(prefix, "PerUser" if kind == "qos" else "")
    resource = _RESOURCES.get(re.sub("^(job|min)-|(-run)?-minutes$", "", dimension), "GRES")
    abbreviation = "Mem" if resource == "Memory" else resource
    if dimension.startswith("min-"):
        suffix = "NotSatisfied" if resource in ("Cpu", "Node") else ""
        return f"QOSMin{resource}{suffix}"
    if dimension.endswith("-run-minutes"):
        return f"{prefix}GrpCPURunMinutesLimit" if resource == "Cpu" else f"{prefix}Grp{abbreviation}RunMinutes"
    if is_per_account:
        return f"Max{resource}PerAccount"
    spelling = resource if kind == "qos" else abbreviation
    if dimension.endswith("-minutes"):
        return f"{prefix}GrpCPUMinutesLimit" if resource == "Cpu" else f"{prefix}Grp{spelling}Minutes"
    if dimension.startswith("job-"):
        reason = f"Max{spelling}PerJob"
    else:
        reason = f"Max{resource}PerUser" if kind == "qos" and ":" in name else f"Grp{abbreviation}"
    if _IRREGULAR.search(reason):
        reason += "Limit"
    return prefix + reason

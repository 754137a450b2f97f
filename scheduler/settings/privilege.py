"""Limit the priority of a regular user's job. As in Slurm, only operators can put a job ahead of others.

The caller determines whether the user is an operator.
"""

import msgspec

from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningCode, WarningText, as_cost


def clamp_priority(spec: JobSpec, priority_max: int = 0) -> tuple[JobSpec, list[WarningText]]:
    """Return the spec with its effective priority clamped to `priority_max`, and a warning for each changed value."""
    nice = spec.queueing.nice
    priority = spec.priority
    warnings = list[WarningText]()
    if nice < 0:
        warnings.append(_clamped_warning("nice", nice, 0))
        nice = 0
    if priority - nice > priority_max:
        warnings.append(_clamped_warning("priority", priority, priority_max + nice))
        priority = priority_max + nice
    if not warnings:
        return spec, warnings
    queueing = msgspec.structs.replace(spec.queueing, nice=nice)
    return msgspec.structs.replace(spec, priority=priority, queueing=queueing), warnings


def _clamped_warning(name: str, requested: int, applied: int) -> WarningText:
    text = f"{name} {requested} was changed to {applied}: only operators can put a job ahead of others"
    return as_cost(text, WarningCode.OPERATORS_ONLY)

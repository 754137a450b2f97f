"""The codes and arguments that accompany the text of a reason, so that no program depends on its words.

The Slurm commands import this module, so it must stay quick to import.
"""

Limit = tuple[str, str]
"""A quota and its dimension, such as ("qos/short", "job-time"). See scheduler/settings/quotas.py."""

VOLUME_UNAVAILABLE_CODE = "volume-unavailable"
MOVE_FAILED_CODE = "move-failed"
DEADLINE_CODE = "deadline"

MISSED_DEADLINE = "it can no longer finish by its deadline"
"""The reason of a cancellation. It identifies such tasks in stored records, so it must not change."""

SET_DOWN = "set down: "
"""The start of the reason of a drain that `scontrol update State=DOWN` requested.

Released Slurm commands send and read this tag, so it is part of the API.
"""


def for_job(job_id: int) -> str:
    """Name the job in whose favor a task waits or stops, in a form that `hide_jobs` can hide."""
    return f"for job {job_id}"


def past_job(job_id: int) -> str:
    """Name the job that a task has overtaken, in a form that `hide_jobs` can hide."""
    return f"past job {job_id}"


def with_reason(text: str, reason: str) -> str:
    """Return the text of an event, followed by the reason that an operator or a hook gave, if any."""
    return f"{text}; reason: {reason}" if reason else text

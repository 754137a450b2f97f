"""The codes and arguments that accompany the text of a reason, so that no program depends on its words.

The Slurm commands import this module, so it must stay quick to import.
"""

from __future__ import annotations

import re
from collections.abc import Callable

Limit = tuple[str, str]
"""A quota and its dimension, such as ("qos/short", "job-time"). See scheduler/settings/quotas.py."""

VOLUME_UNAVAILABLE_CODE = "volume-unavailable"
MOVE_FAILED_CODE = "move-failed"

# Reasons are nested in other reasons and in events, so a job that may belong to another user is marked within the text.
# The two marks are a stored format, which every release writes and redacts.
_OTHER_JOB = re.compile(r"\b(for|past) job (\d+)")

SET_DOWN = "set down: "
"""The start of the reason of a drain that `scontrol update State=DOWN` requested."""


def for_job(job_id: int) -> str:
    """Name the job in whose favor a task waits or stops, in a form that `hide_jobs` can hide."""
    return f"for job {job_id}"


def past_job(job_id: int) -> str:
    """Name the job that a task has overtaken, in a form that `hide_jobs` can hide."""
    return f"past job {job_id}"


def hide_jobs(text: str, is_visible: Callable[[int], bool]) -> str:
    """Return a reason without the IDs from `for_job` and `past_job` that the reader may not see."""

    def hide(mark: re.Match[str]) -> str:
        return mark[0] if is_visible(int(mark[2])) else f"{mark[1]} another job"

    return _OTHER_JOB.sub(hide, text) if " job " in text else text


REASON_SEPARATOR = "; reason: "


def with_reason(text: str, reason: str) -> str:
    """Return the text of an event, followed by the reason that an operator or a hook gave, if any."""
    return f"{text}{REASON_SEPARATOR}{reason}" if reason else text

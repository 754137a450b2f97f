"""Recover the code or arguments of a reason from its text, for the records and peers of releases up to 0.7.

Callers use the structured field first. The texts here are those of the releases, so never reword them. Three
tags have no such field, and `reasons.py` still writes them: another user's job, a node that was set down, and the
operator's reason in an event. Released agents and clients read them.
"""

import re
from collections.abc import Callable

from scheduler.model.reasons import MOVE_FAILED_CODE, SET_DOWN, Limit

# Matches "qos/short job-time" as a whole message, or " [qos/short job-time]" at the end of one.
_LIMIT = re.compile(r"(?:^| ?\[)((?:user|account|association|qos)/\S+) ([^\s\]]+)\]?$")
_OTHER_JOB = re.compile(r"\b(for|past) job (\d+)")
_CANCELLED_BY = "cancelled by "


def is_preemption(reason: str) -> bool:
    return reason.startswith("preempted on")


def is_unmet_dependency(reason: str) -> bool:
    return reason.startswith("a dependency can never be satisfied:")


def is_reservation(refusal: str) -> bool:
    return refusal.startswith("reserved as")


def is_file_failure(last_lines: str) -> bool:
    return "can't write the output file" in last_lines or "can't read the input file" in last_lines


def is_licence_shortage(warning: str) -> bool:
    return "but the cluster has" in warning


def is_out_of_memory(reason: str) -> bool:
    """A job's last failure has no field for this."""
    return reason.startswith("out of memory")


def is_set_down(reason: str) -> bool:
    return reason.startswith(SET_DOWN)


def without_down_tag(reason: str) -> str:
    return reason.removeprefix(SET_DOWN)


def operators_reason(event_text: str) -> str:
    _, _, reason = event_text.partition("; reason: ")
    return reason


def hide_jobs(text: str, is_visible: Callable[[int], bool]) -> str:
    """Return a reason without the IDs from `for_job` and `past_job` that the reader may not see."""

    def hide(match: re.Match[str]) -> str:
        preposition, job_id = match.groups()
        return match.group() if is_visible(int(job_id)) else f"{preposition} another job"

    return _OTHER_JOB.sub(hide, text) if " job " in text else text


def backup_error_code(error: str) -> str:
    if not error.startswith("cannot move the repository"):
        return ""
    return MOVE_FAILED_CODE


def canceller(reason: str) -> str:
    """Return the user who cancelled a job, or "" if that was its owner or the scheduler."""
    if not reason.startswith(_CANCELLED_BY):
        return ""
    return reason.removeprefix(_CANCELLED_BY)


def limit_in(message: str) -> Limit | None:
    """Return the limit that is the whole message, or a tag at its end."""
    match = _LIMIT.search(message)
    return (match[1], match[2]) if match is not None else None


def without_limit_tag(message: str) -> str:
    """Remove the tag that agents still append for the Slurm commands of those releases."""
    return _LIMIT.sub("", message)

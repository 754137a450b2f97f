"""Read the few facts that only the text of a reason has. Stored records contain these texts, so never reword them."""

import re
from collections.abc import Callable

from scheduler.model.reasons import SET_DOWN

OUT_OF_GPU_MEMORY = "out of GPU memory"
_OTHER_JOB = re.compile(r"\b(for|past) job (\d+)")


def is_file_failure(last_lines: str) -> bool:
    """Results before release 0.6 have no `not_started`."""
    return "can't write the output file" in last_lines or "can't read the input file" in last_lines


def is_out_of_memory(reason: str) -> bool:
    """A job's last failure has no field for this."""
    return reason.startswith("out of memory")


def is_out_of_gpu_memory(reason: str) -> bool:
    """A result has `oom_killed` for both kinds of memory."""
    return reason.startswith(OUT_OF_GPU_MEMORY)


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

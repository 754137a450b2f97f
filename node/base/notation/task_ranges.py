"""Parse job ids and array task ranges, such as `1001`, `1001.3`, `1001_[0-24,30]` and `0-20:4`.

Scripts written for Slurm expect each array element to have its own job id, which they use in directory names and to
requeue the element. The job's home node therefore assigns an id to each element. Elements created by earlier releases
instead have an *element number*, which is far above all job ids and encodes the job and the index. These numbers remain
valid.
"""

import re

from node.base.errors import InvalidValue
from scheduler.model.job_id import element_id
from scheduler.model.ranges import Ranges, union_ranges
lazy from scheduler.model.job import ArrayRange

ORIGINAL_JOB = "FOFOCA_ORIGINAL_JOB_ID"
"""The variable of a rerun that has the ID of the job which its Slurm variables describe."""
KEPT_OUTPUT_SUFFIX = "FOFOCA_KEPT_OUTPUT_SUFFIX"
"""The variable of a rerun that has the suffix for the output files of earlier runs (see kept_output.h)."""
TASKS_MAX = 1_000_000
"""The maximum number of tasks in a job."""
PARTS_MAX = 100_000
RANGES_EXPECTED = "Use numbers and ranges, such as 1-5,7 or 0-20:4."
_PART = re.compile(r"(\d{1,15})(?:-(\d{1,15})(?::(\d{1,10}))?)?", re.ASCII)
JOB_EXPECTED = "Use a job id such as 1001, 1001.3, 1001.0-24 or 1001_[0-24,30]."
_JOB = re.compile(r"([1-9]\d{0,18})(?:[_.](?:\[([\d,:%-]+)\]|([\d,:-]+)))?(?:\+\d+)?", re.ASCII)
ELEMENTS_FROM = 10**18
ELEMENT_INDICES = 10**7
ELEMENT_JOBS = 10**11
LONG_ELEMENTS_FROM = ELEMENTS_FROM + ELEMENT_JOBS * ELEMENT_INDICES
LONG_ELEMENT_JOBS = 7 * 10**14
"""The upper bound for job ids that end in 000.

Their element numbers omit those three digits, because the ids become long in a cluster with many home nodes.
"""


def id_of_element(job: int, index: int, array: ArrayRange) -> int:
    if not array.elements_have_ids:
        return element_number(job, index)
    return element_id(job, array.indices().index(index), len(array))


def element_number(job: int, index: int) -> int:
    """Return the element number of an array element that has no id of its own.

    Returns the job's id if the number would not fit in 64 bits.
    """
    if index >= ELEMENT_INDICES:
        return job
    if job % 1000 == 0 and job < LONG_ELEMENT_JOBS:
        return LONG_ELEMENTS_FROM + job // 1000 * ELEMENT_INDICES + index
    if job < ELEMENT_JOBS:
        return ELEMENTS_FROM + job * ELEMENT_INDICES + index
    return job


def parse_job(text: str, field: str = "job id") -> tuple[int, Ranges]:
    """Parse a job reference into the job id and the selected task ranges. Empty ranges select all tasks.

    The text has a form such as `7`, `7.3` or `7_[0-24,30%2]`, or is an element number. Only the job's home node can
    determine whether a plain id belongs to an array element.
    """
    match = _JOB.fullmatch(text.strip())
    if match is None:
        raise InvalidValue(field, text, JOB_EXPECTED)
    number_text, bracketed_selection, plain_selection = match.groups()
    number = int(number_text)
    selection = bracketed_selection or plain_selection
    if selection:
        ranges_text, _, _throttle = selection.partition("%")
        return number, parse_ranges(ranges_text, field)
    if number >= LONG_ELEMENTS_FROM:
        job_thousands, index = divmod(number - LONG_ELEMENTS_FROM, ELEMENT_INDICES)
        return job_thousands * 1000, ((index, index),)
    if number >= ELEMENTS_FROM:
        job, index = divmod(number - ELEMENTS_FROM, ELEMENT_INDICES)
        return job, ((index, index),)
    return number, ()


def parse_ranges(text: str, field: str = "array") -> Ranges:
    """Parse a list such as `1-5,7` into sorted, non-overlapping (first, last) pairs.

    Raises InvalidValue if the list is malformed or too long.
    """
    ranges: list[tuple[int, int]] = []
    for part in text.split(",", PARTS_MAX + 1):
        match = _PART.fullmatch(part)
        if match is None:
            raise InvalidValue(field, text, RANGES_EXPECTED)
        first_text, last_text, step_text = match.groups()
        first = int(first_text)
        last = int(last_text or first_text)
        step = int(step_text or 1)
        if last < first or step < 1 or (last - first) // step >= TASKS_MAX:
            raise InvalidValue(field, text, RANGES_EXPECTED)
        ranges += [(first, last)] if step == 1 else [(index, index) for index in range(first, last + 1, step)]
        if len(ranges) > PARTS_MAX:
            raise InvalidValue(field, text, f"The list can have at most {PARTS_MAX:,} parts.")
    return union_ranges(ranges)


def format_ranges(ranges: Ranges) -> str:
    """Format ranges in the notation that `parse_ranges` accepts, such as `0-24,30`."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)

"""Parses the ids of jobs and of array tasks: `1001`, `1001.3`, `1001_[0-24,30]`, `0-20:4`.

Scripts written for Slurm expect each element of an array to have a job id of its own, and use it for names of folders
and to requeue. So the job's home gives each element one. Elements from earlier releases have numbers far above all job
ids, from which job and element can be computed; these numbers still work.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from node.base.errors import InvalidValue
from scheduler.model.job_id import element_id
from scheduler.model.ranges import Ranges, union_ranges

if TYPE_CHECKING:
    from scheduler.model.job import ArrayRange

TASKS_MAX = 1_000_000
"""The most tasks that a job may have."""
PARTS_MAX = 5_000
TEXT_LENGTH_MAX = 100_000
RANGES_EXPECTED = "Use numbers and ranges, such as 1-5,7 or 0-20:4."
_PART = re.compile(r"(\d{1,10})(?:-(\d{1,10})(?::(\d{1,10}))?)?", re.ASCII)
JOB_EXPECTED = "Use a job id such as 1001, 1001.3, 1001.0-24 or 1001_[0-24,30]."
_JOB = re.compile(r"([1-9]\d{0,18})(?:[_.](?:\[([\d,:%-]+)\]|([\d,:-]+)))?(?:\+\d+)?", re.ASCII)
ELEMENTS_FROM = 10**18
ELEMENT_INDICES = 10**7
ELEMENT_JOBS = 10**11
LONG_ELEMENTS_FROM = ELEMENTS_FROM + ELEMENT_JOBS * ELEMENT_INDICES
LONG_ELEMENT_JOBS = 7 * 10**14
"""The bound for jobs whose ids end in 000, which is left out here. With many homes such ids have many digits."""


def id_of_element(job: int, index: int, array: ArrayRange) -> int:
    if not array.elements_have_ids:
        return element_number(job, index)
    return element_id(job, array.indices().index(index), len(array))


def element_number(job: int, index: int) -> int:
    """Return the number of an element that has no id; the job's own id if the number would not fit into 64 bits."""
    if index >= ELEMENT_INDICES:
        return job
    if job % 1000 == 0 and job < LONG_ELEMENT_JOBS:
        return LONG_ELEMENTS_FROM + job // 1000 * ELEMENT_INDICES + index
    return ELEMENTS_FROM + job * ELEMENT_INDICES + index if job < ELEMENT_JOBS else job


def parse_job(text: str, field: str = "job id") -> tuple[int, Ranges]:
    """Return a job's id and the ranges of its tasks that are meant, none for all: `7`, `7.3`, `7_[0-24,30%2]`, or the
    number of an element that has no id.

    Only the job's home knows whether an id is an element's.
    """
    match = _JOB.fullmatch(text.strip())
    if match is None:
        raise InvalidValue(field, text, JOB_EXPECTED)
    inner, number = match[2] or match[3], int(match[1])
    if number >= ELEMENTS_FROM and not inner:
        is_long = number >= LONG_ELEMENTS_FROM
        job, index = divmod(number - (LONG_ELEMENTS_FROM if is_long else ELEMENTS_FROM), ELEMENT_INDICES)
        return job * 1000 if is_long else job, ((index, index),)
    return number, parse_ranges(inner.partition("%")[0], field) if inner else ()


def parse_ranges(text: str, field: str = "array") -> Ranges:
    """Return (first, last) pairs of a list such as `1-5,7`, in order and without overlap; InvalidValue."""
    ranges: list[tuple[int, int]] = []
    for part in text.split(",") if len(text) <= TEXT_LENGTH_MAX else [""]:
        match = _PART.fullmatch(part)
        first, last = (int(match[1]), int(match[2] or match[1])) if match else (1, 0)
        step = int(match[3] or 1) if match else 1
        if last < first or step < 1 or (last - first) // step >= TASKS_MAX:
            raise InvalidValue(field, text, RANGES_EXPECTED)
        ranges += [(first, last)] if step == 1 else [(each, each) for each in range(first, last + 1, step)]
        if len(ranges) > PARTS_MAX:
            raise InvalidValue(field, text, f"The list can have at most {PARTS_MAX:,} parts.")
    return union_ranges(ranges)


def format_ranges(ranges: Ranges) -> str:
    """Write ranges as they are read: `0-24,30`."""
    return ",".join(str(first) if first == last else f"{first}-{last}" for first, last in ranges)

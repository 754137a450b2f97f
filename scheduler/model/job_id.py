"""Makes job ids of the home's number and a sequence, so that any node sees from an id which home to ask.

Homes 1 to 999: `sequence` `NNN`. Homes above: `sequence` `NNNN` `000`, which no id of the others ends in; those from
10,000 on write the last four digits of their number. So 12007 is the 12th job of home 7, 121234000 that of home 1234.

Ids stay below 10^18, above which earlier releases have numbers for elements of arrays. Those of 54 bits and more end in
000 and have at most 15 digits before that: readers that take numbers for floating-point ones give them back unchanged.

The elements of an array have ids of the same kind, as in Slurm: its home gives out as many in a row, the last element
has the array's own, and the others have those that follow it.
"""

from __future__ import annotations

SHORT_NUMBER_MAX = 999
"""The highest number that nodes of the first release know."""
NODE_NUMBER_MAX = 10_999
_SHORT = SHORT_NUMBER_MAX + 1
_LONG = NODE_NUMBER_MAX + 1 - _SHORT


def make_job_id(sequence: int, number: int) -> int:
    if number <= SHORT_NUMBER_MAX:
        return sequence * _SHORT + number
    return (sequence * _LONG + number % _LONG) * _SHORT


def split_job_id(job_id: int) -> tuple[int, int]:
    sequence, number = divmod(job_id, _SHORT)
    if number:
        return sequence, number
    sequence, number = divmod(sequence, _LONG)
    return sequence, number if number > SHORT_NUMBER_MAX else number + _LONG


def home_number(job_id: int) -> int:
    return split_job_id(job_id)[1]


def element_id(array_id: int, position: int, count: int) -> int:
    """Return the id of an array's element, the one at this place among `count`."""
    if position == count - 1:
        return array_id
    sequence, number = split_job_id(array_id)
    return make_job_id(sequence + 1 + position, number)


def sequence_distance(first: int, later: int) -> int:
    """Return how many ids of a home a later one comes after the first."""
    return split_job_id(later)[0] - split_job_id(first)[0]

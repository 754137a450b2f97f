"""Encode a sequence number and the home's node number in a job ID, so that any node can find a job's home.

For homes 1 to 999, the ID is the sequence number followed by the three digits of the node number. For higher numbers,
it is the sequence number, the last four digits of the node number, and `000`. No ID of the first kind ends in `000`.
For example, 12007 is the 12th job of home 7, and 121234000 is the 12th job of home 1234.

IDs stay below 10^18, because earlier releases use larger numbers for array elements. IDs of 54 bits or more end in
`000` and have at most 15 digits before that, so they survive a round trip through a floating-point number.

As in Slurm, array elements have job IDs too. The home reserves one consecutive ID per element. The last element has the
array's ID, and the other elements have the IDs that follow it.
"""

SHORT_NUMBER_MAX = 999
"""The highest node number that the first release supports."""
NODE_NUMBER_MAX = 10_999
_THREE_DIGITS = SHORT_NUMBER_MAX + 1
_FOUR_DIGITS = NODE_NUMBER_MAX + 1 - _THREE_DIGITS


def make_job_id(sequence: int, number: int) -> int:
    if number <= SHORT_NUMBER_MAX:
        return sequence * _THREE_DIGITS + number
    return (sequence * _FOUR_DIGITS + number % _FOUR_DIGITS) * _THREE_DIGITS


def split_job_id(job_id: int) -> tuple[int, int]:
    sequence, number = divmod(job_id, _THREE_DIGITS)
    if number:
        return sequence, number
    sequence, number = divmod(sequence, _FOUR_DIGITS)
    if number <= SHORT_NUMBER_MAX:
        # The ID has only the last four digits of a node number from 10,000 on.
        number += _FOUR_DIGITS
    return sequence, number


def home_number(job_id: int) -> int:
    _, number = split_job_id(job_id)
    return number


def element_id(array_id: int, position: int, count: int) -> int:
    """Return the job ID of the element at `position` in an array of `count` elements."""
    if position == count - 1:
        return array_id
    sequence, number = split_job_id(array_id)
    return make_job_id(sequence + 1 + position, number)


def element_position(array_id: int, id_: int, count: int) -> int | None:
    """Return the position of the element that has an ID, or None. The array's own ID selects no single element."""
    position = sequence_distance(array_id, id_) - 1
    is_element = home_number(id_) == home_number(array_id) and 0 <= position < count - 1
    return position if is_element else None


def sequence_distance(first: int, later: int) -> int:
    """Return the difference between the sequence numbers of two job IDs of the same home."""
    later_sequence, _ = split_job_id(later)
    first_sequence, _ = split_job_id(first)
    return later_sequence - first_sequence

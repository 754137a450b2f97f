"""Identify the members in an array of gangs. Users write ELEMENT/RANK, and the API combines both in one index."""

from fofoca.documents import JobDocument

RANK_STRIDE = 10**10
"""A member's task index is its array index plus its rank times this number."""


def is_gang_array(job: JobDocument) -> bool:
    request = job.get("asked", {})
    return bool(request.get("array") and request.get("nodes"))


def member_index(element: int, rank: int) -> int:
    return element + rank * RANK_STRIDE


def task_label(index: int, *, with_rank: bool = False) -> str:
    """Return a task's index as users write it. Rank 0 is omitted unless `with_rank` is set."""
    rank, element = divmod(index, RANK_STRIDE)
    return f"{element}/{rank}" if rank or with_rank else str(element)

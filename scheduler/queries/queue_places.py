"""Find a job's place among its competitors, which are the queued jobs that could use one of its nodes."""

from bisect import bisect_left
from collections.abc import Iterable
from math import inf

import msgspec

from scheduler.queries.job_index import SHARED_S_PER_JOB
from scheduler.queue.leader import QueueLeader
from scheduler.queue.rank import Rank, job_of, rank
from scheduler.queue.scopes import NodeSet

ALWAYS_CURRENT_MAX = 1_000
"""A longer queue is grouped only every few seconds. A job's own rank is always current."""


class Place(msgspec.Struct, frozen=True):
    """A job's `position` in the whole queue, and its `place` among `competing` jobs. Both count from 1."""

    position: int | None = None
    place: int | None = None
    competing: int | None = None
    start_in_s: float | None = None


class Candidate(msgspec.Struct, frozen=True):
    """A job that has not been submitted, with the nodes that could run it."""

    owner: str
    account: str
    priority: int
    tier: int
    nodes: list[str]


class QueuePlaces:
    """The order of the queue and the places in it, if this node is the leader."""

    def __init__(self, leader: QueueLeader) -> None:
        self._leader = leader
        self._ranks: dict[NodeSet, list[Rank]] = {}
        self._grouped_s = -inf

    def order(self) -> list[int]:
        """Return the IDs of the queued jobs in scheduling order."""
        return list(map(job_of, self._leader.waitlist.queue.jobs()))

    def of_jobs(self, ids: Iterable[int], now: float) -> dict[int, Place]:
        """Return the places of those jobs that are queued."""
        queue = self._leader.waitlist.queue
        self._group(now)
        starts_s = self._leader.expected_starts_s()
        places = {}
        for job_id in filter(queue.has_job, ids):
            position = queue.position(job_id) + 1
            ahead, competing = self._count(*queue.rank_and_nodes(job_id))
            place = min(ahead + 1, position)
            start_in_s = round(max(0.0, starts_s[job_id] - now), 3) if job_id in starts_s else None
            places[job_id] = Place(position, place, max(place, competing), start_in_s)
        return places

    def ahead_of(self, job: Candidate, now: float) -> int:
        """Return the number of competitors that would precede a new job."""
        waitlist = self._leader.waitlist
        self._group(now)
        factor = waitlist.shares.relative_factor(job.account, job.owner)
        new_rank = rank(job.priority, now, job=0, factor=factor, weights=waitlist.ranking, tier=job.tier)
        ahead, _ = self._count(new_rank, self._leader.node_set(job.nodes))
        return ahead

    def _count(self, own_rank: Rank, nodes: NodeSet) -> tuple[int, int]:
        groups = [ranks for other_nodes, ranks in self._ranks.items() if other_nodes & nodes or other_nodes == nodes]
        return sum(bisect_left(ranks, own_rank) for ranks in groups), sum(map(len, groups))

    def _group(self, now: float) -> None:
        queue = self._leader.waitlist.queue
        length = min(len(queue), sum(map(len, self._ranks.values())))
        if length <= ALWAYS_CURRENT_MAX or now - self._grouped_s >= length * SHARED_S_PER_JOB:
            self._ranks = queue.ranks_by_nodes()
            self._grouped_s = now

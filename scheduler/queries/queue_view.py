"""List the jobs in the leader's queue."""

from collections.abc import Iterator
from itertools import islice

from scheduler.queries.views import WaitingView
from scheduler.queue.leader import QueueLeader


def queue_view(
    leader: QueueLeader, now: float, owner: str | None, count: int | None, first: int = 0
) -> Iterator[WaitingView]:
    """Yield `count` waiting jobs after skipping `first`, optionally for one owner only, if this node is the leader.

    Jobs that exceed a quota or the cluster's capacity come last, with position -1. The order is fixed before the first
    job is yielded, so the scheduler may handle events between two jobs.
    """
    waitlist = leader.waitlist
    starts_s = leader.expected_starts_s()
    queued = len(waitlist.queue)
    shown = (
        (rank if rank < queued else -1, job_id, entry)
        for rank, (job_id, entry) in enumerate(waitlist.in_order())
        if owner in (None, entry.pending.owner)
    )
    for position, job_id, entry in list(islice(shown, first, None if count is None else first + count)):
        yield WaitingView(
            job=job_id,
            home=entry.home,
            wanted=entry.pending.wanted * (entry.pending.nodes or 1) * entry.pending.per_node,
            priority=entry.pending.priority,
            position=position,
            owner=entry.pending.owner,
            account=entry.pending.account,
            waiting_s=max(0.0, now - entry.queued.rank.since_s),
            quota=waitlist.over_quota.limit_of(job_id)[0],
            tier=entry.pending.tier,
            priority_s=entry.pending.priority * waitlist.ranking.priority_s,
            share_s=waitlist.share_s(entry),
            start_in_s=max(0.0, starts_s[job_id] - now) if job_id in starts_s else None,
            making_room=leader.preemption.preempting_node_count(job_id),
            cpu_milli=entry.pending.request.cpu_milli,
            memory_bytes=entry.pending.request.memory_bytes,
        )

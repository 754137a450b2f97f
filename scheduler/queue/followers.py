"""Let further jobs preempt while a head waits for its victims to exit.

Such a head has its capacity, so the next job for its nodes, a *follower*, may preempt beside it. Otherwise the grace
periods of the victims would run one after another.
"""

from collections.abc import Mapping

from scheduler.model.resources import NOTHING
from scheduler.queue.equivalence import QueuedJob
from scheduler.queue.scopes import NodeScopes
from scheduler.queue.waitlist import Waitlist
from scheduler.settings.quotas import units_within
from scheduler.settings.store import ClusterSettings

JOBS_SCANNED_MAX = 200
"""The number of jobs at the front of the queue that can be followers. It bounds the duration of a pass."""


def find_followers(
    waitlist: Waitlist, scopes: NodeScopes, settings: ClusterSettings, awaiting: Mapping[int, int]
) -> list[QueuedJob]:
    """Return the jobs that await their victims, and the next job for each of their nodes, in rank order.

    `awaiting` has the number of nodes that are being freed for each job, by queue key.
    """
    jobs = []
    passed_on = protected = 0
    used = dict(waitlist.quotas.totals)
    for key in waitlist.queue.first(JOBS_SCANNED_MAX):
        entry = waitlist.entry(key)
        draws = entry.pending.draws
        if not entry.queued.eq_class.victims or not waitlist.units_left(entry):
            continue
        if draws and not units_within(settings, used, draws)[0]:
            continue  # The jobs ahead will exhaust its quota, so its victims would stop needlessly.
        nodes = scopes.scope(entry.queued.eq_class).by_preemption
        is_served = awaiting.get(key, 0) >= entry.remaining
        if is_served or nodes & passed_on & ~protected:
            jobs.append(entry.queued)
            for quota, amount in draws:
                used[quota] = used.get(quota, NOTHING) + amount * entry.remaining
        if is_served:
            passed_on |= nodes
        else:
            protected |= nodes
    return jobs

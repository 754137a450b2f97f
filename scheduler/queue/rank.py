"""Compute a waiting job's rank from its priority, fair share and age, as a number of seconds.

    score = waiting since - priority * priority_s - factor * share_s

Within a tier, the smallest score is served first. One priority point is worth `priority_s` of waiting. A fair-share
factor of 1 (no recent usage) instead of 0 (heavy usage) is worth `share_s`.

All jobs age at the same rate, so the order of two waiting jobs changes only when their factors do. No job starves
within its tier: a job that has waited longer than priority and share can compensate is always served first.

`since_s` is on the clock of the node that sorts. Homes send ages, so wall clocks play no part. Ties are broken by age
and job ID, so all nodes sort alike.
"""

from typing import NamedTuple

from scheduler.model.settings import Ranking

DEFAULT = Ranking()
JOB_ID_BITS = 64


def queue_key(job: int, option: int) -> int:
    """Return the key under which a job waits in one of its partitions. For option 0, the key is the job's ID."""
    return job + (option << JOB_ID_BITS)


def job_of(key: int) -> int:
    return key % (1 << JOB_ID_BITS)


class Rank(NamedTuple):
    """A job's sort key, where the smallest is served first.

    `order` is the negated tier, so higher tiers always come first.
    """

    order: int
    score: float
    since_s: float
    job: int
    """The job's `queue_key`."""

    @property
    def wire_form(self) -> tuple[float, ...]:
        return self.order, self.score, self.since_s, job_of(self.job)


def rank(
    priority: int, since_s: float, job: int, factor: float = 1.0, weights: Ranking = DEFAULT, tier: int = 0
) -> Rank:
    """Return the rank of a job that has been waiting since `since_s`.

    `factor` is its owner's fair-share factor, from 0 to 1.
    """
    return Rank(-tier, since_s - priority * weights.priority_s - factor * weights.share_s, since_s, job)

"""Chooses the tasks that have to leave a node when its memory is nearly used up.

A task within its request never goes while another one exceeds its own: the first to go is the one furthest above its
request. If none is above, the node was overcommitted, and the task goes that loses least, lowest tier first. Where the
kernel is faster, it chooses by the same rule, given to it by `kernel_score`. Pure; agents and simulations choose alike.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import NamedTuple

OOM_SCORE_MAX = 1000
"""The kernel adds this score, in thousandths of all memory, to a process's size, and kills the one with the highest
sum.
"""
TASK_SCORE_BIAS = 10
"""How much earlier a task is killed than a program of the host of the same size."""


class EvictionCandidate(NamedTuple):
    """A task as its node sees it. `excess_bytes`: how far it is above what it asked for; `lost_core_s`: the work that
    it would have to do again; `movable`: whether it may begin anew elsewhere without having done wrong."""

    key: Hashable
    excess_bytes: float
    tier: int = 0
    lost_core_s: float = 0.0
    movable: bool = True


def choose_victim(candidates: Iterable[EvictionCandidate]) -> EvictionCandidate | None:
    """Return the task that has to leave, if any may."""
    tasks = list(candidates)
    greediest = max(tasks, key=lambda each: each.excess_bytes, default=None)
    if greediest is None or greediest.excess_bytes > 0:
        return greediest
    return min((each for each in tasks if each.movable), key=lambda each: (each.tier, each.lost_core_s), default=None)


def kernel_score(request_bytes: int, offered_bytes: int, *, within_request: bool) -> int:
    """Return what the kernel is to add for each process of a task (oom_score_adj), of a node that offers so much.

    All but what it asked for: so the kernel compares how far tasks are above their requests. `keeps`: it can't be above
    its own. Then it gets nearly nothing, and goes after all the others, in however many processes these have what they
    took: what both asked for fits the node together. Never less than 0, which not every agent may set.
    """
    rest = OOM_SCORE_MAX - OOM_SCORE_MAX * request_bytes // max(1, offered_bytes)
    return max(0, min(rest, TASK_SCORE_BIAS)) if within_request else max(0, min(rest + TASK_SCORE_BIAS, OOM_SCORE_MAX))

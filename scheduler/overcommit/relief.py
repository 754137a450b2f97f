"""Define the order in which tasks lose their memory when a node runs out, for the agent and for the kernel.

1. Tasks above their requests, starting with the largest excess. A service without a request of its own counts with its
   measured usage instead (see `has_default_request`).
2. Evictable batch tasks, starting with the lowest tier and the least lost work.
3. The other tasks whose memory is overcommitted.
4. Guaranteed tasks.

The agent stops only tasks of the first two groups, with `choose_victim`. The kernel may act first, or have to continue,
and `task_kernel_score` gives it the order. This module is pure, so agents and simulations make the same choice.
"""

from collections.abc import Hashable, Iterable
from math import ceil, floor
from typing import NamedTuple

from scheduler.model.job import JobKind, JobSpec

OOM_SCORE_MAX = 1000
"""The scale of the OOM score, which is in thousandths of total memory.

The kernel adds the score to a process's size and kills the process with the highest sum.
"""
TASK_SCORE_BIAS = 10
"""The score added to tasks, so that they are killed before host processes of the same size."""
DEFAULT_REQUEST_BYTES = 256 << 20
DEFAULT_LIMIT_BYTES = 2 << 30
"""The request and the limit of a Compose service without memory keys. Databases need more than that request."""


class EvictionCandidate(NamedTuple):
    """A task that could be stopped to relieve its node."""

    key: Hashable
    excess_bytes: float
    """The memory that the task uses above its request."""
    tier: int = 0
    lost_core_s: float = 0.0
    """The work that the task would have to repeat, in core-seconds."""
    movable: bool = True
    """Whether the task may be restarted elsewhere even though it is within its request."""
    was_evicted: bool = False
    """Whether an earlier attempt was evicted. The other tasks of its tier go first, so that it does not starve."""


def is_evictable(spec: JobSpec) -> bool:
    """Return whether a node may evict a job's tasks although they stay within their requests."""
    is_restartable = spec.kind is JobKind.BATCH and spec.gang is None and spec.on_lost.may_resume
    return is_restartable and not spec.limits.guaranteed


def has_default_request(spec: JobSpec) -> bool:
    """Return whether a service has the memory values that stand for a Compose file without any.

    The values identify such a service because a new field would change its definition, and so replace its instances.
    """
    has_defaults = spec.request.memory_bytes == DEFAULT_REQUEST_BYTES and spec.limit.memory_bytes == DEFAULT_LIMIT_BYTES
    return has_defaults and spec.service is not None and not spec.limits.guaranteed


def choose_victim(candidates: Iterable[EvictionCandidate]) -> EvictionCandidate | None:
    """Return the task to stop, or None if no task is eligible."""
    tasks = list(candidates)
    greediest = max(tasks, key=lambda candidate: candidate.excess_bytes, default=None)
    if greediest is None or greediest.excess_bytes > 0:
        return greediest
    return min(
        (candidate for candidate in tasks if candidate.movable),
        key=lambda candidate: (candidate.tier, candidate.was_evicted, candidate.lost_core_s),
        default=None,
    )


def task_kernel_score(spec: JobSpec, offered_bytes: int, *, overcommits: bool, guarantees: bool = True) -> int:
    """Return the `oom_score_adj` for each process of a task, on a node that offers `offered_bytes`.

    `guarantees` is whether the node accepts guaranteed tasks.

    If the node overcommits memory, even the smallest process of an evictable task is rated above the node's whole
    memory. A process of another task reaches that rating only by exceeding the task's request. It is still rated above
    a guaranteed task, whose request fits on the node beside its own.

    Without overcommit, only a task above its request can cause a shortage, so tasks without a higher limit come last.
    """
    request_bytes = spec.request.memory_bytes
    if not overcommits:
        return kernel_score(request_bytes, offered_bytes, within_request=spec.limit.memory_bytes <= request_bytes)
    if is_evictable(spec):
        return OOM_SCORE_MAX
    if spec.limits.guaranteed:
        return TASK_SCORE_BIAS
    if has_default_request(spec):
        # On a small node, the whole limit would make the service outlast guaranteed tasks.
        protected_bytes = min(DEFAULT_LIMIT_BYTES, offered_bytes // 2) if guarantees else DEFAULT_LIMIT_BYTES
        request_bytes = max(request_bytes, protected_bytes)
    # The kernel rounds, and also counts shared pages that are not charged to the task.
    margin_bytes = 2 * TASK_SCORE_BIAS * offered_bytes // OOM_SCORE_MAX
    return max(TASK_SCORE_BIAS, kernel_score(request_bytes + margin_bytes, offered_bytes, within_request=False))


def kernel_score(request_bytes: int, offered_bytes: int, *, within_request: bool) -> int:
    """Return the `oom_score_adj` that protects a task's request, on a node that offers `offered_bytes`.

    The score corresponds to all memory except the task's request, so the kernel compares tasks by their excess over
    their requests.

    `within_request` means that the task cannot exceed its request. It then gets a score near 0 and is killed after all
    other tasks, however many processes they spread their memory over, because their combined requests fit on the node.
    The score is never negative, because not every agent has the privilege to set that.
    """
    unrequested_permille = OOM_SCORE_MAX - OOM_SCORE_MAX * request_bytes / max(1, offered_bytes)
    if within_request:
        return max(0, min(floor(unrequested_permille), TASK_SCORE_BIAS))
    return max(0, min(ceil(unrequested_permille) + TASK_SCORE_BIAS, OOM_SCORE_MAX))

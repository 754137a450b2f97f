"""Count the consecutive failures of a job or a cohort on each node, and estimate whether chance explains them.

If tasks fail independently with probability p, then n tasks contain about n * p ** s streaks of s failures. A streak
for which that number is small points to its node. The estimate of p comes from the job's other tasks, so a job that
fails everywhere blames no node.
"""

from dataclasses import dataclass, field
from math import ceil, inf, log

from scheduler.model.task import Result

LENGTH_MIN = 2
LENGTH_SUFFICIENT = 8
"""A streak is long once it has as many failures as the node has slots for the job, within these two bounds."""
RATE_SAMPLES_MIN = 32
INTERRUPTED_SHARE = 0.002
"""The fraction of tasks after which random failures may interrupt a range."""


@dataclass(slots=True)
class Streak:
    """The failures on one node since the last success there."""

    long_from: int
    length: int = 0
    reason: str = ""
    cannot_start: bool = False
    """Whether the latest failure happened before the command started."""
    is_suspect: bool = False
    """Whether chance is an unlikely explanation."""
    tried_s: float = 0.0
    """The time of the latest failure or probe."""
    probes: int = 0
    is_probe_due: bool = False
    reported_s: float = -inf

    def note_failure(self, result: Result, now: float) -> None:
        self.reason = result.describe_cause()
        self.cannot_start = result.not_started
        self.tried_s = now


@dataclass(slots=True)
class FailureStreaks:
    """The streaks by node. They are not durable, so a restarted home collects the evidence again."""

    by_node: dict[str, Streak] = field(default_factory=dict)
    long: dict[str, Streak] = field(default_factory=dict)
    failures: int = 0
    _excess: int = 0
    """The failures by which streaks exceed `long_from`. They would let two broken nodes excuse each other."""

    def failed(self, node: str, slots: int) -> Streak:
        long_from = min(max(slots, LENGTH_MIN), LENGTH_SUFFICIENT)
        streak = self.by_node.setdefault(node, Streak(long_from))
        streak.length += 1
        self.failures += 1
        if streak.length > streak.long_from:
            self._excess += 1
        elif streak.length == streak.long_from:
            self.long[node] = streak
        return streak

    def succeeded(self, node: str) -> Streak | None:
        """End a node's streak, and return it."""
        streak = self.by_node.pop(node, None)
        if streak is not None and node in self.long:
            del self.long[node]
            self._excess -= streak.length - streak.long_from
        return streak

    def expected_by_chance(self, streak: Streak, healthy_tasks: int) -> float:
        """Return the expected number of such long streaks if no node is broken, or infinity without a comparison."""
        if not healthy_tasks:
            return inf
        other_failures = self.failures - self._excess - streak.long_from
        tasks = healthy_tasks + other_failures
        # Each failure makes the next one more plausible. This is the beta-binomial model with Jeffreys's prior.
        expected = float(tasks)
        for earlier in range(min(streak.length, 8 * LENGTH_SUFFICIENT)):
            expected *= (other_failures + earlier + 0.5) / (tasks + earlier + 1)
        return expected

    def range_failures_max(self, successes: int) -> int:
        """Return the number of consecutive failures after which a slot of a range starts no more tasks."""
        if self.failures < RATE_SAMPLES_MIN:
            return 1
        failure_rate = self.failures / (self.failures + successes + 1)
        # This is the smallest n for which failure_rate ** n is at most INTERRUPTED_SHARE.
        return ceil(log(INTERRUPTED_SHARE) / log(failure_rate))


@dataclass(slots=True)
class UnfitNode:
    """A node that failed to run a task of the job and is avoided until `until_s`.

    `times` counts its earlier exclusions.
    """

    why: str
    until_s: float
    times: int = 0
    excluded: bool = True
    failed_start: Result | None = None
    """The result of the attempt that could not start there. It is reset when a later attempt starts."""

    @property
    def has_fault(self) -> bool:
        """Whether the node itself reported a fault, which may be temporary, as the cause of the failed start."""
        return self.failed_start is not None and self.failed_start.unfit

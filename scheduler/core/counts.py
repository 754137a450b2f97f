"""Monotonic counters of the scheduler's activity since the agent started, for monitoring."""

import enum


class Count(enum.StrEnum):
    """A counter. The value is the counter's name in the metrics."""

    SUBMISSION = "submissions"  # Jobs accepted by this home.
    PLACEMENT = "placements"  # Attempts that this home requested from nodes.
    RETRY = "retries"  # Attempts that exited or were lost, and are retried.
    SUCCEEDED = "tasks_succeeded"
    FAILED = "tasks_failed"
    LOST = "tasks_lost"
    CANCELLED = "tasks_cancelled"
    ATTEMPT_ENDED = "attempts_ended"  # Attempts that finished on this node.
    ATTEMPT_FAILED = "attempts_failed"  # Attempts that failed here without a stop request.
    ADMISSION = "admissions"  # Attempts that this node admitted.
    REFUSAL = "refusals"  # Attempts that this node refused.
    SCHEDULING_PASS = "scheduling_passes"  # noqa: S105 (not a password) Passes run as the queue leader.

"""Decide when to send problems to a receiver, and from which host.

A message is the difference between the lasting problems and those that the receiver was last sent. Nothing is queued,
so a retry or another sender needs only the `Delivery` record. A sender that fails between a message and its record
causes a duplicate, never a loss.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from cluster.problems.model import Kind, Problem, Severity

SENDERS = 3
"""The number of hosts that follow the problems, so that each of them can take over without a new delay."""
CRITICAL_S = 30.0
WARNING_S = 600.0
RESOLVED_S = 60.0
SITE_RESOLVED_S = 3_600.0
"""A failing site stops failing whenever it has no visitors."""
SPACING_S = 30.0
RETRY_DELAYS_S = (10.0, 10.0, 30.0, 60.0, 120.0, 300.0)
SENT_MAX = 2_000
"""Bounds the size of a `Delivery`. Further problems of workloads wait until others are resolved."""


class Delivery(msgspec.Struct, frozen=True, kw_only=True):
    """One sender's record of one receiver. Each sender has its own, so that both sides of a partition keep theirs."""

    sent: dict[str, str] = {}
    """The text of each problem that was announced and not resolved since, by `Problem.key`."""
    messages: int = 0
    attempt_unix_s: float = 0.0
    failures: int = 0
    """The number of failed attempts, by any sender, since the last message."""
    error: str = ""


class Message(NamedTuple):
    """The next message for a receiver. `sent` is the receiver's `Delivery.sent` afterwards."""

    new: list[Problem]
    resolved: dict[str, str]
    sent: dict[str, str]


def delay_s(kind: Kind) -> float:
    """Return how long a problem must last before it is sent. The shipped alert rules have the same three classes."""
    is_urgent = kind.severity is Severity.CRITICAL and kind is not Kind.SERVICE_DOWN  # Services restart routinely.
    return CRITICAL_S if is_urgent else WARNING_S


class _Sighting(NamedTuple):
    problem: Problem
    first_s: float
    last_s: float


class ProblemHistory:
    """One host's recent observations of the problems. A problem that keeps returning counts as one that lasts."""

    def __init__(self, now_s: float) -> None:
        self._start_s = self._now_s = now_s
        self._sightings: dict[str, _Sighting] = {}

    def observe(self, problems: Iterable[Problem], now_s: float) -> None:
        self._now_s = now_s
        earlier = {key: seen for key, seen in self._sightings.items() if now_s - seen.last_s < _resolved_s(key)}
        current = {
            problem.key: _Sighting(problem, earlier[problem.key].first_s if problem.key in earlier else now_s, now_s)
            for problem in problems
            if problem.severity is not Severity.NOTICE
        }
        self._sightings = current | {key: seen for key, seen in earlier.items() if key not in current}

    def lasting(self) -> list[Problem]:
        """Return the current problems that have lasted for their delay, in the order of the last observation."""
        return [
            seen.problem
            for seen in self._sightings.values()
            if seen.last_s == self._now_s and seen.last_s - seen.first_s >= delay_s(seen.problem.kind)
        ]

    def is_resolved(self, key: str) -> bool:
        """Return whether a problem has been absent for long enough. A host that has just started cannot know that."""
        return key not in self._sightings and self._now_s - self._start_s >= _resolved_s(key)


def _resolved_s(key: str) -> float:
    return SITE_RESOLVED_S if key.startswith(f"{Kind.SITE_FAILING} ") else RESOLVED_S


def merged(records: Iterable[Delivery]) -> Delivery:
    """Combine the senders' records of one receiver."""
    ordered = sorted(records, key=lambda record: (record.messages, record.failures))
    if not ordered:
        return Delivery()
    sent = {key: text for record in ordered for key, text in record.sent.items()}
    return msgspec.structs.replace(ordered[-1], sent=sent)


def sender(candidates: Sequence[str], records: Mapping[str, Delivery]) -> str:
    """Return the candidate whose turn it is. They alternate after failures, because the fault may be the sender's."""
    return min(candidates, key=lambda host: records.get(host, Delivery()).failures)


def next_message(history: ProblemHistory, receiver: str, delivery: Delivery, unix_s: float) -> Message | None:
    """Return the message that is due, or None.

    A new or failing receiver gets a message even without changes, so that its state is known before it is needed.
    """
    pause_s = RETRY_DELAYS_S[min(delivery.failures, len(RETRY_DELAYS_S)) - 1] if delivery.failures else SPACING_S
    if abs(unix_s - delivery.attempt_unix_s) < pause_s:  # A clock that was ahead must not stop all messages.
        return None
    resolved = {key: text for key, text in delivery.sent.items() if history.is_resolved(key)}
    sent = {key: text for key, text in delivery.sent.items() if key not in resolved}
    own_failure = f"{Kind.RECEIVER_FAILING} {receiver}"
    new = [problem for problem in history.lasting() if problem.key not in sent and problem.key != own_failure]
    # Users' failing workloads must not use up the record and keep a fault of the cluster from being sent.
    of_workloads = [problem for problem in new if problem.owner][: max(0, SENT_MAX - len(sent))]
    new = [problem for problem in new if not problem.owner] + of_workloads
    if not (new or resolved or delivery.failures or not delivery.messages):
        return None
    return Message(new, resolved, sent | {problem.key: problem.text for problem in new})


def after_attempt(delivery: Delivery, sent: dict[str, str], error: str, unix_s: float) -> Delivery:
    """Return the sender's record after an attempt that would have changed the receiver's state to `sent`."""
    if error:
        return msgspec.structs.replace(delivery, attempt_unix_s=unix_s, failures=delivery.failures + 1, error=error)
    return Delivery(sent=sent, messages=delivery.messages + 1, attempt_unix_s=unix_s)

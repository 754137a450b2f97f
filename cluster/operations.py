"""The life cycle of an operation: a stored sequence of steps that completes or is undone. This module is pure.

One node runs an operation, and stores its position after each step. If that node fails, the queue leader takes over
and repeats the current step, so every step must be safe to repeat. After a failure or a cancellation, only the steps
that undo or clean up still run.
"""

import enum
from collections.abc import Collection, Iterable, Sequence
from itertools import pairwise
from typing import Any

import msgspec
from msgspec.structs import replace

RETENTION_S = 7 * 86_400.0
RETAINED_MAX = 500
"""The number of finished operations that the cluster stores."""
LINES_MAX = 200
DEPLOYMENT = "deployment"
"""The kind of the operation that deploys a project."""
ROLLBACK = "rollback"
PIPELINE_DELAY_S = 600.0
"""How long after a failed deployment a rollback counts as the reaction to that failure."""
CANCELLED = "operation-cancelled"
"""The error code of a step that was interrupted."""


class When(enum.StrEnum):
    """The condition under which a step runs."""

    SUCCESS = "success"
    FAILURE = "failure"
    """The step undoes earlier ones, and runs only if one of those has failed or was cancelled."""
    ERROR = "error"
    """Like FAILURE, but the step does not run after a cancellation."""
    ALWAYS = "always"
    """The step starts a workload that an earlier step has stopped. It cannot be cancelled."""


class Rule(msgspec.Struct, frozen=True, array_like=True):
    """The properties of a step that the life cycle depends on."""

    title: str
    when: When = When.SUCCESS
    is_exclusive: bool = False
    """Whether other operations on the same targets are refused until the step is over."""


class LineKind(enum.StrEnum):
    """The kind of a line of an operation's output."""

    RESULT = "result"
    PROGRESS = "progress"
    WARNING = "warning"


class Line(msgspec.Struct, frozen=True):
    """A line of an operation's output. Later lines have higher numbers."""

    kind: LineKind
    text: str
    number: int = 0


class Operation(msgspec.Struct, frozen=True, kw_only=True):
    """The stored state of an operation."""

    id: str
    owner: str
    kind: str
    subject: str
    targets: tuple[str, ...]
    """The services, projects and nodes that the operation changes."""
    node: str
    created_unix_s: float
    rules: tuple[Rule, ...]
    payload: bytes = b""
    """The encrypted steps, which can contain secrets. They are deleted when the operation finishes."""
    later_parts: int = 0
    """The number of separate objects in which a large payload continues."""
    position: int = 0
    claims: int = 0
    """The number of times that a node has started or resumed the operation. It fences earlier runs."""
    memo: dict[str, Any] = {}
    """The results that steps pass to later steps."""
    lines: tuple[Line, ...] = ()
    error: dict[str, Any] | None = None
    """The problem document of the first failure."""
    cancellation: str = ""
    """The reason why the current step is to be interrupted, or ""."""
    finished_unix_s: float = 0.0

    @property
    def rank(self) -> tuple[float, str]:
        """The order in which overlapping operations take turns."""
        return self.created_unix_s, self.id

    @property
    def is_finished(self) -> bool:
        return self.position >= len(self.rules)

    @property
    def must_interrupt(self) -> bool:
        return bool(self.cancellation) and not self.is_finished and self.rules[self.position].when is not When.ALWAYS

    @property
    def is_exclusive(self) -> bool:
        """Whether an exclusive step is running or may still run."""
        remaining = self.rules[self.position :]
        return any(rule.is_exclusive and (self.error is None or self._runs(rule)) for rule in remaining)

    @property
    def has_failed(self) -> bool:
        """Whether a step has failed for another reason than a cancellation."""
        return self.error is not None and self.error.get("code") != CANCELLED

    def _runs(self, rule: Rule) -> bool:
        if rule.when is When.ERROR:
            return self.has_failed
        return rule.when in (When.ALWAYS, When.SUCCESS if self.error is None else When.FAILURE)

    def may_claim(self, me: str, leader: str, alive: Collection[str]) -> bool:
        """Return whether this node is to run the operation. `alive` lists the reachable nodes."""
        return not self.is_finished and (self.node == me or (me == leader and self.node not in alive))

    def claimed(self, me: str) -> Operation:
        return replace(self, node=me, claims=self.claims + 1)

    def cancelled(self, reason: str) -> Operation:
        """Request the interruption of the current step. Cancelling again gives up a step that undoes others."""
        return self if self.is_finished else replace(self, cancellation=reason)

    def with_lines(self, lines: Iterable[Line]) -> Operation:
        return replace(self, lines=(*self.lines, *lines)[-LINES_MAX:])

    def after_step(self, error: dict[str, Any] | None, unix_s: float) -> Operation:
        """Return the operation at the next step that must run. `error` is the problem of the current step, if any."""
        new = replace(self, error=self.error or error, cancellation="" if error else self.cancellation)
        later_positions = (
            number for number, rule in enumerate(self.rules) if number > self.position and new._runs(rule)
        )
        new = replace(new, position=next(later_positions, len(self.rules)))
        if not new.is_finished:
            return new
        return replace(new, payload=b"", memo={}, finished_unix_s=unix_s)


def overlapping(targets: Collection[str], operations: Iterable[Operation]) -> list[Operation]:
    """Return the unfinished operations that change any of the targets."""
    return [
        operation
        for operation in operations
        if not operation.is_finished and not set(targets).isdisjoint(operation.targets)
    ]


def project_target(owner: str, project: str) -> str:
    return f"project/{owner}/{project}"


def supersedes(new: Operation, earlier: Operation) -> bool:
    """Return whether a new operation cancels an overlapping one. The deployments of a project take turns instead."""
    return new.kind != DEPLOYMENT or project_target(new.owner, new.subject) not in earlier.targets


def predecessors(operation: Operation, operations: Iterable[Operation]) -> list[Operation]:
    """Return the operations that must finish before this one starts."""
    return [other for other in _rivals(operation, operations) if other.rank < operation.rank]


def is_overtaken(operation: Operation, operations: Iterable[Operation]) -> bool:
    """Return whether a node has claimed a later operation on the same targets before it received this one."""
    return any(other.claims and other.rank > operation.rank for other in _rivals(operation, operations))


def _rivals(operation: Operation, operations: Iterable[Operation]) -> list[Operation]:
    if operation.cancellation and all(rule.when in (When.SUCCESS, When.ERROR) for rule in operation.rules):
        return []  # It will perform no further step.
    return overlapping(operation.targets, operations)


def is_rollback_overtaken(history: Sequence[Operation], unix_s: float) -> bool:
    """Return whether a rollback now would react to a failed deployment that a queued deployment has replaced.

    `history` has the operations of one project, oldest first. A request does not identify its pipeline, so each such
    failure accounts for one rollback.
    """
    deployments = [operation for operation in history if operation.kind == DEPLOYMENT]
    if not deployments or deployments[-1].error is not None:
        return False
    failures_unix_s = []
    for deployment, following in pairwise(deployments):
        undoes_itself = any(rule.when is When.ERROR for rule in deployment.rules)
        was_awaited = following.created_unix_s < deployment.finished_unix_s
        is_recent = unix_s - deployment.finished_unix_s < PIPELINE_DELAY_S
        if deployment.has_failed and was_awaited and is_recent and not undoes_itself:
            failures_unix_s.append(deployment.finished_unix_s)
    since_unix_s = min(failures_unix_s, default=unix_s)
    rollbacks = sum(operation.kind == ROLLBACK and operation.created_unix_s >= since_unix_s for operation in history)
    return rollbacks < len(failures_unix_s)


def expired(operations: Iterable[Operation], unix_s: float) -> list[Operation]:
    finished = sorted(
        (operation for operation in operations if operation.is_finished),
        key=lambda operation: -operation.finished_unix_s,
    )
    oldest_unix_s = unix_s - RETENTION_S
    return [
        operation
        for rank, operation in enumerate(finished)
        if rank >= RETAINED_MAX or operation.finished_unix_s < oldest_unix_s
    ]

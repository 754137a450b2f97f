"""The steps of a rebalance. They move one instance at a time, and nothing needs to be undone after a failure."""

import msgspec

from cluster.operations import When
from fofoca.documents import InstanceMoveBody
from fofoca.routes import API
from node.operations.program import FAILED, Memo, Pause, Plan, Program, Step, problem, result, unless_missing, warning
from scheduler.model.condition import shorten_text
from scheduler.model.job_warning import as_advice
from scheduler.model.rebalance import RebalancePlan, Room

KIND = "rebalance"
ALL_NODES = "*"
"""The target that all rebalances share, so that only one runs at a time."""
POLL_S = 0.5
FIRST_FOR_S = 86_400.0
"""How long a job for which an operator freed capacity stays first in its tier, unless it starts."""


class MoveService(Step, frozen=True):
    """Replace an instance by one on another node. After a failure, only the moves that may depend on it are skipped."""

    service: str
    instance: int
    source: str
    target: str
    key: str
    room: Room | None = None
    first_for_s: float = 0.0
    moves_again: bool = False
    reason: str = ""
    is_exclusive = True

    @property
    def title(self) -> str:
        return f"move {self.service} from {self.source} to {self.target}"

    def perform(self, memo: Memo) -> Program[None]:
        if self.room is not None and not (yield from _is_waiting(self.room.job)):
            yield warning(as_advice(f"Job {self.room.job} no longer waits, so the remaining moves are skipped."))
            return
        affected = memo.get("affected", [])
        if self.service in affected or self.target in affected:
            failure = "it depends on a move that failed"
        else:
            failure = yield from self._move(memo)
        if not failure:
            yield result(f"Moved {self.service} from {self.source} to {self.target}.")
            return
        message = f"Cannot {self.title}: {failure.rstrip('.')}."
        if self.room is not None:
            raise problem(f"{message} Resolve the cause, and repeat the rebalance.", FAILED)
        memo["affected"] = sorted({*affected, self.service, self.source})
        memo["failures"] = memo.get("failures", 0) + 1
        yield warning(as_advice(message))

    def _move(self, memo: Memo) -> Program[str]:
        """Request the move until it has finished, and return its failure or ""."""
        instance = memo.get(str(self.instance), self.instance)
        body: InstanceMoveBody = {"service": self.service, "instance": instance, "target": self.target, "key": self.key}
        if self.reason:
            body["reason"] = self.reason
        while True:
            if self.room is not None:
                yield from _hold(self.room, self.first_for_s)
            status = yield from unless_missing(API.move_instance(body))
            if status is None:
                return "the service was removed"
            if status["is_finished"]:
                if self.moves_again:
                    memo[str(self.instance)] = status["replacement"]
                return status["failure"]
            yield Pause(POLL_S)


def _is_waiting(job: int) -> Program[bool]:
    explanation = yield from unless_missing(API.explain_job(job))
    return explanation is not None and explanation["pending_tasks"] > 0


def _hold(room: Room, first_for_s: float) -> Program[None]:
    yield API.hold_room({"room": msgspec.to_builtins(room), "first_for_s": first_for_s})


class ReleaseRoom(Step, frozen=True):
    """Return a job's nodes and its rank to the queue."""

    room: Room

    @property
    def title(self) -> str:
        return f"release the capacity held for job {self.room.job}"

    def perform(self, memo: Memo) -> Program[None]:
        yield from _hold(msgspec.structs.replace(self.room, nodes=()), first_for_s=0.0)


class CheckMoves(Step, frozen=True):
    """Fail the operation if a move has failed."""

    count: int

    @property
    def title(self) -> str:
        return "complete the rebalance"

    def perform(self, memo: Memo) -> Program[None]:
        if failures := memo.get("failures"):
            raise problem(
                f"{failures} of {self.count} moves failed. Resolve the cause, and repeat the rebalance.",
                FAILED,
            )
        yield result("The rebalance is complete.")


def steps_for(plan: RebalancePlan, key: str, *, is_automatic: bool) -> Plan:
    """Return the operation for a plan. `key` is unique. Only an operator's rebalance changes the queue's order."""
    first_for_s = 0.0 if is_automatic or plan.room is None else FIRST_FOR_S
    last_moves = {move.instance: move for move in plan.moves}
    origin = "automatic rebalance" if is_automatic else "requested rebalance"
    steps: list[Step] = []
    for move in plan.moves:
        moves_again = move is not last_moves[move.instance]
        steps.append(
            MoveService(
                service=move.service,
                instance=move.instance,
                source=move.source,
                target=move.target,
                key=key,
                room=plan.room,
                first_for_s=first_for_s,
                moves_again=moves_again,
                reason=shorten_text(f"{move.reason} ({origin})"),
            )
        )
    steps.append(CheckMoves(len(plan.moves)))
    if plan.room is not None:
        steps.append(ReleaseRoom(plan.room, when=When.FAILURE))
    return Plan(steps, nodes=(ALL_NODES,))

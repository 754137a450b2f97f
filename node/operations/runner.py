"""Store operations, and perform the steps of those that belong to this node."""

import dataclasses
import secrets
import time
import zlib
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from typing import Any, Union

import msgspec
import trio
from msgspec.structs import replace

from cluster.hosts import Host
from cluster.operations import (
    CANCELLED,
    DEPLOYMENT,
    Line,
    LineKind,
    Operation,
    expired,
    is_overtaken,
    overlapping,
    predecessors,
    project_target,
    supersedes,
)
from fofoca.api import Request
from node.base import logs
from node.base.errors import ApiProblem, Conflict, NodeError, NotFound, PeerUnreachable
from node.operations import containers, project_versions, rebalancing, restores
from node.operations.payloads import Payloads
from node.operations.program import FAILED, Activity, Memo, Pause, Plan, Program, Step, perform, problem
from node.operations.volumes import abandon_transfer
from node.security.secret_box import SecretBox
from node.security.tokens import Principal
from node.store.kinds import Reference
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.queries.dependencies import DataKind

__all__ = ["OPERATIONS", "PROJECTS", "Caller", "Operations", "Output", "containers", "drive", "rebalancing", "restores"]

PROJECTS = Kind("projects", project_versions.Project)
UNFINISHED_PER_OWNER_MAX = 100
CHECK_S = 1.0
RETRY_S = 1.0
EXPIRY_CHECK_S = 3600.0
LINES_PER_CLAIM = 10**6

log = logs.get("operations")


class Caller(msgspec.Struct, frozen=True):
    """The identity with which an operation sends its requests. `consent` lists the risks that the user accepted."""

    principal: Principal
    is_host_user: bool = False
    consent: str = ""


Send = Callable[[Caller, Request], Awaitable[tuple[Any, Sequence[str]]]]
"""Sends a request to this node's API. Returns the response and its warnings about risks, or raises ApiProblem."""


@dataclass
class Output:
    """The output of a program that is not stored yet."""

    number: int = 0
    lines: list[Line] = field(default_factory=list)
    activity: str = ""
    on_change: Callable[[], None] = lambda: None
    _warned: set[str] = field(default_factory=set)

    def add(self, line: Line) -> None:
        if line.kind is LineKind.WARNING:
            if line.text in self._warned:
                return
            self._warned.add(line.text)
        self.number += 1
        self.lines.append(replace(line, number=self.number))
        self.on_change()


async def drive[T](program: Program[T], send: Send, caller: Caller, output: Output) -> T:
    """Perform the effects of a program, and return its result. Raises its ApiProblem."""
    resume: Callable[[], Any] = partial(program.send, None)
    while True:
        try:
            effect = resume()
        except StopIteration as stop:
            value: T = stop.value
            return value
        resume = partial(program.send, None)
        if isinstance(effect, Request):
            try:
                response, risks = await send(caller, effect)
            except ApiProblem as error:
                resume = partial(program.throw, error)
                continue
            for text in risks:
                output.add(Line(LineKind.WARNING, text))
            resume = partial(program.send, response)
        elif isinstance(effect, Pause):
            await trio.sleep(effect.seconds)
            resume = partial(program.send, trio.current_time())
        elif isinstance(effect, Activity):
            output.activity = effect.text
        else:
            output.add(effect)


@cache
def _payload_decoder() -> msgspec.msgpack.Decoder[tuple[Caller, list[Step]]]:
    steps: Any = Union[tuple(Step.__subclasses__())]  # noqa: UP007 (the operator needs the members one by one)
    return msgspec.msgpack.Decoder(tuple[Caller, list[steps]])


def _waiting_line(earlier: Operation) -> Line:
    return Line(
        LineKind.PROGRESS,
        f"Waiting for an earlier {earlier.kind} of {earlier.subject}. "
        f"To stop it, run `fofoca operation cancel {earlier.id}`.",
    )


OPERATIONS = Kind("operations", Operation, encrypted={"payload": lambda operation: operation.id}, is_backed_up=False)


class Operations:
    """The cluster's operations and projects, as one node sees them. Keep `run` running.

    `removed_hosts` is a live view of the hosts that were removed from the cluster.
    """

    def __init__(self, store: Store, box: SecretBox, node: str, removed_hosts: Mapping[str, Host] = {}) -> None:
        self._removed_hosts = removed_hosts
        self.projects = Table(store, PROJECTS)
        self._table = Table(store, dataclasses.replace(OPERATIONS, references=self._references), box)
        self._payloads = Payloads(store, box)
        self._store = store
        self._node = node
        self._steps: dict[str, tuple[Caller, list[Step]]] = {}
        """The decoded payload of each operation that runs here."""
        self._changed = trio.Event()
        self._outputs: dict[str, Output] = {}
        """The output of the current step of each operation that runs here."""
        self._table.subscribe(self._on_stored)

    def _read_steps(self, operation: Operation) -> tuple[Caller, list[Step]]:
        return _payload_decoder().decode(zlib.decompress(self._payloads.read(operation)))

    def _references(self, operation: Operation) -> list[Reference]:
        if operation.is_finished:
            return []
        _, steps = self._read_steps(operation)
        return list(references_of(operation, steps[operation.position :]))

    def _on_stored(self, _changes: Mapping[str, Operation | None]) -> None:
        self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def wait_for_change(self) -> None:
        await self._changed.wait()

    def all(self) -> list[Operation]:
        return sorted(
            (operation for _, operation in self._table.items()), key=lambda operation: operation.created_unix_s
        )

    def view(self, id_: str) -> tuple[Operation, str]:
        """Return an operation with all its output so far, and its current activity. Raises NotFound."""
        operation = self._table.get(id_)
        if operation is None:
            raise NotFound(f"Operation {id_} has expired.", code="unknown-operation")
        output = self._outputs.get(id_) or Output()
        last_stored_number = operation.lines[-1].number if operation.lines else 0
        return operation.with_lines(line for line in output.lines if line.number > last_stored_number), output.activity

    async def find(self, id_: str) -> Operation | None:
        """Return an operation, even if its record has not reached this node yet."""
        if self._table.get(id_) is None:
            await self._store.refresh()
        return self._table.get(id_)

    def _require_free(self, targets: Collection[str], exclusive_before: Collection[str]) -> None:
        for operation in self.all():
            is_exclusive = operation.is_exclusive or operation.id in exclusive_before
            if is_exclusive and not set(targets).isdisjoint(operation.targets):
                raise Conflict(
                    f"The {operation.kind} of {operation.subject} is in progress. "
                    f"Wait for it with `fofoca operation logs -f {operation.id}`, "
                    f"or stop it with `fofoca operation cancel {operation.id}`.",
                    code="operation-in-progress",
                )

    async def start(
        self, caller: Caller, owner: str, kind: str, subject: str, plan: Plan, output: Output, busy: Collection[str]
    ) -> Operation:
        """Store an operation, and cancel those that it supersedes. Raises Conflict or an error of the store.

        `busy` lists the operations that were exclusive before the plan was made. The plan may have seen a workload that
        one of them had stopped.
        """
        targets = (
            *(f"service/{owner}/{service}" for service in plan.services),
            *(f"node/{node}" for node in plan.nodes),
        )
        if plan.project:
            targets += (project_target(owner, plan.project),)
        id_ = secrets.token_hex(5)
        unix_s = time.time()
        payload = zlib.compress(msgspec.msgpack.encode((caller, plan.steps)))
        operation = Operation(
            id=id_,
            owner=owner,
            kind=kind,
            subject=subject,
            targets=targets,
            node=self._node,
            created_unix_s=unix_s,
            rules=tuple(step.rule for step in plan.steps),
            finished_unix_s=0.0 if plan.steps else unix_s,
        ).with_lines(output.lines)
        if plan.steps:
            operation = await self._payloads.write(operation, payload)

        def create(_stored: Operation | None) -> Operation:
            nonlocal operation
            self._require_free(targets, busy)
            self._require_capacity(owner)
            # The operation must sort after those that it overlaps, whatever their nodes' clocks show.
            after_others = [other.created_unix_s + 0.001 for other in overlapping(targets, self.all())]
            operation = replace(operation, created_unix_s=max([unix_s, *after_others]))
            return operation

        def supersede(stored: Operation | None) -> Operation | None:
            return stored and stored.cancelled(f"was superseded by the {kind} {id_}")

        changes = [self._table.change(id_, create, reads_kind=True)]
        if plan.steps:
            for earlier in overlapping(targets, self.all()):
                if not supersedes(operation, earlier):
                    output.add(_waiting_line(earlier))
                    operation = operation.with_lines(output.lines[-1:])
                elif not earlier.cancellation:
                    changes.append(self._table.change(earlier.id, supersede))
        await self._store.commit(*changes)
        return operation

    def _require_capacity(self, owner: str) -> None:
        unfinished = sum(operation.owner == owner and not operation.is_finished for operation in self.all())
        if unfinished >= UNFINISHED_PER_OWNER_MAX:
            raise Conflict(f"{owner} has {UNFINISHED_PER_OWNER_MAX} unfinished operations. Run `fofoca operation ls`.")

    def of_project(self, owner: str, project: str) -> list[Operation]:
        """Return the deployments and rollbacks of a project, oldest first."""
        return [operation for operation in self.all() if project_target(owner, project) in operation.targets]

    async def record_failure(self, owner: str, project: str) -> None:
        """Record that a project's deployment has failed. Raises the errors of the store."""
        key = f"{owner}/{project}"
        if self.projects.get(key) is not None:
            await self.projects.update(key, lambda stored: stored and replace(stored, has_failed=True))

    async def cancel(self, id_: str, reason: str) -> None:
        await self._table.update(id_, lambda stored: stored and stored.cancelled(reason))

    async def run(self, send: Send, leader: Callable[[], str], alive: Callable[[], Collection[str]]) -> None:
        """Run this node's operations, and as the leader those of failed nodes, until cancelled."""

        def is_mine(operation: Operation) -> bool:
            return operation.may_claim(self._node, leader(), alive())

        send = partial(self._send_unless_futile, send)
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._changed
                operations = self.all()
                unfinished = [operation for operation in operations if not operation.is_finished]
                for candidate in unfinished:
                    if candidate.id in self._outputs or not is_mine(candidate):
                        continue
                    if candidate.claims or not predecessors(candidate, unfinished):
                        self._outputs[candidate.id] = Output(on_change=self._notify)
                        nursery.start_soon(self._run_one, candidate.id, send, is_mine)
                if operations and leader() == self._node:
                    self._payloads.prune(self._table, time.time())
                    for operation in expired(operations, time.time()):
                        self._table.offer_soon(operation.id, None)
                with trio.move_on_after(CHECK_S if unfinished else EXPIRY_CHECK_S):
                    await changed.wait()

    async def _send_unless_futile(self, send: Send, caller: Caller, request: Request) -> tuple[Any, Sequence[str]]:
        """Send a request. If it needs a removed host, raise a permanent error, so that the step is not retried."""
        try:
            return await send(caller, request)
        except ApiProblem as error:
            name = error.document.get("node", "")
            host = self._removed_hosts.get(name)
            if host is None or error.code != PeerUnreachable.error_code:
                raise
            if host.has_work and not error.document.get("needs_host"):
                raise  # A failover agent will take over its jobs.
            raise problem(
                f"The operation needs the host {name}, which was removed from the cluster. Run `fofoca volume ls` to "
                "check for lost volumes, restore or delete them, and repeat the command.",
                FAILED,
            ) from None

    async def _run_one(self, id_: str, send: Send, is_mine: Callable[[Operation], bool]) -> None:
        output = self._outputs[id_]
        claimed: Operation | None = None

        def claim(stored: Operation | None) -> Operation | None:
            nonlocal claimed
            claimed = stored.claimed(self._node) if stored is not None and is_mine(stored) else None
            return claimed or stored

        try:
            await self._update(id_, claim)
            if claimed is None or not await self._confirm_turn(claimed):
                return
            output.number = claimed.claims * LINES_PER_CLAIM
            while (current := self._owned(claimed)) is not None:
                await self._advance(current, send, output)
        finally:
            del self._outputs[id_]
            self._steps.pop(id_, None)

    async def _confirm_turn(self, claimed: Operation) -> bool:
        """Return whether a claimed operation may run. If an earlier one has appeared, withdraw the claim.

        Without etcd, two nodes can accept overlapping operations at once. A claim reaches all nodes before this check,
        so at least one of the two nodes sees the other's.
        """

        def withdraw(stored: Operation | None) -> Operation | None:
            if stored and self._owned(claimed):
                return replace(stored, claims=0)
            return stored

        if claimed.claims > 1:
            return True
        while (current := self._owned(claimed)) is not None:
            if predecessors(current, self.all()):
                await self._update(claimed.id, withdraw)
                return False
            if not is_overtaken(current, self.all()):
                return True
            await self._changed.wait()
        return False

    def _owned(self, claimed: Operation) -> Operation | None:
        """Return the stored operation, unless it has finished or another node has taken over."""
        stored = self._table.get(claimed.id)
        if stored is None or stored.is_finished:
            return None
        if (stored.node, stored.claims) != (claimed.node, claimed.claims):
            return None
        return stored

    async def _advance(self, operation: Operation, send: Send, output: Output) -> None:
        """Perform the current step, and store its result."""
        memo = dict(operation.memo)
        error = None
        try:
            await self._perform(operation, memo, send, output)
        except ApiProblem as failure:
            error = failure.document
        except Exception as bug:
            log.exception("an operation failed with an internal error", operation=operation.id)
            error = problem(f"Internal error in the agent of {self._node} ({type(bug).__name__}).", FAILED).document
        if error is not None and operation.error is not None:
            output.add(Line(LineKind.WARNING, f"Cannot {operation.rules[operation.position].title}: {error['detail']}"))

        def advance(stored: Operation | None) -> Operation | None:
            if stored is None or self._owned(operation) is None or stored.position != operation.position:
                return stored
            return replace(stored, memo=memo).with_lines(output.lines).after_step(error, time.time())

        if error is not None and operation.kind == DEPLOYMENT:
            await self._store_patiently(operation.id, partial(self.record_failure, operation.owner, operation.subject))
        await self._update(operation.id, advance)
        output.lines = []
        output.activity = ""

    async def _perform(self, operation: Operation, memo: Memo, send: Send, output: Output) -> None:
        """Perform the current step until it is over, cancelled or taken over. Raises ApiProblem."""
        if operation.id not in self._steps:
            self._steps[operation.id] = self._read_steps(operation)
        caller, steps = self._steps[operation.id]

        def must_stop() -> bool:
            current = self._owned(operation)
            return current is None or current.must_interrupt

        async def watch() -> None:
            while not must_stop():
                await self._changed.wait()
            nursery.cancel_scope.cancel()

        has_succeeded = False
        failure: ApiProblem | None = None
        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            try:
                if not must_stop():
                    await drive(perform(steps[operation.position], memo), send, caller, output)
                    has_succeeded = True
            except ApiProblem as error:
                failure = error  # The nursery would wrap it in an exception group.
            nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure
        if has_succeeded:
            return
        current = self._owned(operation)
        if current is not None:
            await drive(abandon_transfer(memo), send, caller, output)
            raise problem(f"The {operation.kind} of {operation.subject} {current.cancellation}.", CANCELLED)

    async def _update(self, id_: str, change: Callable[[Operation | None], Operation | None]) -> None:
        await self._store_patiently(id_, partial(self._table.update, id_, change))

    async def _store_patiently(self, id_: str, write: Callable[[], Awaitable[object]]) -> None:
        """Store an operation's progress, and retry until that is durable.

        Its steps could not progress without a quorum either.
        """
        while True:
            try:
                await write()
            except NodeError as error:
                log.info("cannot store an operation's progress; retrying", operation=id_, why=str(error))
                await trio.sleep(RETRY_S)
            else:
                return


def references_of(operation: Operation, steps: Iterable[Step]) -> Iterator[Reference]:
    """Yield the data in the field `body` of the steps, which holds a definition that is not submitted yet.

    An image that is given by name is resolved only when its step runs, and its name protects it until then.
    """
    label = f"operation {operation.id}"
    for step in steps:
        body = getattr(step, "body", {})
        owner = step.owner or operation.owner
        files = body.get("files") or {}
        digests = list(files.get("uploads") or ())
        digests += [content["digest"] for content in files.get("contents") or ()]
        for digest in digests:
            yield Reference(DataKind.UPLOAD, f"{owner}/{digest}", label)
        for source in files.get("inputs") or ():
            yield Reference(DataKind.INPUT, f"{owner}/{source['job']}", label)
        for image in (body.get("image") or "").split(";"):
            digest = image.rpartition("@")[2]
            if digest.startswith("sha256:"):
                yield Reference(DataKind.IMAGE, digest, label)

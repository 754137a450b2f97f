"""Follows the attempts that this home has placed on nodes: requested, stopped and counted, until they are over.

Owns which attempt is bound to which node, the claims on this node's view, and the messages to nodes about attempts that
are not answered yet. Does not know why an attempt is made or what its end means.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.job_ids import JobIds
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.config import QUICK_RETRY_S, expected_run_s
from scheduler.model.job import JobSpec
from scheduler.model.messages import BATCH_MAX, Admit, Reconcile, Stop, Tasks
from scheduler.model.spec.script import as_sent
from scheduler.model.task import AllocationId
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.node import Membership
from scheduler.settings.shared import Component, Shared

RESPONSE_RETRIES = 10
"""A node that is merely slow has this many first retries' time to answer."""


class AdmitOptions(NamedTuple):
    """How an attempt is asked for: the leader's order (0, 0: none) and rank, and what a gang's nodes need."""

    epoch: int = 0
    directive_id: int = 0
    rank: tuple[float, ...] = ()
    reserve_s: float = 0.0
    gang_nodes: tuple[str, ...] = ()


DEFAULT_OPTIONS = AdmitOptions()


class Attempts(Component):
    """Live attempts by node; `jobs` are the home's, read only here."""

    def __init__(self, shared: Shared, jobs: Mapping[int, Job], job_ids: JobIds) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._job_ids = job_ids
        self._by_node: dict[str, dict[AllocationId, None]] = {}
        self._overdue: dict[str, frozenset[AllocationId]] = {}
        self._options: dict[AllocationId, AdmitOptions] = {}
        self._admit_requests = self._retransmitter("asks", self._send_admit_requests, QUICK_RETRY_S)
        # Lost messages are repeated after two waits at most, before the nodes' reservations are half over.
        waits_s = min(QUICK_RETRY_S, self._config.reserve_s / 10), self._config.reserve_s / 5
        self._gang_admit_requests = self._retransmitter("gang_asks", self._send_admit_requests, *waits_s)
        self._stops = self._retransmitter("stops", self._send_stops, QUICK_RETRY_S)
        self._timers.handle(reconcile=self.on_reconcile_timer)

    def on_node(self, node: str) -> list[AllocationId]:
        """Return the live attempts bound to a node, oldest first."""
        return list(self._by_node.get(node, ()))

    def request_admission(
        self, fx: Effects, id_: AllocationId, node: str, options: AdmitOptions = DEFAULT_OPTIONS
    ) -> None:
        """Bind a durable attempt to a node and ask for it until the node answers."""
        self.track(fx, id_, node)
        spec = self._jobs[id_.job].spec
        end_s = fx.now + expected_run_s(spec, self._config)
        self._view.claim(("ask", id_), node, spec.request, end_s, tags_in_flight(id_.job, spec))
        self.send_admit_request(fx, id_, node, options)

    def send_admit_request(self, fx: Effects, id_: AllocationId, node: str, options: AdmitOptions) -> None:
        """Ask for a bound attempt with other options: a reserved one is to start now."""
        if options != DEFAULT_OPTIONS:
            self._options[id_] = options
        (self._gang_admit_requests if options.reserve_s or options.gang_nodes else self._admit_requests).send(node, id_)
        self._timers.set_if_unset(("unanswered", node), self._response_deadline_s(fx))

    def rebind(self, fx: Effects, id_: AllocationId, node: str) -> None:
        """Bind an attempt that may be at the node already (after a restart), and ask the node for it."""
        self.track(fx, id_, node)
        self._admit_requests.send(node, id_)
        self._timers.set_if_unset(("unanswered", node), self._response_deadline_s(fx))

    def track(self, fx: Effects, id_: AllocationId, node: str) -> None:
        """Bind an attempt to a node, without asking for it."""
        self._by_node.setdefault(node, {})[id_] = None
        self._timers.set_if_unset(("reconcile", node), fx.now + self._config.census_interval_s)

    @property
    def response_timeout_s(self) -> float:
        """How long a node that gossips has for an answer."""
        return max(self._config.lost_grace_s, RESPONSE_RETRIES * self._config.retry_s)

    def make_admit_request(self, job: Job, tasks: Tasks, boot_epoch: int, options: AdmitOptions) -> Admit:
        epoch, directive_id, rank, reserve_s, gang_nodes = options
        if job.spec.gang is not None and not reserve_s:
            gang_nodes = gang_nodes or _gang_nodes(job)
        return Admit(
            job.id, job.record.owner, _as_sent(job.spec), tasks, boot_epoch,
            epoch, directive_id, rank, reserve_s, gang_nodes, self._job_ids.timeline_of(job.id),
        )  # fmt: skip

    def _response_deadline_s(self, fx: Effects) -> float:
        return fx.now + self.response_timeout_s

    def overdue_requests(self, fx: Effects, node: str) -> list[AllocationId]:
        """Return the attempts for which a node was asked, in vain, before this was looked at the last time."""
        requested = [id_ for id_ in self.on_node(node) if self._phase(id_) is Phase.REQUESTED]
        before = self._overdue.pop(node, frozenset())
        if not requested:
            return []
        self._timers.set(("unanswered", node), self._response_deadline_s(fx))
        owed = frozenset(
            id_ for id_ in requested if self.owes_response(node, id_.index not in self._jobs[id_.job].resumed)
        )
        self._overdue[node] = owed
        return sorted(owed & before)

    def owes_response(self, node: str, never_responded: bool) -> bool:
        """Whether a node's silence counts against it. Hosts that are away have their grace period instead.

        What a host without an agent had taken runs on there. What it was asked for too late would wait for ever.
        """
        return self._view.alive(node) or (never_responded and self._view.membership(node) is Membership.DOWN)

    def on_response(self, node: str, id_: AllocationId) -> None:
        """The node answered for it: its report speaks for it from now on."""
        self._admit_requests.acknowledge(node, id_)
        self._gang_admit_requests.acknowledge(node, id_)
        self._view.release(("ask", id_))
        self._options.pop(id_, None)

    def ended(self, node: str, id_: AllocationId) -> None:
        self.on_response(node, id_)
        bound = self._by_node.get(node, {})
        bound.pop(id_, None)
        if not bound:
            self._by_node.pop(node, None)
            self._timers.cancel(("reconcile", node))

    def stop(self, node: str, id_: AllocationId) -> None:
        """Send the node a stop, until it answers that the attempt has ended or is not there."""
        self._stops.send(node, id_)

    def stopped(self, node: str, id_: AllocationId) -> None:
        """The node answered that it has ended or is not there."""
        self._stops.acknowledge(node, id_)

    # --- members and timers

    def on_up(self, fx: Effects, node: str) -> None:
        """A node is back: repeat what it did not answer, ask what it has."""
        self._admit_requests.resend_all(node)
        self._gang_admit_requests.resend_all(node)
        self._stops.resend_all(node)
        if node in self._by_node:
            self._timers.set(("reconcile", node), fx.now)

    def on_lost(self, node: str) -> None:
        """A node is given up: what it has to stop is sent again when it is back and reports its allocations."""
        self._stops.forget(node)

    def on_forgotten(self, node: str) -> None:
        self._admit_requests.forget(node)
        self._gang_admit_requests.forget(node)
        self._stops.forget(node)

    def on_reconcile_timer(self, fx: Effects, node: str) -> None:
        """Ask a node for what it admitted and should still hold."""
        if node not in self._by_node:
            return
        if self._view.alive(node):
            ids = [id_ for id_ in self._by_node[node] if self._phase(id_) is not Phase.REQUESTED]
            for start in range(0, len(ids), BATCH_MAX):
                fx.send(node, Reconcile(tuple(ids[start : start + BATCH_MAX])))
        self._timers.set(("reconcile", node), fx.now + self._config.census_interval_s)

    def flush(self, fx: Effects) -> None:
        self._admit_requests.flush(fx)
        self._gang_admit_requests.flush(fx)
        self._stops.flush(fx)

    # --- inside

    def _phase(self, id_: AllocationId) -> Phase:
        return phase_of(self._jobs[id_.job].tasks[id_.index])

    def _send_admit_requests(self, fx: Effects, node: str, ids: list[AllocationId]) -> None:
        """A job's spec travels once for all its tasks of the same order."""
        groups: dict[tuple[int, int, AdmitOptions], list[tuple[int, int]]] = {}
        for id_ in ids:
            boot_epoch = self._jobs[id_.job].tasks[id_.index].boot_epoch
            group = (id_.job, boot_epoch, self._options.get(id_, DEFAULT_OPTIONS))
            groups.setdefault(group, []).append((id_.index, id_.attempt))
        for (job_id, boot_epoch, options), tasks in groups.items():
            job = self._jobs[job_id]
            for start in range(0, len(tasks), BATCH_MAX):
                fx.send(
                    node, self.make_admit_request(job, tuple(tasks[start : start + BATCH_MAX]), boot_epoch, options)
                )

    def _send_stops(self, fx: Effects, node: str, ids: list[AllocationId]) -> None:
        for id_ in ids:
            job = self._jobs.get(id_.job)
            leaving = job.task(id_.index).leaving if job is not None and job.is_current(id_, node) else ""
            fx.send(node, Stop(id_, leaving or "cancelled"))


def _as_sent(spec: JobSpec) -> JobSpec:
    return spec if spec.script is None else replace(spec, script=as_sent(spec.script))


def _gang_nodes(job: Job) -> tuple[str, ...]:
    """Where the members of a gang are bound, in the order of their ranks; () when some are not."""
    gang = job.spec.gang
    assert gang is not None
    nodes = tuple(job.task(first).node for first in range(0, gang.size, gang.tasks_per_node))
    return nodes if all(nodes) else ()

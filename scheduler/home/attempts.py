"""Track the live attempts that this home has placed on nodes.

This module records which attempt is bound to which node, claims the attempts' resources in the local cluster view, and
retransmits admission and stop requests until the nodes respond. Other components decide when to create an attempt and
how to handle its exit.
"""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.home.checkpoints import checkpoints_of
from scheduler.home.home_only_fields import with_short_array, without_home_only_fields
from scheduler.home.job_ids import JobIds
from scheduler.home.job_records import UNATTEMPTED
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.home.write_leases import WriteLeases
from scheduler.model.allocated import GPU, has_all_gpus
from scheduler.model.config import QUICK_RETRY_S, expected_run_s
from scheduler.model.evictions import evicted_peak_bytes
from scheduler.model.job import JobSpec
from scheduler.model.messages import BATCH_MAX, Admit, Reconcile, Stop, Tasks
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.shape import Layout
from scheduler.model.spec.script import as_sent
from scheduler.model.spec.site import SiteMemory
from scheduler.model.task import AllocationId, count_restarts
from scheduler.placement.affinity import tags_in_flight
from scheduler.placement.fit import has_headroom
from scheduler.placement.node import Membership
from scheduler.placement.site_room import LOAD_MAX, load_with
from scheduler.settings.inherited import with_terms
from scheduler.settings.shared import Component, Shared

RESPONSE_RETRIES = 10
"""The number of initial retry intervals that a slow node has to respond."""


class AdmitOptions(NamedTuple):
    """The parameters of an admission request: the leader's directive, the job's rank and the gang options.

    `epoch` and `directive_id` are 0 if the home placed the task itself.
    """

    epoch: int = 0
    directive_id: int = 0
    rank: tuple[float, ...] = ()
    reserve_s: float = 0.0
    gang_nodes: tuple[str, ...] = ()
    expects_headroom: bool = False


DEFAULT_OPTIONS = AdmitOptions()
_GangSizes = tuple[tuple[int, ...], tuple[int, ...]]


class Attempts(Component):
    """The home's live attempts, indexed by node. This class only reads `jobs`."""

    def __init__(self, shared: Shared, jobs: Mapping[int, Job], job_ids: JobIds, write_leases: WriteLeases) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._job_ids = job_ids
        self._write_leases = write_leases
        self._by_node: dict[str, dict[AllocationId, None]] = {}
        self._overdue: dict[str, frozenset[AllocationId]] = {}
        self._options: dict[AllocationId, AdmitOptions] = {}
        self._gang_sizes_inputs: tuple[object, ...] = ()
        self._cached_gang_sizes: _GangSizes = (), ()
        self._admit_requests = self._retransmitter(
            "admit_requests", self._send_admit_requests, QUICK_RETRY_S, follows_load=True
        )
        # A lost message is resent after at most two timeouts, before half of the nodes' reservation time has passed.
        waits_s = min(QUICK_RETRY_S, self._config.reserve_s / 10), self._config.reserve_s / 5
        self._gang_admit_requests = self._retransmitter("gang_admit_requests", self._send_admit_requests, *waits_s)
        self._stops = self._retransmitter("stops", self._send_stops, QUICK_RETRY_S)
        self._timers.handle(reconcile=self.on_reconcile_timer)

    def on_node(self, node: str) -> list[AllocationId]:
        """Return the live attempts that are assigned to a node, oldest first."""
        return list(self._by_node.get(node, ()))

    def direct_options(self, names: Iterable[str], amount: Resources, site: SiteMemory | None = None) -> AdmitOptions:
        """Return the options with which the home itself places `amount` on each of the named nodes."""
        nodes = list(map(self._view.get, names))
        is_covered = all(node is not None and has_headroom(amount, node.headroom) for node in nodes)
        if is_covered and site is not None:
            is_covered = all(node is not None and load_with(node, site.expected_bytes) <= LOAD_MAX for node in nodes)
        return AdmitOptions(expects_headroom=is_covered)

    def request_admission(
        self, fx: Effects, id_: AllocationId, node: str, options: AdmitOptions = DEFAULT_OPTIONS
    ) -> None:
        """Assign an attempt to a node, and resend the admission request until the node responds.

        Until then, the attempt's resources count as taken in the local cluster view.
        """
        self.track(fx, id_, node)
        spec = with_terms(self._jobs[id_.job].planning_spec, self._jobs[id_.job].task(id_.index).terms)
        end_s = fx.now + expected_run_s(spec, self._config)
        amount = self._view.occupied_by(node, self._jobs[id_.job].request_of(id_.index))
        self._view.claim(("ask", id_), node, amount, end_s, tags_in_flight(id_.job, spec))
        peak_bytes = evicted_peak_bytes(spec, self._jobs[id_.job].task(id_.index))
        if spec.site is not None:
            peak_bytes = max(peak_bytes, spec.site.expected_bytes)
        self._view.add_surplus(("ask", id_), peak_bytes - amount.memory_bytes)
        self.send_admit_request(fx, id_, node, options)

    def send_admit_request(self, fx: Effects, id_: AllocationId, node: str, options: AdmitOptions) -> None:
        """Send an attempt's admission request with the given options, for example to start a reserved gang member."""
        if options != DEFAULT_OPTIONS:
            self._options[id_] = options
        if options.reserve_s or options.gang_nodes:
            self._gang_admit_requests.send(node, id_)
        else:
            self._admit_requests.send(node, id_)
        self._timers.set_if_unset(("response_timeout", node), self._response_deadline_s(fx))

    def rebind(self, fx: Effects, id_: AllocationId, node: str) -> None:
        """Track an attempt on its node again after a restart, and resend the admission request.

        The node may already have the attempt.
        """
        self.track(fx, id_, node)
        self._admit_requests.send(node, id_)
        self._timers.set_if_unset(("response_timeout", node), self._response_deadline_s(fx))
        if self._phase(id_) is Phase.RUNNING:  # A refusal does not end such an attempt, so its loss needs a query.
            self._timers.set(("reconcile", node), fx.now + self._config.retry_s)

    def track(self, fx: Effects, id_: AllocationId, node: str) -> None:
        """Record that an attempt is assigned to a node, without sending an admission request."""
        self._by_node.setdefault(node, {})[id_] = None
        self._timers.set_if_unset(("reconcile", node), fx.now + self._config.census_interval_s)

    @property
    def response_timeout_s(self) -> float:
        """The time that a live node has to respond to a request."""
        return max(self._config.lost_grace_s, RESPONSE_RETRIES * self._config.retry_s)

    def make_admit_request(self, job: Job, node: str, tasks: Tasks, boot_epoch: int, options: AdmitOptions) -> Admit:
        epoch, directive_id, rank, reserve_s, gang_nodes, expects_headroom = options
        layout: Layout = ()
        member = tasks[0][0] if tasks else 0
        if job.spec.gang is not None and not reserve_s:
            gang_nodes = gang_nodes or _gang_nodes(job, member)
            layout = job.layout(member) if job.spec.gang.is_flexible else ()
        restarts = []
        for index, attempt in tasks:
            if attempt > 1:
                confirmed = [old.attempt for old in job.task(index).previous if not old.unconfirmed]
                restarts.append((index, count_restarts(confirmed)))
        spec = job.starting_spec
        if tasks:
            first_index, first_attempt = tasks[0]
            spec = with_terms(job.spec, job.task(first_index).terms)
            spec = with_short_array(
                job.spec_for_node(first_index, spec), (job.spec.element_of(index) for index, _ in tasks)
            )
            if job.record.own_time_limits:
                spec = replace(spec, time_limit_s=job.time_limit_of(first_index, first_attempt))
        gang_cores, gang_gpus = self._gang_sizes(job, member, gang_nodes)
        return Admit(
            job=job.id,
            owner=job.record.owner,
            spec=_as_sent(spec),
            tasks=tasks,
            boot_epoch=boot_epoch,
            epoch=epoch,
            directive_id=directive_id,
            rank=rank,
            reserve_s=reserve_s,
            gang_nodes=gang_nodes,
            timeline=self._job_ids.timeline_of(job.id),
            restarts=tuple(restarts),
            checkpoints=checkpoints_of(job, [index for index, _ in tasks]),
            awaits_gang=self.uses_barrier(job, member),
            memory_peaks=self._memory_peaks(job, tasks),
            expects_headroom=expects_headroom,
            gang_cores=gang_cores,
            gang_tasks=tuple(share.tasks for share in layout),
            gang_gpus=gang_gpus,
            grant=job.task(member).grant if tasks and spec.queueing.exclusive else None,
            lease_epoch=self._write_leases.epoch_for_admission(node) if spec.has_write_lease else 0,
        )

    def _gang_sizes(self, job: Job, member: int, nodes: tuple[str, ...]) -> _GangSizes:
        """Return `Allocation.gang_cores` and `Allocation.gang_gpus` for a gang's attempt on these nodes."""
        if not nodes:
            return (), ()
        # Every node's request has the same lists. Counting them for each one would take quadratic time.
        first = job.spec.element_of(member)
        inputs = (job.id, first, job.task(first).attempt, job.spec, nodes)
        if inputs != self._gang_sizes_inputs:
            self._cached_gang_sizes = self._count_gang_sizes(job, member, nodes)
            self._gang_sizes_inputs = inputs
        return self._cached_gang_sizes

    def _count_gang_sizes(self, job: Job, member: int, nodes: tuple[str, ...]) -> _GangSizes:
        spec = job.spec
        amounts = dict.fromkeys(nodes, NOTHING)
        for index in job.members(member):
            record = job.task(index)
            if record.node not in amounts or (spec.queueing.exclusive and spec.script and record.grant is None):
                return (), ()  # Each node assumes its own size.
            amounts[record.node] += record.grant or job.request_of(index)
        cores = tuple(max(1, amount.cpu_milli // 1000) for amount in amounts.values())
        gpus = tuple(amount.get(GPU) for amount in amounts.values())
        has_own_gpus = has_all_gpus(spec) or (spec.gang is not None and spec.gang.is_flexible)
        return cores if spec.script and len(set(cores)) > 1 else (), gpus if has_own_gpus and any(gpus) else ()

    def _memory_peaks(self, job: Job, tasks: Tasks) -> tuple[tuple[int, int], ...]:
        peaks = ((index, evicted_peak_bytes(job.spec, job.task(index))) for index, _ in tasks)
        return tuple((index, size_bytes) for index, size_bytes in peaks if size_bytes)

    def uses_barrier(self, job: Job, index: int) -> bool:
        """Return whether a gang's commands wait until all its nodes are ready (see `gang_barrier.py`)."""
        return job.spec.gang is not None and max(job.spec.gang.nodes, len(job.layout(index))) > 1

    def _response_deadline_s(self, fx: Effects) -> float:
        return fx.now + self.response_timeout_s

    def overdue_requests(self, fx: Effects, node: str) -> list[AllocationId]:
        """Return the attempts whose admission request the node has not responded to since before the previous call.

        The timer for the next call is set if any request to the node is still outstanding.
        """
        requested = [id_ for id_ in self.on_node(node) if self._phase(id_) is Phase.REQUESTED]
        owed_before = self._overdue.pop(node, frozenset())
        if not requested:
            return []
        self._timers.set(("response_timeout", node), self._response_deadline_s(fx))
        owed = frozenset(
            id_
            for id_ in requested
            if self.owes_response(node, never_responded=id_.index not in self._jobs[id_.job].resumed)
        )
        self._overdue[node] = owed
        return sorted(owed & owed_before)

    def owes_response(self, node: str, never_responded: bool) -> bool:
        """Return whether a node's failure to respond to an admission request counts as a timeout.

        It does for a live node. It does not for an unreachable host, which gets a grace period instead. If only the
        agent is down, it does only if `never_responded` is true, meaning that the attempt is known not to have been
        admitted. Admitted attempts keep running without the agent.
        """
        return self._view.alive(node) or (never_responded and self._view.membership(node) is Membership.DOWN)

    def on_response(self, node: str, id_: AllocationId) -> None:
        """Stop resending an attempt's admission request, because the node has responded.

        The attempt's resources no longer count separately in the cluster view, because the node's report now covers
        them.
        """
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
        """Send a stop request until the node reports that the attempt has exited or does not exist."""
        self._stops.send(node, id_)

    def stopped(self, node: str, id_: AllocationId) -> None:
        """Stop retransmitting a stop request, because the attempt has exited or does not exist."""
        self._stops.acknowledge(node, id_)

    def are_stopping(self) -> bool:
        """Return whether a reachable node has yet to report the exit of an attempt that it must stop."""
        return self._stops.awaits_reachable_peer()

    # --- Membership and timers

    def on_up(self, fx: Effects, node: str) -> None:
        """Resend the outstanding requests to a node that has returned, and reconcile its allocations."""
        self._admit_requests.resend_all(node)
        self._gang_admit_requests.resend_all(node)
        self._stops.resend_all(node)
        if node in self._by_node:
            self._timers.set(("reconcile", node), fx.now)

    def on_lost(self, node: str) -> None:
        """Drop the stop requests for a failed node. They are sent again if it returns and reports the allocations."""
        self._stops.forget(node)

    def on_forgotten(self, node: str) -> None:
        self._admit_requests.forget(node)
        self._gang_admit_requests.forget(node)
        self._stops.forget(node)

    def on_reconcile_timer(self, fx: Effects, node: str) -> None:
        """Request that a node confirms the attempts that it has admitted."""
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

    # --- Helpers

    def _phase(self, id_: AllocationId) -> Phase:
        return phase_of(self._jobs[id_.job].tasks[id_.index])

    def _send_admit_requests(self, fx: Effects, node: str, ids: list[AllocationId]) -> None:
        """Send admission requests, grouped so that a job's spec is sent once for all tasks with the same options."""
        groups: dict[tuple[int, int, AdmitOptions, float | None, object], list[tuple[int, int]]] = {}
        for id_ in ids:
            boot_epoch = self._jobs[id_.job].tasks[id_.index].boot_epoch
            limit_s = self._jobs[id_.job].record.time_limit_of(id_.index, id_.attempt)
            job = self._jobs[id_.job]
            element = job.spec.element_of(id_.index) if job.spec.differs_by_element else 0
            variant = element, job.tasks[id_.index].terms
            group = (id_.job, boot_epoch, self._options.get(id_, DEFAULT_OPTIONS), limit_s, variant)
            groups.setdefault(group, []).append((id_.index, id_.attempt))
        for (job_id, boot_epoch, options, _, _), tasks in groups.items():
            job = self._jobs[job_id]
            for start in range(0, len(tasks), BATCH_MAX):
                batch = tuple(tasks[start : start + BATCH_MAX])
                fx.send(node, self.make_admit_request(job, node, batch, boot_epoch, options))

    def _send_stops(self, fx: Effects, node: str, ids: list[AllocationId]) -> None:
        for id_ in ids:
            job = self._jobs.get(id_.job)
            if job is not None and job.is_current(id_, node):
                record = job.task(id_.index)
            else:
                record = UNATTEMPTED
            fx.send(node, Stop(id_, reason=record.leaving or "cancelled", is_preempted=record.preempted_unix_s > 0))


def _as_sent(spec: JobSpec) -> JobSpec:
    spec = without_home_only_fields(spec)
    if spec.script is None:
        return spec
    return replace(spec, script=as_sent(spec.script))


def _gang_nodes(job: Job, index: int) -> tuple[str, ...]:
    """Return the nodes of a gang in rank order, or () if some members have no node yet."""
    if job.gangs is not None:
        return tuple(share.node for share in job.layout(index))
    gang = job.spec.gang
    assert gang is not None
    nodes = tuple(job.task(first).node for first in range(0, gang.size, gang.tasks_per_node))
    return nodes if all(nodes) else ()

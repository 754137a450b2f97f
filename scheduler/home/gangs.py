"""Start and stop the members of a gang together.

A gang is placed by two-phase commit. The home is the coordinator and the only participant with durable state. It
records an attempt for each member, and then requests a short capacity reservation from every node. When all nodes have
agreed, it requests the start of all members. The reservations expire, so two gangs that each hold half of their nodes
cannot deadlock.

A node that refuses is replaced with another node from the local view, at most twice. After that, or when the
reservations are about to expire, the placement is aborted and the gang returns to the leader's queue. After a timeout,
the next reservations last longer. An attempt with a recorded layout (see `gang_phases.py`) replaces no nodes.

If a member fails, the other members are stopped. If a member is lost, or fails in a job that has retries left, the
whole gang is requeued, provided that no member has finished yet. It restarts only after the members on reachable nodes
have exited, because they may still write to the job's files during their grace period.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice, repeat
from operator import attrgetter

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.attempts import AdmitOptions
from scheduler.home.job_constraints import next_task_constraints
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, Transition, phase_of
from scheduler.home.missing_attempts import MissingAttempts
from scheduler.home.task_actions import HomeComponent, TaskActions
from scheduler.model.allocated import task_request
from scheduler.model.config import GANG_RESERVE_FACTOR_MAX
from scheduler.model.job import OnLost
from scheduler.model.layout import Slots
from scheduler.model.messages import DirectiveDeclined, PlaceGang
from scheduler.model.ranges import Ranges
from scheduler.model.shape import Layout, natural_sort_key
from scheduler.model.spec.gang import Gang
from scheduler.model.task import AllocationId, Result
from scheduler.placement.fit import fits
from scheduler.placement.flexible import Shares
from scheduler.placement.image_locality import image_prefixes
from scheduler.placement.topology import choose_nodes, rule_in, topology_constraints

REPLACEMENTS_MAX = 2
DIRECT_GANGS_MAX = 32
"""The number of an array's gangs that the home places in one event. The queue leader places the rest."""
NO_RESULTS: Mapping[int, Result | None] = {}
AGREEMENT_SHARE = 0.5
"""All nodes must agree within this fraction of the reservation time.

The rest allows for resending lost start requests.
"""
GangKey = tuple[int, int]
"""The ID of a job, and the index of rank 0 of one of its gangs."""


@dataclass(slots=True)
class _GangPlacement:
    """The state of a gang's two-phase commit."""

    leader: str
    options: AdmitOptions
    nodes: list[str]
    """The gang's nodes in rank order."""
    missing: dict[int, None]
    """The members that are not yet reserved or, in the second phase, not yet admitted."""
    refused_by: dict[str, None] = field(default_factory=dict)
    replacements: int = 0
    starting: bool = False


class Gangs(HomeComponent):
    def __init__(self, actions: TaskActions) -> None:
        super().__init__(actions)
        self._missing_attempts = MissingAttempts(actions)
        self._placements: dict[GangKey, _GangPlacement] = {}
        self._timeouts: dict[int, int] = {}
        self._exiting: dict[GangKey, tuple[dict[AllocationId, str], float]] = {}
        """For each requeued gang, the members that are still stopping, and the earliest time of its restart."""
        self._timers.handle(gang_timeout=self.on_gang_timeout)

    # --- Placement

    def place_now(self, fx: Effects, job: Job) -> None:
        """Place a job's gangs without involving the queue leader, while the local cluster view has capacity."""
        for _ in range(min(job.placeable, DIRECT_GANGS_MAX)):
            shares = self._choose_shares(job)
            if not shares:
                return
            options = self._attempts.direct_options(
                shares, _gang(job).shape(job.spec.request).amount(max(shares.values()))
            )
            placed_by = f"by its home node{self._view.describe_headroom(shares)}"
            self._begin(fx, job, shares, placed_by=placed_by, leader="", options=options)

    def place_as_directed(self, fx: Effects, job: Job, leader: str, directive: PlaceGang) -> None:
        gang = _gang(job)
        shares = dict(zip(directive.nodes, directive.shares or repeat(Slots(gang.tasks_per_node)), strict=False))
        if not self._is_suitable(job, directive.nodes):  # The leader's view of these nodes can be outdated.
            shares = {} if gang.nodes_max else self._choose_shares(job)  # Only the leader can apply quotas to a range.
        for node in shares:
            self._missing_attempts.delay_successors(fx, job, node)
        shape = gang.shape(job.starting_spec.request)  # It may have been updated.
        if not job.placeable or not shape.accepts(list(shares.values())):
            fx.send(leader, DirectiveDeclined(directive.epoch, directive.directive_id, 1))
            return
        options = AdmitOptions(directive.epoch, directive.directive_id, directive.rank)
        self._begin(fx, job, shares, f"by queue leader {leader}{directive.reason}", leader, options)

    def _begin(self, fx: Effects, job: Job, shares: Shares, placed_by: str, leader: str, options: AdmitOptions) -> None:
        gang = _gang(job)
        reserve_s = self._config.reserve_s * min(2 ** self._timeouts.get(job.id, 0), GANG_RESERVE_FACTOR_MAX)
        reserve_s *= gang.reservation_factor
        options = options._replace(reserve_s=reserve_s)
        nodes = _in_natural_order(gang, list(shares))
        layout = gang.shape(job.starting_spec.request).layout({node: shares[node] for node in nodes})
        members = _take_members(job, layout)
        for index, node in members.items():
            self._task_actions.request_task(fx, job, index, node, f"placed on {node} {placed_by}", options)
        first = min(members)
        key = _key(job, first)
        self._exiting.pop(key, None)
        self._placements[key] = _GangPlacement(leader, options, nodes, dict.fromkeys(members))
        self._timers.set(("gang_timeout", key), fx.now + AGREEMENT_SHARE * reserve_s)
        barrier = job.barrier_of(first)
        barrier.is_open = False if self._attempts.uses_barrier(job, first) else None
        barrier.ready_members = 0

    # --- Responses from nodes

    def reserved(self, fx: Effects, job: Job, id_: AllocationId, node: str) -> None:
        """Record that a node has reserved capacity for one task of a gang.

        The gang starts once capacity is reserved for all of its tasks.
        """
        state = self._placements.get(_key(job, id_.index))
        if state is None or state.starting:
            # A late response to the reservation request must not acknowledge the start request.
            return
        self._attempts.on_response(node, id_)
        state.missing.pop(id_.index, None)
        if not state.missing:
            self._start(fx, job, id_.index, state)

    def admitted(self, job: Job, index: int) -> None:
        """Record that a node has accepted the request to start one task of a gang.

        The gang's placement is complete once all of its tasks are accepted.
        """
        state = self._placements.get(_key(job, index))
        if state is not None and state.starting:
            state.missing.pop(index, None)
            if not state.missing:
                self._forget(_key(job, index))
                self._timeouts.pop(job.id, None)

    def refused(self, fx: Effects, job: Job, indices: Sequence[int], reason: str, *, may_have_run: bool) -> None:
        """Handle a node's refusal of some tasks of a gang, by substituting another node or aborting the placement.

        If the gang is already starting, the refusal is handled as the loss of a task. `may_have_run` means that the
        node no longer has the record of these attempts.
        """
        state = self._placements.get(_key(job, indices[0]))
        gang = _gang(job)
        if state is None or state.starting:
            # Other members may already have started, or even finished.
            never_started = [index for index in indices if not (may_have_run and index in job.resumed)]
            self.lost(fx, job, indices[0], reason, may_restart(job, indices[0], never_started))
            return
        if job.gangs is not None:
            self._abort_placement(fx, job, indices[0], reason)
            return
        positions = sorted({index // gang.tasks_per_node for index in indices})
        substitutes: list[str] = []
        state.refused_by.update(dict.fromkeys(state.nodes[position] for position in positions))
        # The job may have been held since. A heterogeneous gang needs a new assignment of all its nodes.
        if state.replacements < REPLACEMENTS_MAX and not job.pending_reasons and not gang.components:
            substitutes = self._choose(job, len(positions), (*state.nodes, *state.refused_by))
        remaining_nodes = [node for position, node in enumerate(state.nodes) if position not in positions]
        if len(substitutes) < len(positions) or not self._is_suitable(job, remaining_nodes + substitutes):
            self._abort_placement(fx, job, indices[0], reason)
            return
        state.replacements += 1
        for position, node in zip(positions, substitutes, strict=True):
            self._replace(fx, job, state, position, node, reason)

    def _replace(self, fx: Effects, job: Job, state: _GangPlacement, position: int, node: str, reason: str) -> None:
        tasks_per_node = _gang(job).tasks_per_node
        for index in range(position * tasks_per_node, (position + 1) * tasks_per_node):
            self._stop(job, index)
            self._task_actions.advance(fx, job, index, Transition.REFUSE, reason=reason)
            job.retry_now(index)
        state.nodes[position] = node
        for _ in range(tasks_per_node):
            id_ = self._task_actions.request_attempt(
                fx, job, node, f"placed on {node} by its home node; {reason}", state.options
            )
            state.missing[id_.index] = None

    def _start(self, fx: Effects, job: Job, member: int, state: _GangPlacement) -> None:
        state.starting = True
        self._timers.cancel(("gang_timeout", _key(job, member)))
        options = state.options._replace(reserve_s=0.0, gang_nodes=tuple(state.nodes), expects_headroom=False)
        for index in job.live_members(member):
            state.missing[index] = None
            record = job.tasks[index]
            self._attempts.send_admit_request(fx, AllocationId(job.id, index, record.attempt), record.node, options)

    def on_gang_timeout(self, fx: Effects, key: GangKey) -> None:
        """Return a gang to the queue because some of its nodes have not reserved capacity in time."""
        job_id, first = key
        state = self._placements.get(key)
        job = self._jobs.get(job_id)
        if state is not None and job is not None and not state.starting:
            self._timeouts[job.id] = min(self._timeouts.get(job.id, 0) + 1, GANG_RESERVE_FACTOR_MAX)
            silent = sorted({job.tasks[index].node for index in state.missing})
            self._abort_placement(fx, job, first, f"timed out waiting for {', '.join(silent[:3])}")

    def _abort_placement(self, fx: Effects, job: Job, member: int, reason: str) -> None:
        """Release all reservations and return the gang to the leader's queue."""
        job.refusals += 1
        self._requeue_all(fx, job, member, reason, self._task_actions.retry_pause_s(job))

    # --- Exits

    def ended(self, fx: Effects, job: Job, index: int, result: Result, may_retry: bool) -> None:
        """Handle the exit or setup failure of one task of a gang.

        While no task has finished, a setup failure requeues the whole gang if `may_retry` is true, and a failed command
        does so if the job has retries left. Any other failure cancels the remaining tasks. If the task ran the gang's
        batch script and succeeded, the remaining tasks are released.
        """
        is_setup_failure = result.error is not None and result.exit_code is None
        if not is_setup_failure:
            may_retry = job.tasks[index].retried < job.spec.retries
        if result.success:
            self._task_actions.advance(fx, job, index, Transition.SUCCEED, result=result)
            if job.spec.has_leader:
                self._release_others(fx, job, index)
        elif may_retry and not job.has_finished_member(index):
            if not is_setup_failure:
                for member in job.live_members(index):
                    job.put(member, msgspec.structs.replace(job.tasks[member], retried=job.tasks[member].retried + 1))
            tries = job.tasks[index].tries
            pause_s = job.spec.life.restart_delay_s(tries, self._config.restart_s, self._config.restart_max_s)
            self._requeue_all(fx, job, index, result.describe(), pause_s, {index: result})
        else:
            self._task_actions.advance(fx, job, index, Transition.FAIL, reason=result.describe(), result=result)
            self._cancel_others(fx, job, index, f"rank {job.spec.rank_of(index)} failed: {result.describe()}")

    def lost(
        self, fx: Effects, job: Job, index: int, reason: str, may_retry: bool, result: Result | None = None
    ) -> None:
        """Handle the loss or eviction of one task of a gang.

        The whole gang is requeued if `may_retry` is true and no task has finished. Otherwise the task is marked as lost
        and the others are cancelled.
        """
        if index not in job.live:
            return  # Already stopped when another member on its node was lost.
        if may_retry and not job.has_finished_member(index):
            self._requeue_all(
                fx, job, index, reason, pause_s=0.0, results={index: result}, may_have_run=index in job.resumed
            )
        else:
            self._task_actions.advance(fx, job, index, Transition.LOSE, reason=reason, result=result)
            self._cancel_others(fx, job, index, f"rank {job.spec.rank_of(index)} was lost: {reason}")

    def member_exited(self, fx: Effects, job: Job, id_: AllocationId) -> None:
        """Queue a requeued gang once the last member of its previous attempt has exited."""
        exiting, restart_s = self._exiting.get(_key(job, id_.index), ({}, 0.0))
        if id_ in exiting:
            del exiting[id_]
            if not exiting:
                for index in filter(job.is_delayed, job.members(id_.index)):
                    self._timers.set(("retry", (job.id, index)), max(fx.now, restart_s))

    def may_still_write(self, fx: Effects, job: Job, index: int) -> bool:
        """Return whether a member of a requeued gang's previous attempt can still write."""
        exiting, _ = self._exiting.get(_key(job, index), ({}, 0.0))
        return self._task_actions.may_still_write(fx, job, exiting)

    def on_cancelled(self, job: Job, chosen: Ranges) -> None:
        """Drop the state of the gangs at the array positions `chosen`, or of all gangs if that is empty."""
        if job.spec.gang is not None:
            for job_id, first in [*self._placements, *self._exiting]:
                if job_id == job.id and job.is_among(first, chosen):
                    self._forget((job_id, first))

    def repair(self, fx: Effects, job: Job, reason: str) -> None:
        """Handle each gang that has lost the records of some members as if a running member had been lost."""
        for index in {job.spec.element_of(index): index for index in reversed(job.live)}.values():
            members = job.members(index)
            is_complete = all(job.task(member).node for member in members)
            if job.gangs is not None:
                attempts = {job.task(member).attempt for member in (*members, *job.live_members(index))}
                is_complete = is_complete and len(attempts) == 1
            if not is_complete and (job.gangs is not None or not job.has_finished_task):
                self.lost(fx, job, index, reason, may_restart(job, index, never_started=()))

    def _forget(self, key: GangKey) -> None:
        self._exiting.pop(key, None)
        if self._placements.pop(key, None) is not None:
            self._timers.cancel(("gang_timeout", key))

    def _requeue_all(
        self,
        fx: Effects,
        job: Job,
        any_member: int,
        reason: str,
        pause_s: float,
        results: Mapping[int, Result | None] = NO_RESULTS,
        *,
        may_have_run: bool = False,
    ) -> None:
        """Stop all live members and requeue them together.

        `results` has the results of the members that have exited.
        """
        key = _key(job, any_member)
        live = job.live_members(any_member)
        state = self._placements.get(key)
        if state is not None and state.options.epoch and state.leader:
            fx.send(state.leader, DirectiveDeclined(state.options.epoch, state.options.directive_id, 1))
        self._forget(key)
        # After a restart of the home, a member that has not reported yet is only known to be requested.
        has_run = may_have_run or any(result is not None and result.started_unix_s for result in results.values())
        has_run = has_run or any(phase_of(job.tasks[member]) is Phase.RUNNING for member in live)
        is_writer = job.spec.has_write_lease and (state is None or state.starting)
        exiting = {}
        for index in live:
            record = job.tasks[index]
            id_ = AllocationId(job.id, index, record.attempt)
            step = Transition.REFUSE if phase_of(record) is Phase.REQUESTED else Transition.RETRY
            self._task_actions.advance(fx, job, index, step, reason=reason, result=results.get(index), is_lost=has_run)
            if job.is_missing(id_, record.node):
                continue  # The gang's only member may continue if its host returns.
            self._attempts.stop(record.node, id_)
            is_stopping = has_run and index not in results and self._view.alive(record.node)
            has_no_exit = results.get(index) is None
            if is_stopping or (is_writer and has_no_exit and self._write_leases.may_write(fx, record.node)):
                exiting[id_] = record.node
        if exiting:
            self._exiting[key] = exiting, fx.now + pause_s
            pause_s = max(pause_s, job.spec.stop_grace_s + self._attempts.response_timeout_s)  # if a node fails too
        queued = live if job.gangs is None else [job.spec.element_of(any_member)]
        for index in queued:
            self._task_actions.retry_later(fx, job, index, pause_s)

    def _release_others(self, fx: Effects, job: Job, ended: int) -> None:
        """Stop the remaining members of a gang and mark them as succeeded, after its script has succeeded.

        The script ran in rank `ended`. The other members only reserved capacity for it.
        """
        self._forget(_key(job, ended))
        for index in job.live_members(ended):
            self._stop(job, index)
            self._task_actions.advance(
                fx, job, index, Transition.SUCCEED, reason=f"rank {job.spec.rank_of(ended)} has finished"
            )

    def _cancel_others(self, fx: Effects, job: Job, ended: int, reason: str) -> None:
        self._forget(_key(job, ended))
        for index in job.live_members(ended):
            self._stop(job, index)
            self._task_actions.advance(fx, job, index, Transition.CANCEL, reason=reason)
        if job.gangs is not None:
            return  # The waiting tasks belong to other gangs.
        for index in job.clear_waiting():
            self._timers.cancel(("retry", (job.id, index)))
            self._task_actions.advance(fx, job, index, Transition.CANCEL, reason=reason)

    # --- Helpers

    def _stop(self, job: Job, index: int) -> None:
        record = job.tasks[index]
        self._attempts.stop(record.node, AllocationId(job.id, index, record.attempt))

    def _choose_shares(self, job: Job) -> Shares:
        gang = _gang(job)
        names = self._choose(job, gang.nodes, exclude=())
        if not names or not gang.is_flexible:
            return dict.fromkeys(names, Slots(gang.tasks_per_node))
        nodes = filter(None, map(self._view.get, names))
        return gang.shape(job.starting_spec.request).shares_on({node.name: node.free for node in nodes})

    def _choose(self, job: Job, count: int, exclude: Iterable[str]) -> list[str]:
        """Choose `count` nodes from the local view, or none. A flexible gang can get more."""
        amount = job.starting_spec.node_request
        of_spec = self._job_policy.constraints(job.starting_spec, self._wall.now)
        constraints = next_task_constraints(job, of_spec, self._view)
        images = image_prefixes(job.spec.image_digest)
        return list(self._view.place(amount, constraints, 1, job.id, images, gang_nodes=count, avoid=set(exclude)))

    def _is_suitable(self, job: Job, names: Sequence[str]) -> bool:
        """Return whether nodes in rank order satisfy a gang's topology rule and have capacity for its components."""
        if not (_gang(job).within or _gang(job).including or _gang(job).components):
            return True
        nodes = [node for node in map(self._view.get, names) if node is not None]
        if _gang(job).components:
            fitting = (fits(task_request(job.spec, rank), node.free) for rank, node in enumerate(nodes))
            return len(nodes) == len(names) and all(fitting)
        return bool(choose_nodes(nodes, len(names), rule_in(topology_constraints(job.spec.gang))))


def may_restart(job: Job, member: int, never_started: Sequence[int]) -> bool:
    """Return whether a gang may start again after some of its members failed to start.

    Unless the barrier is closed, the other members may have started already. A job that must run at most once then
    restarts only if no member that runs a command is among those others.
    """
    if job.spec.on_lost is not OnLost.FAIL or job.barrier_of(member).is_open is False:
        return True
    members = job.members(member)
    with_command = members[:1] if job.spec.has_leader else members
    return all(index in never_started for index in with_command)


def _in_natural_order(gang: Gang, nodes: Sequence[str]) -> list[str]:
    """Sort the nodes of each component, so that the ranks follow the order of the node names."""
    remaining = iter(nodes)
    counts = [component.nodes for component in gang.components] or [len(nodes)]
    ordered = []
    for count in counts:
        ordered += sorted(islice(remaining, count), key=natural_sort_key)
    return ordered


def _take_members(job: Job, layout: Layout) -> dict[int, str]:
    """Remove the next gang from a job's waiting tasks, and return the node of each member."""
    shares = [share for share in layout for _ in range(share.containers)]
    if job.gangs is None:
        return {job.next_index(): share.node for share in shares}
    members = job.spec.member_indices(job.next_index(), len(shares))
    # A member may have been dormant during some attempts, so all continue from the highest counters.
    records = [job.task(index) for index in members]
    counters = {name: max(map(attrgetter(name), records)) for name in ("attempt", "tries", "retried", "preempted")}
    for index, record, share in zip(members, records, shares, strict=True):
        job.put(index, msgspec.structs.replace(record, layout=layout if index == members[0] else (share,), **counters))
    return {index: share.node for index, share in zip(members, shares, strict=True)}


def _key(job: Job, member: int) -> GangKey:
    return job.id, job.spec.element_of(member)


def _gang(job: Job) -> Gang:
    gang = job.starting_spec.gang
    assert gang is not None
    return gang

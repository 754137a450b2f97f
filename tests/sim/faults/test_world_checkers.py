"""Break each guarantee on purpose and assert that a checker detects it. A checker that never fires proves nothing."""

from dataclasses import replace
from typing import Any

import msgspec
import pytest

from scheduler.core import retransmit
from scheduler.core.records import ALLOCATIONS, JOBS, TASKS, AllocationRecord
from scheduler.executor import admission, executor, freezing
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.orphans import Orphans
from scheduler.home import attempts, intake, jobs, queue_client, task_actions
from scheduler.home.job_ids import JobIds
from scheduler.home.lifecycle import LIVE, Transition, phase_of
from scheduler.home.node_losses import NodeLosses
from scheduler.home.node_responses import NodeResponses
from scheduler.home.restart_policy import RestartPolicy
from scheduler.model import gpu_table
from scheduler.model.gpus import with_gpu_need
from scheduler.model.messages import EndedAck
from scheduler.model.task import TaskRecord
from scheduler.model.timeline import StartEvidence
from scheduler.placement.cluster_view import ClusterView
from scheduler.queue import leader
from scheduler.schedules.controller import ScheduleController
from scheduler.settings import gpu_sharing
from scheduler.settings.job_policy import JobPolicy
from sim.faults import disk
from sim.faults.drawn_plan import draw_plan
from sim.faults.ledgers import HostLedger
from sim.faults.plan import FaultKinds
from sim.faults.world import WorldResult, run_world

pytestmark = pytest.mark.slow

SEEDS_MAX = 25
CRASHES = FaultKinds(agent_crashes=True, host_crashes=True, loss=True, arrays=True)
PARTITIONS = FaultKinds(partitions=True, false_alarms=True, arrays=True)


def noop(*_: Any, **__: Any) -> None:
    """A no-op that replaces a function in order to sabotage it."""


def is_violated(guarantee: str, features: FaultKinds = CRASHES) -> bool:
    """Return whether any world with these kinds of faults violates the guarantee."""
    return any(
        violation.guarantee == guarantee for seed in range(SEEDS_MAX) for violation in _world(seed, features).violations
    )


def _world(seed: int, features: FaultKinds) -> WorldResult:
    plan = draw_plan(seed, nodes=3, homes=2, jobs=10, features=features)
    return run_world(seed, plan=replace(plan, run_mean_s=8.0, recovery_max_s=60.0))


def test_detects_node_that_skips_capacity_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "shortage", noop)
    assert is_violated("nodes never exceed their capacity")


GPU_FAULTS = FaultKinds(gpus=True, agent_crashes=True, arrays=True)


def test_detects_node_that_forgets_its_gpus_in_a_restart(monkeypatch: pytest.MonkeyPatch) -> None:
    def write(self: LocalAllocation, fx: Any) -> None:
        self.rows.put(fx, AllocationRecord(msgspec.structs.replace(self.allocation, gpus=()), self.result))

    monkeypatch.setattr(LocalAllocation, "write", write)
    assert is_violated("no GPU is overallocated", GPU_FAULTS)


def test_detects_part_that_exceeds_its_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_table, "needed_mib", lambda _need, size_mib: size_mib * 2 // 3)
    assert is_violated("no GPU is overallocated", GPU_FAULTS)


def test_detects_gpu_that_users_share_without_permission(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_sharing, "with_gpu_need", lambda request, need, _group: with_gpu_need(request, need))
    assert is_violated("no GPU is overallocated", GPU_FAULTS)


def test_detects_home_that_accepts_results_of_outdated_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    def any_attempt(self: jobs.Job, id_: Any, node: str) -> bool:
        return id_.index in self.tasks and phase_of(self.tasks[id_.index]) in LIVE

    monkeypatch.setattr(jobs.Job, "is_current", any_attempt)
    assert is_violated("only the latest attempt is recorded", PARTITIONS)


def test_detects_home_that_does_not_stop_outdated_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_actions.TaskActions, "stop_outdated", noop)
    assert is_violated("only the latest attempt is recorded", PARTITIONS)


def test_detects_node_that_restarts_finished_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission.Admission, "raise_fence", noop)
    assert is_violated(
        "only the latest attempt is recorded",
        FaultKinds(loss=True, duplicates=True, delays=True, arrays=True, agent_crashes=True),
    )


def test_detects_home_that_writes_another_homes_job(monkeypatch: pytest.MonkeyPatch) -> None:
    original = NodeResponses.on_ended

    def meddling(self: NodeResponses, fx: Any, node: str, ended: Any) -> None:
        task_actions.put_task(fx, ended.id.job + 1, ended.id.index, TaskRecord())
        original(self, fx, node, ended)

    monkeypatch.setattr(NodeResponses, "on_ended", meddling)
    assert is_violated("a home is the only writer of its jobs")


def test_detects_home_that_sends_before_persisting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_actions, "put_task", noop)
    assert is_violated("only the latest attempt is recorded")


def test_detects_home_that_acknowledges_unrecorded_result(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(self: NodeResponses, fx: Any, node: str, ended: Any) -> None:
        fx.send(node, EndedAck((ended.id,)))

    monkeypatch.setattr(NodeResponses, "on_ended", careless)
    assert is_violated("acknowledged changes are durable")


def test_detects_job_that_is_not_persisted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "put_job", lambda _fx, _record: 0)
    assert is_violated("acknowledged changes are durable")


def test_detects_message_that_is_never_retransmitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retransmit.Retransmitter, "on_timeout", noop)
    assert is_violated("every runnable job finishes")


def test_detects_failed_node_whose_tasks_are_never_rescheduled(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NodeLosses, "on_grace_expired", noop)
    assert is_violated("every runnable job finishes", FaultKinds(host_losses=True, arrays=True))


def test_detects_home_that_never_reconciles_with_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts.Attempts, "on_reconcile_timer", noop)
    assert is_violated("every runnable job finishes", FaultKinds(disk_losses=True, arrays=True))


def test_detects_home_that_never_reports_pending_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_client.QueueClient, "_send", noop)
    assert is_violated("every runnable job finishes")


def test_detects_capacity_claim_that_is_never_released(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterView, "release", noop)
    assert is_violated("no resources leak")


def test_detects_container_that_is_never_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "RemoveContainer", lambda id_: None)
    assert is_violated("no resources leak")


def test_detects_answered_admission_request_that_is_never_cleared(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts.Attempts, "on_response", noop)
    assert is_violated("no resources leak")


def test_detects_two_leaders_in_one_epoch(monkeypatch: pytest.MonkeyPatch) -> None:
    original = leader.QueueLeader._begin_epoch

    def reign(self: leader.QueueLeader, fx: Any) -> None:
        if self.epoch == 0:
            self.epoch_seen = self._epoch_suffix = 0
        original(self, fx)

    monkeypatch.setattr(leader.QueueLeader, "_begin_epoch", reign)
    assert is_violated("epochs are never reused")


def test_detects_unsynced_tasks_after_power_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "HOST_LOCAL_TABLES", frozenset({ALLOCATIONS, JOBS, TASKS}))
    assert is_violated("acknowledged changes are durable", FaultKinds(host_crashes=True, arrays=True))


FREEZING = FaultKinds(preemption=True, freezing=True, wide_load=True, agent_crashes=True, cancels=True)


def test_detects_node_that_lends_cpu_before_task_is_frozen(monkeypatch: pytest.MonkeyPatch) -> None:
    original = freezing.PreemptionFreezer.freeze

    def hasty(self: freezing.PreemptionFreezer, fx: Any, ids: Any, leader: str, item: Any) -> None:
        original(self, fx, ids, leader, item)
        for id_ in ids:
            self._reserve_cpu(self._frozen[id_], 0)

    monkeypatch.setattr(freezing.PreemptionFreezer, "freeze", hasty)
    assert is_violated("nodes never exceed their capacity", FREEZING)


def test_detects_node_that_thaws_before_cpu_is_free(monkeypatch: pytest.MonkeyPatch) -> None:
    def eager(self: freezing.PreemptionFreezer, fx: Any) -> None:
        for task in list(self._frozen.values()):
            if task.stage is freezing.FreezeStage.FROZEN:
                self._thaw(fx, task)

    monkeypatch.setattr(freezing.PreemptionFreezer, "return_cpu", eager)
    assert is_violated("nodes never exceed their capacity", FREEZING)


def test_detects_node_that_never_thaws(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freezing.PreemptionFreezer, "return_cpu", noop)
    assert is_violated("every runnable job finishes", FREEZING)


def test_detects_node_that_freezes_without_persisting(monkeypatch: pytest.MonkeyPatch) -> None:
    original = freezing.PreemptionFreezer.freeze

    def forgetful(self: freezing.PreemptionFreezer, *arguments: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(LocalAllocation, "write", noop)
            original(self, *arguments)

    monkeypatch.setattr(freezing.PreemptionFreezer, "freeze", forgetful)
    assert is_violated("every frozen container is tracked", FREEZING)


def test_detects_node_that_freezes_unfreezable_task(monkeypatch: pytest.MonkeyPatch) -> None:
    can_freeze = freezing.PreemptionFreezer.can_freeze
    monkeypatch.setattr(freezing, "_may_freeze", lambda _: True)
    monkeypatch.setattr(freezing.PreemptionFreezer, "can_freeze", lambda *args, **_: can_freeze(*args, timed=True))
    assert is_violated("freezing loses no work", replace(FREEZING, time_limits=True, gangs=True))


def test_detects_home_that_counts_node_fault_as_attempt(monkeypatch: pytest.MonkeyPatch) -> None:
    def strict(self: RestartPolicy, fx: Any, job: Any, index: int, why: str, result: Any = None) -> None:
        if self._may_retry(job, index):
            self._restart_after_backoff(fx, job, index, result, job.tasks[index].tries)
        else:
            self._task_actions.advance(fx, job, index, Transition.FAIL, reason=why, result=result)

    monkeypatch.setattr(RestartPolicy, "node_unfit", strict)
    assert is_violated("an unfit node does not consume a retry", FaultKinds(absent_images=True, arrays=True))


def test_detects_home_that_trusts_report_of_node_with_same_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host that runs the tasks is partitioned, and another host with the same name reports no tasks."""
    monkeypatch.setattr(RestartPolicy, "may_have_run", lambda *_: False)
    assert is_violated(
        "a single job never runs twice", FaultKinds(namesakes=True, singles=True, agent_crashes=True, arrays=True)
    )


def is_violated_with_lost_ledgers(guarantee: str) -> bool:
    """Return whether any world in which a home node with many jobs loses its ledger violates the guarantee."""
    for seed in (6, 26, *range(60)):  # the first two seeds are likely to violate it
        plan = draw_plan(seed, 2, 1, 60, FaultKinds(lost_ledgers=True, loss=True, delays=True))
        result = run_world(seed, plan=replace(plan, run_mean_s=3.0, recovery_max_s=60.0))
        if any(violation.guarantee == guarantee for violation in result.violations):
            return True
    return False


def test_detects_schedule_controller_that_acts_without_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScheduleController, "_verdict", lambda *_: True)
    assert is_violated("each scheduled time has at most one run", FaultKinds(partitions=True, schedules=True))


def test_detects_home_that_ignores_volume_locations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobPolicy, "pin_to_volumes", lambda self, owner, spec: spec)
    assert is_violated("tasks run on the node of their volume", FaultKinds(volumes=True))


def test_detects_home_that_reuses_job_ids(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StartEvidence, "new_timeline_reason", lambda _: "")
    assert is_violated_with_lost_ledgers("job IDs are never reused")


def test_detects_node_that_mistakes_new_job_for_old_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The first release had this bug, because it compared only the home node's name."""
    monkeypatch.setattr(StartEvidence, "new_timeline_reason", lambda _: "")
    monkeypatch.setattr(executor, "matches_request", lambda allocation, home, _: allocation.home == home)
    monkeypatch.setattr(Orphans, "is_claimed", lambda *_: True)
    monkeypatch.setattr(JobIds, "has_issued", lambda *_: True)
    assert is_violated_with_lost_ledgers("results go only to their own job")


PROTECTED = FaultKinds(protected=True, singles=True)


def test_detects_failover_that_loses_newest_ledger_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    def half(self: HostLedger, other: HostLedger) -> None:
        for table in (JOBS, TASKS):
            self._host.disk[table] = dict(list(other._host.disk[table].items())[:-1])

    monkeypatch.setattr(HostLedger, "take_over", half)
    assert is_violated("acknowledged changes are durable", PROTECTED)


def test_detects_home_that_does_not_wait_for_leases_of_failed_hosts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestartPolicy, "may_still_run", noop)
    assert is_violated("a single job never runs twice", PROTECTED)

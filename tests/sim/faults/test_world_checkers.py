"""A checker that never fires proves nothing: each promise is broken on purpose here, and a checker has to see it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from scheduler.core import retransmit
from scheduler.core.records import ALLOCATIONS, JOBS, TASKS
from scheduler.executor import admission, executor, freezing
from scheduler.executor.allocation import LocalAllocation
from scheduler.executor.orphans import Orphans
from scheduler.home import attempts, home, intake, jobs, queue_client, task_actions
from scheduler.home.job_ids import JobIds
from scheduler.home.lifecycle import LIVE, Step, phase_of
from scheduler.home.node_responses import NodeAnswers
from scheduler.home.restart_policy import RestartPolicy
from scheduler.model.messages import EndedAck
from scheduler.model.task import TaskRecord
from scheduler.model.timeline import StartEvidence
from scheduler.placement.cluster_view import ClusterView
from scheduler.queue import leader
from scheduler.schedules.controller import ScheduleController
from scheduler.settings.job_policy import JobPolicy
from sim.faults import disk
from sim.faults.ledgers import HostLedger
from sim.faults.plan import FaultKinds, draw_plan
from sim.faults.world import WorldResult, run_world

pytestmark = pytest.mark.slow

SEEDS_MAX = 25
CRASHES = FaultKinds(agent_crashes=True, host_crashes=True, loss=True, arrays=True)
PARTITIONS = FaultKinds(partitions=True, false_alarms=True, arrays=True)


def nothing(*_: Any, **__: Any) -> None:
    """Do nothing: the sabotage of a function."""


def broken_promises(promise: str, features: FaultKinds = CRASHES) -> bool:
    """Run worlds with these kinds of trouble until one shows a break of this promise."""
    return any(
        violation.promise == promise for seed in range(SEEDS_MAX) for violation in _world(seed, features).violations
    )


def _world(seed: int, features: FaultKinds) -> WorldResult:
    plan = draw_plan(seed, nodes=3, homes=2, jobs=10, features=features)
    return run_world(seed, plan=replace(plan, run_mean_s=8.0, calm_max_s=60.0))


def test_a_node_that_does_not_look_whether_it_fits_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "shortage", nothing)
    assert broken_promises("a node is the authority")


def test_a_home_that_takes_results_of_outdated_attempts_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def any_attempt(self: jobs.Job, id_: Any, node: str) -> bool:
        return id_.index in self.tasks and phase_of(self.tasks[id_.index]) in LIVE

    monkeypatch.setattr(jobs.Job, "current", any_attempt)
    assert broken_promises("one attempt counts", PARTITIONS)


def test_a_home_that_does_not_stop_outdated_attempts_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_actions.TaskActions, "stop_outdated", nothing)
    assert broken_promises("one attempt counts", PARTITIONS)


def test_a_node_that_starts_an_ended_attempt_again_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission.Admission, "raise_fence", nothing)
    assert broken_promises(
        "one attempt counts", FaultKinds(loss=True, duplicates=True, delays=True, arrays=True, agent_crashes=True)
    )


def test_a_home_that_writes_a_foreign_job_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = NodeAnswers.on_ended

    def meddling(self: NodeAnswers, fx: Any, node: str, ended: Any) -> None:
        task_actions.put_task(fx, ended.id.job + 1, ended.id.index, TaskRecord())
        honest(self, fx, node, ended)

    monkeypatch.setattr(NodeAnswers, "on_ended", meddling)
    assert broken_promises("a home is the only writer of its jobs")


def test_a_home_that_asks_before_it_wrote_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_actions, "put_task", nothing)
    assert broken_promises("one attempt counts")


def test_a_home_that_acknowledges_what_it_did_not_take_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def careless(self: NodeAnswers, fx: Any, node: str, ended: Any) -> None:
        fx.send(node, EndedAck((ended.id,)))

    monkeypatch.setattr(NodeAnswers, "on_ended", careless)
    assert broken_promises("acknowledged is durable")


def test_a_job_that_is_not_written_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(intake, "put_job", lambda _fx, _record: 0)
    assert broken_promises("acknowledged is durable")


def test_a_message_that_is_never_repeated_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retransmit.Retransmitter, "ring", nothing)
    assert broken_promises("everything ends")


def test_a_lost_node_that_nobody_gives_up_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(home.Home, "on_node_grace_over", nothing)
    assert broken_promises("everything ends", FaultKinds(host_losses=True, arrays=True))


def test_a_home_that_never_asks_what_a_node_holds_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts.Attempts, "on_reconcile_timer", nothing)
    assert broken_promises("everything ends", FaultKinds(disk_losses=True, arrays=True))


def test_a_home_that_never_tells_what_waits_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue_client.QueueClient, "_send", nothing)
    assert broken_promises("everything ends")


def test_a_claim_that_is_never_given_back_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ClusterView, "release", nothing)
    assert broken_promises("nothing leaks")


def test_a_container_that_is_never_removed_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(executor, "RemoveContainer", lambda id_: None)
    assert broken_promises("nothing leaks")


def test_an_attempt_that_is_never_over_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(attempts.Attempts, "answered", nothing)
    assert broken_promises("nothing leaks")


def test_two_leaders_of_one_epoch_are_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = leader.QueueLeader._begin_epoch

    def reign(self: leader.QueueLeader, fx: Any) -> None:
        if self.epoch == 0:
            self.epoch_seen = self._life = 0
        honest(self, fx)

    monkeypatch.setattr(leader.QueueLeader, "_begin_epoch", reign)
    assert broken_promises("no epoch twice")


def test_tasks_that_are_not_synced_are_seen_at_a_power_loss(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "HOST_LOCAL_TABLES", frozenset({ALLOCATIONS, JOBS, TASKS}))
    assert broken_promises("acknowledged is durable", FaultKinds(host_crashes=True, arrays=True))


FREEZING = FaultKinds(preemption=True, freezing=True, wide_load=True, agent_crashes=True, cancels=True)


def test_a_node_that_lends_cpu_before_its_task_stands_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = freezing.PreemptionFreezer.freeze

    def hasty(self: freezing.PreemptionFreezer, fx: Any, ids: Any, leader: str, item: Any) -> None:
        honest(self, fx, ids, leader, item)
        for id_ in ids:
            self._reserve_cpu(self._frozen[id_], 0)

    monkeypatch.setattr(freezing.PreemptionFreezer, "freeze", hasty)
    assert broken_promises("a node is the authority", FREEZING)


def test_a_node_that_thaws_before_the_cpu_is_there_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def eager(self: freezing.PreemptionFreezer, fx: Any) -> None:
        for each in list(self._frozen.values()):
            if each.stage is freezing.FreezeStage.FROZEN:
                self._thaw(fx, each)

    monkeypatch.setattr(freezing.PreemptionFreezer, "give_back_cpu", eager)
    assert broken_promises("a node is the authority", FREEZING)


def test_a_node_that_never_thaws_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freezing.PreemptionFreezer, "give_back_cpu", nothing)
    assert broken_promises("everything ends", FREEZING)


def test_a_node_that_freezes_what_it_did_not_write_down_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    honest = freezing.PreemptionFreezer.freeze

    def forgetful(self: freezing.PreemptionFreezer, *arguments: Any) -> None:
        with monkeypatch.context() as patch:
            patch.setattr(LocalAllocation, "write", nothing)
            honest(self, *arguments)

    monkeypatch.setattr(freezing.PreemptionFreezer, "freeze", forgetful)
    assert broken_promises("nobody stands for nobody", FREEZING)


def test_a_node_that_freezes_what_must_not_stand_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freezing, "_may_freeze", lambda _: True)
    assert broken_promises("what is frozen loses nothing", replace(FREEZING, time_limits=True, gangs=True))


def test_a_home_that_counts_what_a_node_lacks_as_a_try_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def strict(self: RestartPolicy, fx: Any, job: Any, index: int, why: str, result: Any = None) -> None:
        if self._may_retry(job, index):
            self._again_after(fx, job, index, result, False)
        else:
            self._task_actions.advance(fx, job, index, Step.FAIL, reason=why, result=result)

    monkeypatch.setattr(RestartPolicy, "node_unfit", strict)
    assert broken_promises("what a node lacks costs no try", FaultKinds(absent_images=True, arrays=True))


def test_a_home_that_takes_a_namesakes_word_on_what_runs_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host that its tasks run on is cut off, and another one has its name, which knows of none."""
    monkeypatch.setattr(RestartPolicy, "may_have_run", lambda *_: False)
    assert broken_promises(
        "a single job never runs twice", FaultKinds(namesakes=True, singles=True, agent_crashes=True, arrays=True)
    )


def broken_by_lost_ledgers(promise: str) -> bool:
    """Run worlds in which a home with many jobs loses its ledger, until one shows a break of this promise."""
    for seed in (6, 26, *range(60)):  # the first two are likely to show it
        plan = draw_plan(seed, 2, 1, 60, FaultKinds(lost_ledgers=True, loss=True, delays=True))
        result = run_world(seed, plan=replace(plan, run_mean_s=3.0, calm_max_s=60.0))
        if any(violation.promise == promise for violation in result.violations):
            return True
    return False


def test_a_keeper_that_does_not_need_others_votes_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ScheduleController, "_voters", lambda *_: 1)
    assert broken_promises("one run a moment", FaultKinds(partitions=True, schedules=True))


def test_a_home_that_does_not_ask_where_volumes_lie_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(JobPolicy, "at_its_volumes", lambda self, owner, spec: spec)
    assert broken_promises("nothing moves away from its data", FaultKinds(volumes=True))


def test_a_home_that_gives_out_ids_again_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StartEvidence, "why_new_timeline", lambda _: "")
    assert broken_by_lost_ledgers("an id names one job for ever")


def test_a_node_that_takes_a_new_job_for_the_old_one_it_holds_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    """As the first release did: a home's name was all that was compared."""
    monkeypatch.setattr(StartEvidence, "why_new_timeline", lambda _: "")
    monkeypatch.setattr(executor, "_is_ordered", lambda allocation, home, _: allocation.home == home)
    monkeypatch.setattr(Orphans, "claimed", lambda *_: True)
    monkeypatch.setattr(JobIds, "gave_out", lambda *_: True)
    assert broken_by_lost_ledgers("nobody sees what is not theirs")


PROTECTED = FaultKinds(protected=True, singles=True)


def test_a_stand_in_without_the_newest_rows_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def half(self: HostLedger, other: HostLedger) -> None:
        for table in (JOBS, TASKS):
            self._host.disk[table] = dict(list(other._host.disk[table].items())[:-1])

    monkeypatch.setattr(HostLedger, "take_over", half)
    assert broken_promises("acknowledged is durable", PROTECTED)


def test_a_home_that_does_not_wait_for_leases_on_lost_hosts_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RestartPolicy, "may_still_run", nothing)
    assert broken_promises("a single job never runs twice", PROTECTED)

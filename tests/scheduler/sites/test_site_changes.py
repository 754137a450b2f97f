"""A site's handover, moves and resource requests while its containers change."""

from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from scheduler.core.timers import Timers
from scheduler.model.actions import MoveSite
from scheduler.model.config import SETTLE_S
from scheduler.model.events import EnsureSite, SiteOfferEnded, SiteUsed
from scheduler.model.job import OnLost, State
from scheduler.model.messages import SiteSample, SitesMeasured
from scheduler.model.rebalance import MoveInstance
from scheduler.model.site import SITE_VARIABLE, SitePhase, SiteRecord, SiteUse
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId, PreviousAttempt, Result, TaskRecord
from scheduler.sites.moves import SITE_PREFIX
from scheduler.sites.site_view import FAILURES_REPORTED
from tests.scheduler.sites.harness import KEY, SPEC, SiteHarness, awake, site

SOLE_WRITER = replace(site(), spec=replace(SPEC, on_lost=OnLost.SINGLE, env=((SITE_VARIABLE, KEY),)))
MIB = 1 << 20


def restart(harness: SiteHarness) -> None:
    harness.timers = Timers()
    harness.controller = harness.make()
    harness.call("restore", harness.rows, harness.jobs.values())


def is_offered_after_nodes_join(harness: SiteHarness) -> bool:
    harness.members = ["n1", *(f"m{number}" for number in range(50))]
    harness.call("on_timer", KEY)
    return bool(harness.pop_actions(MoveSite))


def measure(harness: SiteHarness, job: int, memory_bytes: int) -> None:
    samples = SitesMeasured((SiteSample(AllocationId(job, 0, 1), memory_bytes, memory_bytes, 10),))
    harness.apply(harness.controller.measurements.on_measured, "n2", samples)


def replace_while_busy(harness: SiteHarness) -> tuple[int, int]:
    """Replace a container that has an open request. Return both jobs."""
    old = awake(harness)
    harness.call("on_used", SiteUsed(KEY, "n1", 1, jobs=(old,)))
    harness.call("on_evict", old)
    harness.make_ready(new := max(harness.jobs), node="n3")
    return old, new


def test_sleeping_sole_writer_is_not_offered_until_its_container_has_exited() -> None:
    harness = SiteHarness()
    job = awake(harness, SOLE_WRITER)
    harness.call("on_drop", KEY)
    harness.call("on_ensure", EnsureSite(SOLE_WRITER, wake=False))
    assert harness.phase() is SitePhase.ASLEEP
    assert not is_offered_after_nodes_join(harness)
    harness.stop_container(job)
    assert is_offered_after_nodes_join(harness)


def test_sleeping_site_is_not_offered_while_a_replaced_container_has_requests() -> None:
    harness = SiteHarness()
    old, new = replace_while_busy(harness)
    harness.stop_container(new)
    assert (harness.phase(), harness.jobs[old].record.cancelled) == (SitePhase.ASLEEP, False)
    assert not is_offered_after_nodes_join(harness)


@pytest.mark.parametrize("is_sole_writer", [False, True])
def test_restarted_controller_repeats_only_the_offer_of_a_sole_writer(is_sole_writer: bool) -> None:
    harness = SiteHarness()
    harness.call("on_ensure", EnsureSite(SOLE_WRITER if is_sole_writer else site(), wake=False))
    assert is_offered_after_nodes_join(harness)
    restart(harness)
    assert bool(harness.pop_actions(MoveSite)) == is_sole_writer


def test_job_of_another_user_cannot_pose_as_the_writer_of_a_site() -> None:
    harness = SiteHarness()
    job = harness.jobs[awake(harness, SOLE_WRITER)]
    for owner, counts in (("shimoo", True), ("other", False)):
        harness.jobs[job.id] = type(job)(replace(job.record, owner=owner), harness.now)
        harness.rows["sites"].clear()
        restart(harness)
        assert harness.controller.live_jobs.has_sole_writer(KEY) == counts


def test_move_is_unfinished_while_the_old_container_has_requests() -> None:
    harness = SiteHarness()
    old, _ = replace_while_busy(harness)
    status = harness.apply(harness.controller.moves.on_move, MoveInstance(SITE_PREFIX + KEY, old, "n3", "move"))
    assert (status.is_finished, len(harness.jobs)) == (False, 2)


def test_container_has_neither_the_sites_placement_rule_nor_one_for_an_unplaced_instance() -> None:
    harness = SiteHarness()
    harness.ensure()
    spec = replace(SPEC, placement=Placement(per_node=1))
    job = harness.jobs[harness.ensure(replace(site("b:u:shimoo:2"), spec=spec)).job]
    assert job.spec.placement == Placement()
    assert not [constraint for constraint in job.spec.constraints if constraint.label == "node"]


@pytest.mark.parametrize("is_over_quota", [False, True])
def test_frozen_site_lowers_a_request_that_was_a_guess(is_over_quota: bool) -> None:
    harness = SiteHarness()
    job = awake(harness, replace(site(), spec=replace(SPEC, request=replace(SPEC.request, memory_bytes=1024 * MIB))))
    harness.advance(301)
    harness.is_over_quota = is_over_quota
    harness.call("on_frozen", KEY, job, True, SiteUse(MIB, 0))
    (update,) = harness.updates
    assert update.request.memory_bytes < harness.jobs[job].spec.request.memory_bytes / 2
    assert harness.phase() is SitePhase.FROZEN


@pytest.mark.parametrize("is_evicted", [False, True])
def test_site_that_has_outgrown_its_request_gets_a_new_job_only_after_an_eviction(is_evicted: bool) -> None:
    harness = SiteHarness()
    job = awake(harness)
    measure(harness, job, 60 * MIB)
    result = Result(exit_code=137, oom_killed=True, unfit=is_evicted, memory_peak_bytes=60 * MIB)
    harness.jobs[job].put(0, TaskRecord(State.PENDING, 1, tries=1, previous=(PreviousAttempt(1, "n2", result=result),)))
    harness.call("on_job", job)
    assert (harness.ensure().job != job, bool(harness.updates)) == (is_evicted, not is_evicted)


def test_refused_update_does_not_keep_a_site_awake() -> None:
    harness = SiteHarness()
    awake(harness)
    harness.advance(200)
    harness.call("on_ensure", EnsureSite(site(), wake=False, stale_reason="a quota is exceeded"))
    harness.advance(101)
    assert harness.phase() is SitePhase.FREEZING


def test_cron_waits_for_the_end_of_an_offer() -> None:
    harness = SiteHarness()
    harness.call("on_ensure", EnsureSite(site(cron=("true",), cron_s=60.0), wake=False))
    assert is_offered_after_nodes_join(harness)
    harness.advance(61)
    assert not harness.jobs
    harness.members = ["n1"]
    harness.apply(harness.controller.handover.on_offer_ended, SiteOfferEnded(KEY, is_taken=False))
    harness.advance(SETTLE_S)
    assert [job.spec.argv for job in harness.jobs.values()] == [("true",)]


def test_stored_site_with_an_exclusive_home_runs_no_cron() -> None:
    harness = SiteHarness()
    record = SiteRecord(replace(SOLE_WRITER, cron=("true",), cron_s=60.0))
    harness.rows["sites"][KEY] = msgspec.msgpack.encode(record)
    restart(harness)
    harness.advance(61)
    assert not harness.jobs


@pytest.mark.parametrize("is_over_quota", [False, True])
def test_sole_writer_returns_to_its_old_version_before_requests_fail(is_over_quota: bool) -> None:
    harness = SiteHarness()
    harness.controller.single_writer._has_capacity = lambda *_: True  # The harness has no nodes.
    old = awake(harness, SOLE_WRITER)
    harness.ensure(replace(SOLE_WRITER, spec=replace(SOLE_WRITER.spec, argv=("broken",))))
    while not harness.jobs[old].record.cancelled:
        harness.advance(1)
        assert harness.now < 400
    harness.stop_container(old)
    new = max(harness.jobs)
    harness.is_over_quota = is_over_quota
    for attempt in range(1, FAILURES_REPORTED + 1):
        harness.start_container(new, attempt, attempt - 1)
        harness.jobs[new].put(0, TaskRecord(State.PENDING, attempt, tries=attempt))
        harness.call("on_job", new)
    assert harness.phase() is (SitePhase.BROKEN if is_over_quota else SitePhase.STARTING)
    assert harness.jobs[max(harness.jobs)].spec.argv == (("broken",) if is_over_quota else SPEC.argv)


def test_stored_measurement_is_not_shown_for_the_container_that_replaces_a_lost_one() -> None:
    harness = SiteHarness()
    job = awake(harness)
    measure(harness, job, 20 * MIB)
    harness.advance(1)
    restart(harness)
    harness.make_ready(job)
    assert harness.controller.view(KEY, harness.now).statistics.memory_bytes == 20 * MIB
    harness.jobs[job].put(0, TaskRecord(State.PENDING, 1, previous=(PreviousAttempt(1, "n2"),)))
    harness.call("on_job", job)
    harness.make_ready(job, attempt=2, node="n3")
    assert harness.controller.view(KEY, harness.now).statistics.memory_bytes == 0


@pytest.mark.parametrize(("free_mib", "is_reduced"), [(150, True), (50, False), (900, False)])
def test_busy_site_accepts_the_free_memory_if_that_is_most_of_its_request(free_mib: int, is_reduced: bool) -> None:
    harness = SiteHarness()
    capacity = replace(SPEC.request, memory_bytes=free_mib * MIB)
    harness.controller._view.nodes = lambda: [SimpleNamespace(usable=True, free=capacity, largest=capacity)]
    spec = replace(SPEC, request=replace(SPEC.request, memory_bytes=1024 * MIB))
    job = harness.ensure(replace(site(always_on=True), spec=spec)).job
    assert (harness.jobs[job].spec.request.memory_bytes == free_mib * MIB) == is_reduced

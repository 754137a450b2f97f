"""Tests for `SiteController`.

A site starts once for any number of requests, sleeps when it is idle, and is marked broken if it keeps failing.
"""

from collections.abc import Callable

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.model.actions import FreezeSiteTask, MoveSite, ProbeSite, SiteChanged, ThawSiteTask
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import IllegalTransition, OperationNotAllowed, Overloaded, UnknownSite
from scheduler.model.events import (
    AdoptSite,
    EnsureSite,
    RemoteSitesReported,
    RestartSite,
    SiteOfferEnded,
    SiteReady,
    SiteUnready,
    SiteUsed,
)
from scheduler.model.job import JobKind, OnLost, State
from scheduler.model.resources import Resources
from scheduler.model.site import (
    PORT_VARIABLE,
    SITE_VARIABLE,
    TRANSITIONS,
    ControlledSite,
    Site,
    SitePhase,
    SiteRecord,
    SiteStep,
    SiteUse,
    SiteView,
    next_phase,
)
from scheduler.model.spec.files import Files, Volume
from scheduler.model.task import AllocationId, Endpoint, TaskRecord
from scheduler.sites.claims import SiteClaim, SiteClaims, loses_to
from scheduler.sites.rendezvous import controller_of
from scheduler.sites.site_state import address_of
from scheduler.sites.steps import WRITE_DELAY_S
from tests.scheduler.sites.harness import KEY, SPEC, SiteHarness, awake, site


def test_starting_site_reports_reason_and_whether_it_is_unschedulable() -> None:
    harness = SiteHarness()
    view = harness.ensure()
    assert (view.reason, view.hopeless) == ("memory is short", False)
    harness.start_container(view.job)
    view = harness.controller.view(KEY, harness.now)
    assert (view.reason, view.hopeless) == (
        "its container is running on n2, but port 8080 is not responding yet",
        False,
    )
    huge = msgspec.structs.replace(SPEC, request=Resources(250, 1 << 40))
    assert harness.ensure(msgspec.structs.replace(site("b:u:huge:1", "huge"), spec=huge)).hopeless


def test_unplaceable_site_spec_is_replaced_by_next_spec() -> None:
    harness = SiteHarness()
    huge = msgspec.structs.replace(site(), spec=msgspec.structs.replace(SPEC, request=Resources(250, 1 << 40)))
    first = harness.ensure(huge).job
    assert harness.ensure(huge).job == first
    fixed = harness.ensure().job
    assert fixed != first
    assert harness.jobs[first].finished
    harness.make_ready(fixed)
    assert harness.phase() is SitePhase.AWAKE
    # Once the container is placed, a changed spec takes effect only at the next start.
    assert harness.ensure(huge).job == fixed


def test_changed_site_spec_bypasses_circuit_breaker_a_limited_number_of_times() -> None:
    harness = SiteHarness()
    specs = [msgspec.structs.replace(SPEC, pids_max=100 + number) for number in range(6)]

    def fail_attempt(number: int) -> SitePhase:
        view = harness.ensure(msgspec.structs.replace(site(), spec=specs[number]))
        if view.phase is SitePhase.STARTING:
            id_ = harness.start_container(view.job)
            harness.call("on_unready", SiteUnready(KEY, "nothing answers", id_))
        return view.phase

    assert fail_attempt(0) is SitePhase.STARTING
    assert fail_attempt(0) is SitePhase.BROKEN
    assert [fail_attempt(1), fail_attempt(2), fail_attempt(3)] == [SitePhase.STARTING] * 3
    assert fail_attempt(4) is SitePhase.BROKEN, "wishes that take turns don't get around the breaker"


def test_site_reports_running_application_until_new_one_starts() -> None:
    def as_(application: str, port: int) -> Site:
        spec = msgspec.structs.replace(SPEC, env=((PORT_VARIABLE, str(port)),))
        return msgspec.structs.replace(site(application=application), spec=spec, port=port)

    harness = SiteHarness()
    first = harness.ensure(as_("app;v=1", 8080)).job
    harness.make_ready(first)
    view = harness.ensure(as_("app;v=2", 9090))
    assert (view.phase, view.application, view.next_application, view.port) == ("awake", "app;v=1", "app;v=2", 8080)
    harness.call("on_sleep", KEY)
    harness.stop_container(first)
    view = harness.ensure(as_("app;v=2", 9090))
    assert (view.phase, view.application, view.next_application) == ("starting", "app;v=2", "")
    harness.start_container(view.job)
    assert [probe.port for probe in harness.pop_actions(ProbeSite) if isinstance(probe, ProbeSite)] == [9090]


def test_requested_hostnames_are_kept_while_declared_ones_are_unchanged() -> None:
    harness = SiteHarness()

    def request_via(host: str, *declared: str) -> tuple[str, ...]:
        harness.ensure(msgspec.structs.replace(site(), hosts=(*declared, host), declared=declared))
        return harness.controller.view(KEY, harness.now).hosts

    assert request_via("a.br") == ("a.br",)
    written = dict(harness.rows["sites"])
    assert request_via("www.a.br") == ("a.br", "www.a.br")
    assert harness.rows["sites"] != written
    written = dict(harness.rows["sites"])
    assert request_via("a.br") == request_via("www.a.br") == ("a.br", "www.a.br")
    assert harness.rows["sites"] == written, "who asks for what is known changes nothing"
    (job,) = harness.jobs.values()
    assert dict(job.spec.env)["FOFOCA_SITE_HOST"] == "a.br"
    assert request_via("a.br", "b.br") == ("b.br", "a.br")
    assert harness.controller.site_keys_for_host("www.a.br") == []
    for number in range(50):
        hosts = request_via(f"x{number}.br", "b.br")
    assert (len(hosts), hosts[0], hosts[-1]) == (21, "b.br", "x49.br")


def test_hundred_requests_start_one_container() -> None:
    harness = SiteHarness()
    views = [harness.ensure() for _ in range(100)]
    assert {view.phase for view in views} == {SitePhase.STARTING}
    assert len(harness.jobs) == 1
    harness.make_ready(views[0].job)
    view = harness.ensure()
    assert (view.phase, view.node, view.address, view.port) == (SitePhase.AWAKE, "n2", "10.77.2.5", 8080)
    assert len(harness.jobs) == 1


def test_idle_site_is_frozen_then_stopped_and_woken_again() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(299)
    assert not harness.pop_actions(FreezeSiteTask)
    harness.advance(2)
    (freeze,) = harness.pop_actions(FreezeSiteTask)
    assert (freeze.key, freeze.id.job, freeze.node) == (KEY, job, "n2")
    harness.call("on_frozen", KEY, job, True)
    assert harness.phase() is SitePhase.FROZEN
    harness.advance(901)
    assert harness.phase() is SitePhase.LEAVING
    harness.stop_container(job)
    assert harness.phase() is SitePhase.ASLEEP
    assert harness.ensure().job != job


def test_request_thaws_frozen_site() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    assert harness.ensure().phase is SitePhase.THAWING
    assert len(harness.pop_actions(ThawSiteTask)) == 1
    assert harness.ensure().phase is SitePhase.THAWING
    assert not harness.pop_actions(ThawSiteTask)
    harness.call("on_thawed", KEY, job)
    assert harness.ensure().address == "10.77.2.5"


def test_thaw_does_not_wait_for_ledger_write() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(300)
    harness.call("on_frozen", KEY, job, True)
    harness.ensure()
    frozen = harness.rows["sites"][KEY]
    harness.call("on_thawed", KEY, job)
    assert (harness.phase(), harness.rows["sites"][KEY]) == (SitePhase.AWAKE, frozen)
    harness.advance(1)
    assert harness.rows["sites"][KEY] != frozen


def test_request_during_freeze_thaws_site_afterwards() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    assert harness.ensure().phase is SitePhase.FREEZING
    harness.call("on_frozen", KEY, job, True)
    assert harness.phase() is SitePhase.THAWING


def test_open_connections_and_busy_container_keep_site_awake() -> None:
    harness = SiteHarness()
    awake(harness)
    harness.call("on_used", SiteUsed(KEY, "n3", open=2))
    harness.advance(10_000)
    assert harness.phase() is SitePhase.AWAKE
    harness.call("on_used", SiteUsed(KEY, "n3", open=0, busy_s=5000))
    harness.advance(4999)
    assert harness.phase() is SitePhase.AWAKE
    harness.advance(2)
    assert harness.phase() is SitePhase.FREEZING


def test_connections_of_failed_gateway_do_not_count() -> None:
    harness = SiteHarness()
    awake(harness)
    harness.call("on_used", SiteUsed(KEY, "n3", open=2))
    harness.advance(10_000)
    harness.controller.on_gateway_unreachable("n3")
    harness.advance(301)
    assert harness.phase() is SitePhase.FREEZING


def test_unfreezable_site_is_stopped_later() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, False)
    assert harness.phase() is SitePhase.AWAKE
    harness.advance(800)
    assert harness.phase() is SitePhase.AWAKE
    harness.advance(200)
    assert harness.phase() is SitePhase.LEAVING


def test_request_for_stopping_site_restarts_it_after_exit() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    harness.advance(901)
    assert harness.ensure().phase is SitePhase.LEAVING
    harness.stop_container(job)
    harness.advance(0.1)
    assert harness.phase() is SitePhase.STARTING
    assert len(harness.jobs) == 2


def test_crash_loop_opens_circuit_breaker_with_increasing_backoff() -> None:
    harness = SiteHarness()
    pauses = []
    for _ in range(3):
        view = harness.ensure()
        assert view.phase is SitePhase.STARTING
        for attempt in range(1, 6):
            harness.jobs[view.job].put(0, TaskRecord(State.PENDING, attempt, "n2", reason="exit code 1", tries=attempt))
            harness.call("on_job", view.job)
        broken = harness.ensure()
        assert (broken.phase, broken.reason) == (SitePhase.BROKEN, "exit code 1")
        assert harness.jobs[view.job].record.cancelled
        pauses.append(broken.retry_s)
        harness.advance(broken.retry_s + 0.1)
    assert pauses == [10, 20, 40]


def test_site_with_lost_container_waits_for_restart() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.jobs[job].put(0, TaskRecord(State.PENDING, 1, reason="n2 is lost", tries=1))
    harness.call("on_job", job)
    assert harness.ensure().phase is SitePhase.STARTING
    harness.make_ready(job, attempt=2, tries=1)
    assert harness.ensure().address


def test_site_ownership_and_limits_are_enforced() -> None:
    harness = SiteHarness(SchedulerConfig(sites_max=2, sites_up_per_owner_max=1))
    harness.ensure()
    with pytest.raises(OperationNotAllowed, match="belongs to another user"):
        harness.ensure(site(owner="mallory"))
    with pytest.raises(Overloaded, match="sites_up_per_user_max"):
        harness.ensure(site("b:u:shimoo:2"))
    assert list(harness.controller.site_keys()) == [KEY]
    harness.ensure(site("b:u:ana:1", "ana"))
    with pytest.raises(Overloaded, match="sites_max"):
        harness.ensure(site("b:u:bo:1", "bo"))


def test_always_on_site_is_never_frozen() -> None:
    harness = SiteHarness()
    harness.make_ready(harness.ensure(site(always_on=True)).job)
    harness.advance(100_000)
    assert harness.phase() is SitePhase.AWAKE


def test_sites_are_restored_after_restart() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.ensure(site("b:u:ana:1", "ana"))
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    fx = Effects(harness.now)
    harness.timers = Timers()
    harness.controller = harness.make()
    harness.controller.restore(fx, harness.rows, harness.jobs.values())
    assert harness.phase() is SitePhase.FROZEN
    assert harness.phase("b:u:ana:1") is SitePhase.STARTING
    assert harness.ensure().phase is SitePhase.THAWING


def test_sleeping_site_moves_to_its_preferred_controller() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    harness.advance(901)
    harness.stop_container(job)
    harness.members = ["n1", *(f"m{number}" for number in range(50))]
    harness.apply(harness.controller.handover.on_members)
    harness.advance(5)
    (moved,) = harness.pop_actions(MoveSite)
    assert moved.controller == controller_of(KEY, harness.members) != "n1"
    harness.apply(harness.controller.handover.on_offer_ended, SiteOfferEnded(KEY, is_taken=True))
    with pytest.raises(UnknownSite):
        harness.phase()


def test_site_is_awake_only_after_readiness_probe() -> None:
    harness = SiteHarness()
    job = harness.ensure().job
    id_ = harness.start_container(job)
    view = harness.ensure()
    assert (view.phase, view.address) == (SitePhase.STARTING, "")
    harness.call("on_job", job)
    assert len(harness.pop_actions(ProbeSite)) == 1, "one attempt is tried by one at a time"
    harness.call("on_ready", SiteReady(KEY, AllocationId(job, 0, 9)))
    assert harness.phase() is SitePhase.STARTING
    harness.call("on_ready", SiteReady(KEY, id_))
    assert harness.ensure().address == "10.77.2.5"


def test_failed_readiness_probe_opens_circuit_breaker() -> None:
    harness = SiteHarness()
    job = harness.ensure().job
    harness.call("on_unready", SiteUnready(KEY, "nothing listens on port 8080", harness.start_container(job)))
    view = harness.ensure()
    assert (view.phase, view.reason) == (SitePhase.BROKEN, "nothing listens on port 8080")
    assert harness.jobs[job].record.cancelled


def fail_attempt(harness: SiteHarness, job: int, attempt: int, tries: int, reason: str = "exit code 3") -> SiteView:
    harness.jobs[job].put(0, TaskRecord(State.PENDING, attempt, reason=reason, tries=tries))
    harness.call("on_job", job)
    return harness.controller.view(KEY, harness.now)


def test_requests_stop_waiting_after_two_exits_before_readiness() -> None:
    harness = SiteHarness()
    job = harness.ensure().job
    harness.start_container(job)
    view = fail_attempt(harness, job, 1, 1)
    assert (view.settled, view.failing) == (False, False), "a first end may be a coincidence"
    harness.start_container(job, 2, 1)
    harness.pop_actions(SiteChanged)
    view = fail_attempt(harness, job, 2, 2)
    assert (view.phase, view.settled, view.failing) == (SitePhase.STARTING, True, True)
    assert view.reason == "its container exited 2 times, most recently with: exit code 3"
    assert harness.pop_actions(SiteChanged), "those who wait are told"
    harness.start_container(job, 3, 2)
    assert not harness.controller.view(KEY, harness.now).settled, "while it runs it may come up"
    harness.make_ready(job, 3, 2)
    assert harness.phase() is SitePhase.AWAKE


def test_exits_before_last_readiness_do_not_count() -> None:
    """A site that runs for months can exit occasionally. Its failure count resets whenever it becomes ready."""
    harness = SiteHarness()
    job = harness.ensure().job
    for attempt in range(1, 21):
        harness.make_ready(job, attempt, tries=attempt - 1)
        view = fail_attempt(harness, job, attempt, attempt)
        assert (view.phase, view.failing) == (SitePhase.STARTING, False), attempt
    again = harness.make()
    harness.controller, restored = again, Effects(harness.now)
    again.restore(restored, harness.rows, harness.jobs.values())
    assert not fail_attempt(harness, job, 21, 21).failing, "nor do those before the agent was restarted"
    assert fail_attempt(harness, job, 22, 22).failing


def test_gateway_connection_failure_triggers_probe_without_opening_breaker() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.call("on_unready", SiteUnready(KEY, "connection refused"))
    assert harness.phase() is SitePhase.STARTING
    (probe,) = harness.pop_actions(ProbeSite)
    assert isinstance(probe, ProbeSite)
    harness.call("on_ready", SiteReady(KEY, probe.id))
    assert (harness.phase(), harness.ensure().job) == (SitePhase.AWAKE, job)


def test_published_port_is_reached_at_node_address() -> None:
    reach = Endpoint(("10.0.3.2",), (("udp", 20_001, 8080), ("tcp", 20_000, 8080)), "192.0.2.7")
    assert address_of(reach, 8080) == ("192.0.2.7", 20_000)
    assert address_of(Endpoint(("10.77.1.2",)), 8080) == ("10.77.1.2", 8080)
    assert address_of(Endpoint(host="127.0.0.1"), 8080) == ("127.0.0.1", 8080)


def test_drain_keeps_container_until_successor_is_ready_and_requests_finish() -> None:
    harness = SiteHarness()
    old = awake(harness)
    assert harness.call("on_evict", old) is True
    assert harness.call("on_evict", old) is True
    (new,) = harness.jobs.keys() - {old}
    harness.advance(10_000)
    assert (harness.ensure().job, harness.phase()) == (old, SitePhase.AWAKE), "nothing answers elsewhere yet"
    harness.make_ready(new, node="n3")
    view = harness.ensure()
    assert (view.phase, view.job, view.node) == (SitePhase.AWAKE, new, "n3")
    assert not harness.jobs[old].record.cancelled
    harness.advance(4)
    assert not harness.jobs[old].record.cancelled, "requests that were under way go on"
    harness.advance(2)
    assert harness.jobs[old].record.cancelled
    assert harness.controller.view(KEY, harness.now).job == new


def replaced(harness: SiteHarness, use: Callable[[int], SiteUsed]) -> int:
    """Wake a site, report the usage that `use` returns, replace the container, and return the old container's job."""
    old = awake(harness)
    harness.call("on_used", use(old))
    harness.call("on_evict", old)
    harness.make_ready(max(harness.jobs), node="n3")
    return old


def test_replaced_container_runs_until_its_requests_finish() -> None:
    harness = SiteHarness()
    old = replaced(harness, lambda job: SiteUsed(KEY, "n1", 1, jobs=(job,)))
    harness.advance(200)
    assert harness.call("on_evict", old) is True, "its drained node goes on asking"
    assert not harness.jobs[old].record.cancelled
    harness.call("on_used", SiteUsed(KEY, "n1", 3, jobs=(max(harness.jobs),)))
    harness.advance(1.1)
    assert harness.jobs[old].record.cancelled


@pytest.mark.parametrize("seen", [True, False])
def test_drain_timeout_applies_to_requests_with_and_without_gateway(seen: bool) -> None:
    harness = SiteHarness(SchedulerConfig(site_drain_s=100.0))
    old = replaced(harness, lambda job: SiteUsed(KEY, "n1", int(seen), jobs=(job,) * seen, unseen=not seen))
    harness.advance(99)
    assert not harness.jobs[old].record.cancelled
    harness.advance(2)
    assert harness.jobs[old].record.cancelled


def test_restarted_controller_waits_for_gateway_reports_on_replaced_container() -> None:
    harness = SiteHarness()
    old = replaced(harness, lambda job: SiteUsed(KEY, "n1", 1, jobs=(job,)))
    harness.timers = Timers()
    harness.controller = harness.make()
    harness.call("restore", harness.rows, harness.jobs.values())
    harness.advance(59)
    assert not harness.jobs[old].record.cancelled
    harness.advance(5)
    assert harness.jobs[old].record.cancelled


def test_replaced_container_that_exits_is_not_restarted() -> None:
    harness = SiteHarness()
    old = replaced(harness, lambda job: SiteUsed(KEY, "n1", 1, jobs=(job,)))
    harness.jobs[old].put(0, TaskRecord(State.PENDING, 1, tries=1))
    harness.call("on_job", old)
    assert (harness.jobs[old].record.cancelled, harness.phase()) == (True, SitePhase.AWAKE)


def test_site_evicted_while_thawing_gets_new_job_immediately() -> None:
    harness = SiteHarness(none_runs=True)
    old = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, old, True)
    assert harness.ensure().phase is SitePhase.THAWING
    harness.jobs[old].put(0, TaskRecord(State.PENDING, 1))
    harness.call("on_job", old)
    harness.advance(0)
    view = harness.controller.view(KEY, harness.now)
    assert (view.phase, view.job != old) == (SitePhase.STARTING, True)


def as_version(number: int) -> Site:
    return msgspec.structs.replace(site(), spec=msgspec.structs.replace(SPEC, env=(("V", str(number)),)))


def test_changed_site_is_replaced_without_downtime() -> None:
    harness = SiteHarness()
    old = harness.ensure(as_version(1)).job
    harness.make_ready(old)
    assert harness.ensure(as_version(2)).job == old
    harness.advance(12)
    (new,) = set(harness.jobs) - {old}
    assert dict(harness.jobs[new].spec.env)["V"] == "2"
    assert (harness.phase(), harness.controller.view(KEY, harness.now).job) == (SitePhase.AWAKE, old)
    harness.make_ready(new, node="n3")
    assert (harness.phase(), harness.controller.view(KEY, harness.now).job) == (SitePhase.AWAKE, new)
    assert not harness.jobs[old].record.cancelled
    harness.advance(30)
    assert harness.jobs[old].record.cancelled
    assert len(harness.jobs) == 2


def test_conflicting_reverse_proxies_cause_no_replacement_loop() -> None:
    harness = SiteHarness()
    harness.make_ready(harness.ensure(as_version(1)).job)
    for number in range(100):
        harness.advance(1)
        harness.ensure(as_version(number % 2))
    assert len(harness.jobs) == 1


def test_site_keeps_old_version_if_successor_is_unhealthy() -> None:
    harness = SiteHarness()
    old = harness.ensure(as_version(1)).job
    harness.make_ready(old)
    harness.ensure(as_version(2))
    harness.advance(12)
    (bad,) = set(harness.jobs) - {old}
    harness.start_container(bad, attempt=3, tries=2)
    assert harness.jobs[bad].record.cancelled
    assert "was not applied" in harness.controller.view(KEY, harness.now).reason
    harness.ensure(as_version(2))
    harness.advance(60)
    assert (harness.phase(), len(harness.jobs)) == (SitePhase.AWAKE, 2)
    harness.ensure(as_version(3))
    harness.advance(12)
    assert len(harness.jobs) == 3


def test_failed_replacement_container_is_cancelled_and_retried() -> None:
    harness = SiteHarness()
    old = awake(harness)
    harness.call("on_evict", old)
    (failed,) = harness.jobs.keys() - {old}
    harness.call("on_unready", SiteUnready(KEY, "no answer", harness.start_container(failed, node="n3")))
    assert harness.jobs[failed].record.cancelled
    assert harness.ensure().job == old
    harness.call("on_evict", old)
    (new,) = harness.jobs.keys() - {old, failed}
    harness.pop_actions(ProbeSite)
    harness.make_ready(new, node="n3")
    assert harness.ensure().job == new


def test_starting_replacement_container_takes_over_when_old_one_exits() -> None:
    harness = SiteHarness()
    old = awake(harness)
    harness.call("on_evict", old)
    (new,) = harness.jobs.keys() - {old}
    harness.stop_container(old)
    assert (harness.ensure().phase, harness.ensure().job) == (SitePhase.STARTING, new)
    harness.make_ready(new, node="n3")
    assert harness.ensure().address


def test_drain_stops_frozen_container_and_leaves_starting_one_to_its_home() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    assert harness.call("on_evict", job) is True
    assert harness.jobs[job].record.cancelled
    harness.stop_container(job)
    assert harness.call("on_evict", harness.ensure().job) is False
    assert harness.call("on_evict", 999) is False


def test_always_on_site_restarts_automatically() -> None:
    harness = SiteHarness()
    wanted = site(always_on=True)
    harness.call("on_ensure", EnsureSite(wanted, wake=False))
    (job,) = harness.jobs
    harness.make_ready(job)
    harness.stop_container(job)
    harness.advance(0.1)
    (again,) = harness.jobs.keys() - {job}
    harness.call("on_unready", SiteUnready(KEY, "no answer", harness.start_container(again)))
    assert harness.phase() is SitePhase.BROKEN
    harness.advance(10.1)
    assert harness.phase() is SitePhase.STARTING
    with pytest.raises(OperationNotAllowed, match="always on"):
        harness.call("on_sleep", KEY)


def test_owner_can_put_site_to_sleep() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.call("on_sleep", KEY)
    harness.stop_container(job)
    harness.advance(1)
    assert (harness.phase(), len(harness.jobs)) == (SitePhase.ASLEEP, 1)


def test_hostname_index_tracks_site_changes() -> None:
    harness = SiteHarness()
    harness.ensure()
    harness.ensure(site("b:u:shimoo:2"))
    assert harness.controller.site_keys_for_host("shimoo.com.br") == [KEY, "b:u:shimoo:2"]
    harness.ensure(msgspec.structs.replace(site(), hosts=("other.br",), declared=("other.br",)))
    assert harness.controller.site_keys_for_host("shimoo.com.br") == ["b:u:shimoo:2"]
    harness.call("on_drop", "b:u:shimoo:2")
    assert harness.controller.site_keys_for_host("shimoo.com.br") == []
    assert harness.controller.site_keys_for_host("other.br") == [KEY]


def offer_of(harness: SiteHarness) -> SiteRecord:
    (move,) = harness.pop_actions(MoveSite)
    assert harness.rows["sites"][KEY] == move.offered_row != move.plain_row
    return msgspec.msgpack.decode(move.offered_row, type=SiteRecord)


def compare(harness: SiteHarness, node: str, other: SiteHarness) -> None:
    summaries = tuple(other.controller.site_summaries())
    harness.apply(harness.controller.handover.on_peer_sites, RemoteSitesReported(node, summaries))


def test_losing_copy_is_deleted_only_after_the_winner_has_merged_it() -> None:
    loser = SiteHarness()
    winner = SiteHarness(now=500.0)
    old = awake(loser)
    new = awake(winner)
    loser.now = 600.0
    loser.ensure(msgspec.structs.replace(site(weight=7), hosts=("new.br",)))
    compare(winner, "n9", loser)
    assert not winner.pop_actions(MoveSite)
    for is_taken in (False, True):
        compare(loser, "n9", winner)
        record = offer_of(loser)
        assert not loser.jobs[old].record.cancelled
        winner.apply(winner.controller.handover.on_adopt, AdoptSite(record))
        loser.apply(loser.controller.handover.on_offer_ended, SiteOfferEnded(KEY, is_taken))
        assert loser.controller.has(KEY) is not is_taken
        assert b"offered_to" not in loser.rows["sites"].get(KEY, b"")
    assert loser.jobs[old].record.cancelled
    view = winner.controller.view(KEY, winner.now)
    assert (view.job, view.weight, view.hosts) == (new, 7, ("shimoo.com.br", "new.br"))


@pytest.mark.parametrize("is_thawed_first", [True, False])
def test_deferred_write_does_not_store_a_site_that_the_receiver_has_taken(is_thawed_first: bool) -> None:
    giver = SiteHarness()
    job = awake(giver)
    giver.advance(301)
    giver.call("on_frozen", KEY, job, True)
    giver.ensure()
    receiver = SiteHarness(now=giver.now + 100)
    awake(receiver)
    if is_thawed_first:
        giver.call("on_thawed", KEY, job)
    compare(giver, "n9", receiver)
    offer_of(giver)
    del giver.rows["sites"][KEY]  # With HA, the receiver's transaction moves the row.
    if not is_thawed_first:
        giver.call("on_thawed", KEY, job)
    giver.advance(WRITE_DELAY_S)
    assert not giver.rows["sites"]


def test_site_is_offered_only_once_at_a_time() -> None:
    giver = SiteHarness()
    later = SiteHarness(now=500.0)
    awake(giver)
    awake(later)
    for node in ("n8", "n9"):
        compare(giver, node, later)
    assert offer_of(giver).offered_to == "n8"


def test_node_refuses_a_copy_that_it_could_not_keep() -> None:
    giver = SiteHarness()
    later = SiteHarness(now=500.0)
    awake(giver)
    awake(later)
    compare(giver, "n9", later)
    record = offer_of(giver)
    with pytest.raises(OperationNotAllowed, match="is handing site"):
        giver.apply(giver.controller.handover.on_adopt, AdoptSite(record))
    with pytest.raises(OperationNotAllowed, match="has a container"):
        SiteHarness().controller.handover.check_adoption(record)
    full = SiteHarness(SchedulerConfig(sites_max=1))
    full.ensure(site("b:u:shimoo:2"))
    with pytest.raises(Overloaded):
        full.controller.handover.check_adoption(SiteRecord(site()))


def test_second_instance_of_a_single_writer_needs_another_home() -> None:
    def instance(number: int, folder: str) -> Site:
        files = Files(volumes=(Volume(name="homes", target="/home", folder=folder),))
        spec = msgspec.structs.replace(site().spec, on_lost=OnLost.SINGLE, files=files)
        return msgspec.structs.replace(site(f"b:u:shimoo:{number}"), spec=spec)

    harness = SiteHarness()
    harness.ensure(instance(1, "a"))
    with pytest.raises(OperationNotAllowed, match=f"{KEY} still"):
        harness.ensure(instance(2, "a"))
    assert not harness.ensure(instance(2, "b")).update_failed
    assert harness.ensure(instance(2, "a")).update_failed
    first = harness.controller.view(KEY, harness.now).job
    harness.make_ready(first)
    for leave_home in (lambda: harness.ensure(instance(1, "c")), lambda: harness.call("on_drop", KEY)):
        leave_home()
        with pytest.raises(OperationNotAllowed, match=f"{KEY} still"):
            harness.ensure(instance(3, "a"))
    harness.stop_container(first)
    assert not harness.ensure(instance(3, "a")).update_failed


site_records = st.builds(ControlledSite, st.just(KEY), st.booleans(), st.sampled_from([0.0, 1.0, 2.0]))


@given(site_records, site_records)
def test_exactly_one_of_two_conflicting_site_controllers_yields(mine: ControlledSite, theirs: ControlledSite) -> None:
    assert loses_to(mine, "n1", theirs, "n2") is not loses_to(theirs, "n2", mine, "n1")


@given(st.permutations(["n1"] * 3 + ["n2"] * 3), st.integers(0, 50))
def test_exactly_one_of_two_nodes_that_claim_a_site_concurrently_wins(order: list[str], number: int) -> None:
    """Each node begins its claim, is received by the other node, and receives the response.

    The six steps interleave in any order.
    """
    key = f"b:u:user:{number}"
    claims = {name: SiteClaims(name) for name in ("n1", "n2")}
    steps = dict.fromkeys(claims, 0)
    responses: dict[str, SiteClaim] = {}
    keeps: set[str] = set()
    for node in order:
        other = "n2" if node == "n1" else "n1"
        steps[node] += 1
        if steps[node] == 1:
            claims[node].start(key)
        elif steps[node] == 2:
            responses[node] = SiteClaim.KEPT if other in keeps else claims[other].on_query(key, node)
        else:
            if claims[node].resolve(key, {other: responses[node]}) == node:
                keeps.add(node)
            claims[node].finish(key)
    assert len(keeps) == 1


def test_controller_assignment_is_balanced_and_stable_when_member_leaves() -> None:
    members = [f"n{number}" for number in range(10)]
    keys = [f"b:u:user{number}:1" for number in range(2000)]
    before = {key: controller_of(key, members) for key in keys}
    counts = [list(before.values()).count(member) for member in members]
    assert min(counts) > 130
    after = {key: controller_of(key, members[:-1]) for key in keys}
    assert all(before[key] == after[key] for key in keys if before[key] != "n9")


@pytest.mark.parametrize("phase", list(SitePhase))
@pytest.mark.parametrize("step", list(SiteStep))
def test_site_phase_follows_transition_table(phase: SitePhase, step: SiteStep) -> None:
    if (phase, step) in TRANSITIONS:
        assert next_phase(phase, step) is TRANSITIONS[(phase, step)]
    else:
        with pytest.raises(IllegalTransition):
            next_phase(phase, step)


def requested_resources(harness: SiteHarness, job: int) -> tuple[int, int, int]:
    spec = harness.jobs[job].spec
    return spec.request.cpu_milli, spec.request.memory_bytes >> 20, spec.limit.memory_bytes >> 20


def test_site_resource_request_follows_measured_usage_and_limit_is_unchanged() -> None:
    harness = SiteHarness()
    job = awake(harness)
    assert requested_resources(harness, job) == (10, 22, 64), "a part of the limit, until it is measured"
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True, SiteUse(16 << 20, 0))
    harness.advance(901)
    harness.stop_container(job)
    again = harness.ensure().job
    assert requested_resources(harness, again) == (10, 25, 64)
    assert harness.jobs[again].spec.limits.cpu_weight == 25, "its share of busy cores stays"


def test_restart_replaces_awake_container_without_downtime_and_stops_frozen_one() -> None:
    harness = SiteHarness()
    job = awake(harness)
    patched = msgspec.structs.replace(SPEC, image_digest="sha256:new")
    view = harness.call("on_restart", RestartSite(KEY, patched))
    assert isinstance(view, SiteView)
    assert view.job == job
    (successor,) = set(harness.jobs) - {job}
    assert harness.jobs[successor].spec.image_digest == "sha256:new"
    harness.make_ready(successor)
    again = harness.ensure(msgspec.structs.replace(site(), spec=patched))
    assert (again.phase, again.job) == (SitePhase.AWAKE, successor)
    harness.advance(301)
    harness.call("on_frozen", KEY, successor, True)
    harness.call("on_restart", RestartSite(KEY, patched))
    assert harness.jobs[successor].record.cancelled


def test_resource_request_of_new_site_follows_application_usage_even_after_restart() -> None:
    harness = SiteHarness()
    job = awake(harness, site(application="php"))
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True, SiteUse(16 << 20, 0))
    harness.advance(1)
    harness.controller = harness.make()
    harness.controller.restore(Effects(harness.now), harness.rows, harness.jobs.values())
    assert requested_resources(harness, harness.ensure(site("b:u:ana:1", "ana", application="php")).job)[1:] == (25, 64)
    assert requested_resources(harness, harness.ensure(site("b:u:bo:1", "bo", application="java")).job)[1:] == (22, 64)


def test_site_cron_runs_as_separate_job_while_site_sleeps() -> None:
    harness = SiteHarness()
    spec = msgspec.structs.replace(SPEC, env=((SITE_VARIABLE, KEY),))
    wp = msgspec.structs.replace(site(cron=("php", "wp-cron.php"), cron_s=900.0), spec=spec)
    job = awake(harness, wp)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    harness.advance(901)
    harness.stop_container(job)

    def runs() -> list[int]:
        return [id_ for id_, submitted in harness.jobs.items() if submitted.spec.argv == wp.cron]

    (first,) = runs()
    spec = harness.jobs[first].spec
    assert (spec.kind, spec.image, spec.files) == (JobKind.BATCH, SPEC.image, SPEC.files)
    assert harness.phase() is SitePhase.ASLEEP, "the site is not woken for it"
    harness.controller = harness.make()
    harness.timers.cancel(("site_cron", KEY))
    harness.controller.restore(Effects(harness.now), harness.rows, harness.jobs.values())
    harness.advance(1800)
    assert runs() == [first], "the last run still goes"
    harness.stop_container(first)
    harness.advance(900)
    assert len(runs()) == 2
    harness.ensure(site())
    harness.advance(9000)
    assert len(runs()) == 2, "it has no such work any more"


def test_site_sleeps_and_wakes_after_frozen_container_is_evicted() -> None:
    harness = SiteHarness()
    job = awake(harness)
    harness.advance(301)
    harness.call("on_frozen", KEY, job, True)
    harness.jobs[job].put(0, TaskRecord(State.PENDING, 1, "", reason="its memory was needed while it slept"))
    harness.none_runs = True
    harness.call("on_job", job)
    assert harness.phase() is SitePhase.ASLEEP
    assert harness.ensure().job != job


@pytest.mark.parametrize("user", ["shimoo", "bob"])
def test_suspension_stops_only_the_sites_of_that_user(user: str) -> None:
    harness = SiteHarness()
    harness.ensure()
    harness.make_ready(1001)
    harness.policy.suspended = frozenset({user})
    harness.call("on_suspensions", frozenset({user}))
    assert bool(harness.jobs[1001].record.cancelled) == (user == "shimoo")
    assert harness.controller.has(KEY)


def test_definition_that_the_settings_refuse_does_not_replace_the_working_one() -> None:
    harness = SiteHarness()
    harness.ensure()
    harness.make_ready(1001)
    refused = msgspec.structs.replace(SPEC, queueing=msgspec.structs.replace(SPEC.queueing, licences=("missing",)))
    view = harness.ensure(msgspec.structs.replace(site(), spec=refused))
    assert harness.controller.site(KEY).spec == SPEC
    assert "licence is not defined" in str(view)

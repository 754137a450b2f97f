"""A job that needs nodes in an operator's reservation is planned for the end of that reservation."""

from math import inf

import pytest

from scheduler.model.events import SetAccepting
from scheduler.model.settings import Reservation
from tests.scheduler.queue.mixed_site import BEGIN_S, MixedSite, Submission, job, on_nodes
from tests.scheduler.queue.tiered_cluster import OWNERS

WIDE = Submission(1, job("wide", 4, 100, on_nodes("e1", "e2"), nodes=2), 100, "ben")


def reserved(start_s: float, end_s: float, node: str = "e1") -> dict[str, Reservation]:
    window = Reservation(nodes=(node,), start_unix_s=BEGIN_S + start_s, end_unix_s=BEGIN_S + end_s, users=("ana",))
    return {f"reservation/{node}": window}


@pytest.mark.parametrize(
    "settings",
    [reserved(0, 60), reserved(40, 60), reserved(0, 30) | reserved(50, 60, "e2")],
    ids=["active", "future", "consecutive"],
)
def test_only_short_jobs_overtake_a_deferred_job(settings: dict[str, Reservation]) -> None:
    work = [
        WIDE,
        Submission(4, job("long", 1, 3600, on_nodes("e1", "e2")), 3600),
        Submission(5, job("short", 1, 10, on_nodes("e2")), 10),
    ]
    assert MixedSite(work, settings, 200).starts_s == pytest.approx({"short": 5, "wide": 60, "long": 160}, abs=1)


def test_next_job_keeps_its_planned_start() -> None:
    work = [
        Submission(0, job("running", 1, 50, on_nodes("e2")), 50),
        WIDE,
        Submission(2, job("next", 4, 100, on_nodes("e2")), 100),
        Submission(3, job("small", 1, 500, on_nodes("e2")), 500),
    ]
    expected_s = {"running": 0, "next": 50, "small": 150}
    assert MixedSite(work, reserved(0, 9000), 200).starts_s == pytest.approx(expected_s, abs=1)


def test_deferred_job_delays_neither_services_nor_the_jobs_of_the_reservation() -> None:
    inside = Submission(4, job("inside", 4, 3600, reservation="e1"), 10)
    service = Submission(20, job("service", 1, inf, on_nodes("e2")), inf)
    starts_s = MixedSite([WIDE, inside, service], reserved(0, 60), 30).starts_s
    assert starts_s == pytest.approx({"inside": 4, "service": 20}, abs=1)


@pytest.mark.parametrize(("until_s", "stopped"), [(55, set()), (65, {"guest"})])
def test_deferred_job_preempts_only_after_the_reservation(until_s: float, stopped: set[str]) -> None:
    work = [
        Submission(0, job("guest", 4, 900, on_nodes("e2")), 900),
        Submission(1, job("wide", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100, "ben"),
    ]
    assert MixedSite(work, OWNERS | reserved(0, 60), until_s).stopped == stopped


def test_deferred_job_starts_when_another_node_becomes_available() -> None:
    wide = Submission(5, job("wide", 4, 100, on_nodes("e1", "e2", "w1"), nodes=2), 100, "ben")
    site = MixedSite([wide], reserved(0, 9000), 1)
    site.post(site.hosts["w1"], SetAccepting(accepting=False))
    site.kernel.run_until(BEGIN_S + 20)
    site.post(site.hosts["w1"], SetAccepting(accepting=True))
    site.kernel.run_until(BEGIN_S + 30)
    assert site.starts_s == pytest.approx({"wide": 20}, abs=2)

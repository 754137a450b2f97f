"""A waiting job affects only the resources that it could use."""

from math import inf
from random import Random
from typing import Any

import pytest

from scheduler.model.settings import Account, Licence, Preemption, PreemptMode, Qos, User
from tests.scheduler.queue.mixed_site import (
    NODES,
    SELECTORS,
    MixedSite,
    Submission,
    backlog,
    job,
    on_nodes,
    selection,
    settings_for,
)
from tests.scheduler.queue.tiered_cluster import OWNERS

SEEDS = [pytest.param(seed, marks=pytest.mark.slow) for seed in range(4)]


def stream(rng: Random, until_s: float, **options: Any) -> list[Submission]:
    """Return more small jobs than the east nodes or the licences can run."""
    times_s = range(1, int(until_s), 8)
    return [Submission(at_s, job(f"small-{at_s}", 1, 150, **options), rng.uniform(80, 140)) for at_s in times_s]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("selector", SELECTORS)
def test_workloads_on_disjoint_nodes_start_as_they_would_alone(selector: str, seed: int) -> None:
    rng = Random(f"{selector} {seed}")
    east = backlog(rng, "east", "ana", selection(selector, "east"))
    west = backlog(rng, "west", "ben", selection(selector, "west"))
    runs = (MixedSite(work, settings_for(selector), 6000).starts_s for work in (east, west, east + west))
    east_alone, west_alone, together = runs
    assert len(together) == len(east + west)
    assert together == pytest.approx(east_alone | west_alone, abs=1)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "options",
    [
        {"cores": 4, "where": on_nodes("e1")},
        {"cores": 4, "nodes": 2, "partition": "east"},
        {"cores": 4, "nodes": 2, "gpu": "east", "partition": "owner"},
        {"cores": 4, "where": on_nodes("e1"), "licences": {"solver": 5}},
        {"cores": 1, "licences": {"solver": 6}},
        {"cores": 100},
    ],
    ids=["behind-service", "gang", "no-victim", "with-licences", "licence-of-service", "too-large"],
)
def test_job_that_cannot_start_changes_no_other_start(options: dict[str, Any], seed: int) -> None:
    service = job("service", 1, inf, on_nodes("e1"), partition="owner", licences={"solver": 1})
    work = backlog(Random(seed), "east", "ana", {"partition": "east", "licences": {"solver": 1}})
    work = [
        Submission(0, service, inf),
        *(row for row in work if not row.spec.gang or row.spec.request.cpu_milli < 4000),
    ]
    stuck = Submission(2, job("stuck", limit_s=100, **options), 50, "ben")
    without = MixedSite(work, OWNERS, 5000).starts_s
    assert len(without) == len(work)
    assert MixedSite([*work, stuck], OWNERS, 5000).starts_s == pytest.approx(without, abs=1)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("selector", [*SELECTORS, "overlap", "licence"])
def test_wide_job_starts_under_a_stream_of_small_jobs(selector: str, seed: int) -> None:
    if selector == "overlap":
        small = wide = {"where": on_nodes("w1", *NODES["east"])}
    elif selector == "licence":
        small = {"licences": {"solver": 1}}
        wide = {"licences": {"solver": 3}}
    else:
        small = wide = selection(selector, "east")
    west = selection(selector if selector in SELECTORS else "partition", "west")
    work = [Submission(0, job(name, 8, 9000, nodes=3, **west), 8000, "ben") for name in ("running", "waiting")]
    work.append(Submission(50, job("wide", 4, 100, nodes=2, **wide), 50, "ben"))
    site = MixedSite(work + stream(Random(seed), 500, **small), settings_for(selector), 500)
    assert site.starts_s.get("wide", inf) < 50 + 2 * 150


@pytest.mark.parametrize(("limit_s", "expected_s"), [(100, 100), (950, 1200)], ids=["before", "after"])
def test_head_is_planned_around_a_better_head_on_a_common_node(limit_s: float, expected_s: float) -> None:
    work = [
        Submission(0, job("on-w1", 8, 1000, on_nodes("w1")), 1000),
        Submission(0, job("on-e2", 1, 100, on_nodes("e2")), 100),
        Submission(1, job("first", 4, 200, on_nodes("w1", "e1"), nodes=2), 200),
        Submission(2, job("second", 4, limit_s, on_nodes("e1", "e2"), nodes=2), 50),
        Submission(3, job("long", 1, 5000, on_nodes("e2")), 4000),
        Submission(4, job("medium", 1, 500, on_nodes("e2")), 400),
    ]
    starts_s = MixedSite(work, {}, 1500).starts_s
    assert (starts_s["first"], starts_s["second"]) == pytest.approx((1000, expected_s), abs=1)
    assert (starts_s["medium"] < 5) == (expected_s > 500)


def test_short_job_borrows_a_held_licence() -> None:
    work = [
        Submission(0, job("running", 1, 300, licences={"solver": 3}), 300),
        Submission(1, job("wide", 1, 100, licences={"solver": 5}), 100, "ben"),
        Submission(2, job("spare", 1, 900, licences={"solver": 1}), 900),
        Submission(3, job("long", 1, 900, licences={"solver": 1}), 900),
        Submission(4, job("short", 1, 100, licences={"solver": 2}), 100),
    ]
    expected_s = {"running": 0, "spare": 2, "short": 4, "wide": 300, "long": 400}
    assert MixedSite(work, {}, 500).starts_s == pytest.approx(expected_s, abs=1)


@pytest.mark.parametrize(("limit_s", "stopped"), [(100, {"guest-e1", "guest-w1"}), (5000, {"guest-w1"})])
def test_each_head_preempts_unless_it_would_delay_a_better_one(limit_s: float, stopped: set[str]) -> None:
    work = [
        Submission(0, job("guest-e1", 4, 900, on_nodes("e1")), 900),
        Submission(0, job("guest-w1", 8, 900, on_nodes("w1")), 900),
        Submission(0, job("own-e2", 4, 1000, on_nodes("e2"), partition="owner"), 1000),
        Submission(0, job("own-w2", 8, 9000, on_nodes("w2"), partition="owner"), 9000),
        Submission(1, job("first", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100),
        Submission(2, job("overlapping", 4, limit_s, on_nodes("e1", "w2"), partition="owner"), 100, "ben"),
        Submission(3, job("disjoint", 8, 100, on_nodes("w1"), partition="owner"), 100, "ben"),
    ]
    site = MixedSite(work, OWNERS, 30)
    assert site.stopped == stopped
    assert "disjoint" in site.starts_s
    assert ("overlapping" in site.starts_s) == ("guest-e1" in stopped)


@pytest.mark.parametrize(
    ("by_qos", "waiting", "stopped", "started"),
    [
        (False, ["normal"], {"guest"}, {"normal"}),
        (True, ["normal"], set(), set()),
        (True, ["normal", "owner"], {"guest"}, {"owner"}),
        (True, ["urgent", "owner"], {"guest"}, {"owner"}),
    ],
)
def test_qos_preempts_only_its_list(by_qos: bool, waiting: list[str], stopped: set[str], started: set[str]) -> None:
    settings = {
        "qos/guest": Qos(),
        "qos/low": Qos(),
        "qos/owner": Qos(preempts=("guest",)),
        "qos/urgent": Qos(preempts=("low",)),
        "account/lab": Account(qos=("normal", "guest", "owner", "urgent")),
        "user/ana": User(account="lab"),
        "preemption/default": Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0, by_qos=by_qos),
    }
    work = [
        Submission(0, job("guest", 2, 900, on_nodes("e1"), qos="guest"), 900),
        Submission(1, job("younger", 2, 900, on_nodes("e1")), 900),
        *(Submission(at_s, job(qos, 2, 100, on_nodes("e1"), qos=qos), 100) for at_s, qos in enumerate(waiting, 2)),
    ]
    site = MixedSite(work, settings, 30)
    assert site.stopped == stopped
    assert site.starts_s.keys() & waiting == started


@pytest.mark.parametrize("free_s", [50.3, 51.3])
def test_gang_preempts_as_soon_as_its_last_node_is_free(free_s: float) -> None:
    work = [
        Submission(0, job("guest", 4, 900, on_nodes("e1")), 900),
        Submission(0, job("own", 4, 100, on_nodes("e2"), partition="owner"), free_s),
        Submission(1, job("gang", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100),
        Submission(2, job("later", 4, 100, on_nodes("e2"), partition="owner"), 100),
    ]
    assert MixedSite(work, OWNERS, 60).starts_s.get("gang") == pytest.approx(free_s, abs=1)


def test_licence_is_held_for_the_first_of_equal_jobs() -> None:
    work = [
        Submission(0, job("running", 1, 300, licences={"solver": 3}), 300),
        Submission(1, job("first", 1, 100, licences={"solver": 6}), 100),
        Submission(2, job("between", 1, 900, licences={"solver": 1}), 900),
        Submission(3, job("last", 1, 100, licences={"solver": 6}), 100),
    ]
    expected_s = {"running": 0, "first": 300, "between": 400}
    assert MixedSite(work, {}, 500).starts_s == pytest.approx(expected_s, abs=1)


def test_held_licence_is_lent_until_all_licences_of_the_head_are_free() -> None:
    work = [
        Submission(0, job("running", 1, 300, licences={"solver": 6}), 300),
        Submission(1, job("head", 1, 100, licences={"solver": 1, "mesher": 1}), 100),
        Submission(2, job("short", 1, 100, licences={"mesher": 1}), 100),
    ]
    site = MixedSite(work, {"licence/mesher": Licence(count=1)}, 310)
    assert site.starts_s == pytest.approx({"running": 0, "short": 2, "head": 300}, abs=1)

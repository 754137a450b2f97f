"""A job behind a head that cannot preempt enough may preempt if it does not delay that head."""

import pytest

from scheduler.model.settings import Account, Preemption, PreemptMode, Qos, User
from tests.scheduler.queue.mixed_site import MixedSite, Submission, job, on_nodes
from tests.scheduler.queue.tiered_cluster import OWNERS

BY_QOS = {
    "qos/low": Qos(),
    "qos/mid": Qos(preempts=("low",)),
    "qos/high": Qos(preempts=("mid",)),
    "account/lab": Account(qos=("normal", "low", "mid", "high")),
    "user/ana": User(account="lab"),
    "preemption/default": Preemption(mode=PreemptMode.REQUEUE, run_min_s=0.0, by_qos=True),
}
E1 = on_nodes("e1")


@pytest.mark.parametrize("head_qos", ["mid", "high"])
@pytest.mark.parametrize(("limit_s", "preempts"), [(60, True), (3000, False)])
def test_job_preempts_if_it_finishes_before_the_head_can_start(head_qos: str, limit_s: float, preempts: bool) -> None:
    work = [
        Submission(0, job("normal", 2, 1800, E1), 1800),
        Submission(0, job("low", 2, 1800, E1, qos="low"), 1800),
        Submission(1, job("head", 4, 100, E1, qos=head_qos), 100),
        Submission(2, job("later", 2, limit_s, E1, qos="mid"), 50),
    ]
    site = MixedSite(work, BY_QOS, 10)
    assert site.stopped == ({"low"} if preempts else set())
    assert ("later" in site.starts_s) == preempts


@pytest.mark.parametrize(("limit_s", "overtakes"), [(50, True), (500, False)])
def test_job_does_not_delay_the_preemption_of_the_head(limit_s: float, overtakes: bool) -> None:
    work = [
        Submission(0, job("guest", 4, 900, E1), 900),
        Submission(0, job("own", 4, 100, on_nodes("e2"), partition="owner"), 100),
        Submission(1, job("head", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100),
        Submission(2, job("later", 4, limit_s, E1, partition="owner"), limit_s),
    ]
    starts_s = MixedSite(work, OWNERS, 110).starts_s
    assert starts_s.get("head") == pytest.approx(100, abs=3)
    assert ("later" in starts_s) == overtakes


def test_job_does_not_overtake_a_head_that_waits_for_run_min() -> None:
    work = [
        Submission(0, job("old", 2, 900, E1), 900),
        Submission(70, job("young", 2, 900, E1), 900),
        Submission(71, job("head", 4, 100, E1, partition="owner"), 100),
        Submission(72, job("later", 2, 500, E1, partition="owner"), 500),
    ]
    settings = OWNERS | {"preemption/default": Preemption(mode=PreemptMode.REQUEUE, run_min_s=60.0)}
    assert MixedSite(work, settings, 140).starts_s.get("head") == pytest.approx(130, abs=3)


def test_no_task_is_preempted_for_a_job_that_would_delay_the_preemption_of_the_head() -> None:
    work = [
        Submission(0, job("guest", 4, 900, E1), 900),
        Submission(0, job("own", 4, 100, on_nodes("e2"), partition="owner"), 100),
        Submission(1, job("head", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100),
        Submission(2, job("later", 4, 500, E1, partition="owner"), 500),
    ]
    assert MixedSite(work, OWNERS, 90).stopped == set()


@pytest.mark.parametrize("run_min_s", [0.0, 60.0])
@pytest.mark.parametrize(("limit_s", "overtakes"), [(50, True), (500, False)])
def test_backfill_ends_before_the_head_can_preempt(run_min_s: float, limit_s: float, overtakes: bool) -> None:
    work = [
        Submission(0, job("guest", 4, 900, E1), 900),
        Submission(0, job("own", 2, 100, on_nodes("e2"), partition="owner"), 100),
        Submission(1, job("head", 4, 100, on_nodes("e1", "e2"), nodes=2, partition="owner"), 100),
        Submission(2, job("later", 2, limit_s, on_nodes("e2"), partition="owner"), limit_s),
    ]
    settings = OWNERS | {"preemption/default": Preemption(mode=PreemptMode.REQUEUE, run_min_s=run_min_s)}
    starts_s = MixedSite(work, settings, 110).starts_s
    assert starts_s.get("head") == pytest.approx(100, abs=3)
    assert ("later" in starts_s) == overtakes


def test_end_of_a_victim_does_not_advance_the_plan_of_the_head() -> None:
    work = [
        Submission(0, job("guest", 2, 30, E1), 30),
        Submission(0, job("own", 1, 100, E1, partition="owner"), 100),
        Submission(1, job("head", 4, 100, E1, partition="owner"), 100),
        Submission(2, job("later", 1, 80, E1, partition="owner"), 80),
    ]
    assert "later" in MixedSite(work, OWNERS, 10).starts_s

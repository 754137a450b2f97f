"""A task returns its node, its quotas and its licences together, when it has exited."""

import pytest

from scheduler.model.events import CancelJob, GossipReceived
from scheduler.model.gossip import REPORT_KEY, encode_gossip
from scheduler.model.job import State
from scheduler.model.messages import QuotaReturned, QuotaTaskEnded
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence, User
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from scheduler.queue.quota_returns import TIMEOUT_S
from tests.scheduler.cluster import Cluster, replace_spec
from tests.scheduler.queue.leader_harness import CAPACITY, LeaderHarness, placements_in
from tests.scheduler.queue.mixed_site import MixedSite, Submission, job, on_nodes
from tests.scheduler.queue.tiered_cluster import set_setting

EXHAUSTED = (("licence/undefined", Resources(extra=(("tasks", 1),))),)


@pytest.mark.parametrize("names", [("e1",), ("e1", "e2")], ids=["task", "gang"])
@pytest.mark.parametrize("limit", ["quota", "licence"])
@pytest.mark.parametrize(("limited", "rival"), [("ana", "ben"), ("ben", "ana")], ids=["at-leader", "at-other-home"])
def test_job_at_its_limit_is_not_overtaken(limited: str, rival: str, limit: str, names: tuple[str, ...]) -> None:
    where = on_nodes(*names)
    licences = {"solver": 6 // len(names)} if limit == "licence" else {}
    settings = {f"user/{limited}": User(running_jobs_max=1)} if limit == "quota" else {}
    work = [
        Submission(number, job(f"a{number}", 4, 60, where, len(names), licences=licences), 10, limited)
        for number in range(3)
    ]
    work += [Submission(number, job(f"b{number}", 4, 60, where), 10, rival) for number in (3, 4)]
    starts_s = MixedSite(work, settings, 35).starts_s
    assert [starts_s.get(name) for name in ("a0", "a1", "a2", "b3")] == pytest.approx([0, 10, 20, 30], abs=0.9)


def test_cancelled_task_has_its_licence_until_it_exits() -> None:
    cluster = Cluster(run_mean_s=1e6)
    set_setting(cluster, "licence/tool", Licence(count=1))
    cluster.run(15)
    spec = replace_spec(stop_grace_s=20.0, queueing=Queueing(licences={"tool": 1}))
    cancelled = cluster.submit("n2", spec)
    waiting = cluster.submit("n3", spec)
    cluster.run(3)
    home = cluster.world.hosts["n2"]
    home.request(CancelJob(cancelled, home.unix()), lambda _: None)
    cluster.run(19)
    assert cluster.agent("n3").job(waiting).state is State.PENDING
    cluster.run(3)
    assert cluster.agent("n3").job(waiting).state is State.RUNNING


@pytest.mark.parametrize("is_returned_first", [True, False])
def test_early_or_lost_return_does_not_strand_capacity(is_returned_first: bool) -> None:
    leader = LeaderHarness(nodes=("n2",)).begin()
    leader.report("n2", cpu=1000)
    leader.report_pending("n2", 2002)
    id_ = AllocationId(1002, 0, 1)
    if is_returned_first:
        leader.receive("n2", QuotaReturned((id_,)))
    leader.receive("n2", QuotaTaskEnded(id_, "n2", CAPACITY, EXHAUSTED))
    assert bool(placements_in(leader.report("n2"))) == is_returned_first
    leader.wait(TIMEOUT_S)
    assert placements_in(leader.sent)


def test_gossip_that_overtakes_the_exit_frees_no_capacity_at_once() -> None:
    leader = LeaderHarness(nodes=("n2",)).begin()
    leader.report("n2", cpu=1000, containers=1)
    leader.report_pending("n2", 2002, draws=EXHAUSTED)
    leader.report_pending("n2", 3002)
    idle = Report("n2", number=2, boot_epoch=1, sequence=9, capacity=CAPACITY, allocatable=CAPACITY)
    assert not placements_in(leader.handle(GossipReceived("n2", REPORT_KEY, encode_gossip(idle))))
    assert placements_in(leader.wait(TIMEOUT_S))

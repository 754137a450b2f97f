"""Tests for the removal of a host and the handover of its ledger, with a real store and scheduler."""

import pytest
import trio
from msgspec.structs import replace

from node.base.errors import LedgerUnreachable
from node.driver.driver import SchedulerDriver
from node.driver.host_list import HostList
from node.driver.host_removal import DEPENDENCY_POLL_S, HostRemoval
from node.driver.recorded_homes import READ_WAIT_S, RecordedHomes, load_scheduler
from node.driver.usage_copies import UsageCopies, without_copies_of
from scheduler import Scheduler, SchedulerConfig
from scheduler.home.dependencies import evaluate
from scheduler.model.events import BeginTimeline, MemberFailed, MemberUp, SubmitJob
from scheduler.model.spec.queueing import After, Dependency
from tests.node.store.nodes import lone_store
from tests.scheduler.cluster import SPEC, Cluster


def ledger(*, finished: bool):
    """Return the rows of a home that has run one job to its end, and the usage of that job."""
    cluster = Cluster(nodes=1)
    cluster.world.hosts["n1"].post(BeginTimeline("first"))
    cluster.submit("n1")
    cluster.run(30)
    if not finished:
        cluster.submit("n1")
    return cluster.world.hosts["n1"].disk, cluster.agent("n1").usage()


class Remover:
    def __init__(self, read):
        self.store = lone_store()
        self.machine = Scheduler(SchedulerConfig(), "n2", 2, 1, 0)
        self.machine.restore(trio.current_time(), 0.0, {})
        self.driver = SchedulerDriver(self.machine, None)
        self.hosts, usage = HostList(self.store, None, lambda: {"n1"}), UsageCopies(self.store, self.driver)
        usage.follow()
        self.removal = HostRemoval(self.hosts, usage, self.driver, read)
        self.remove = self.removal.remove


async def never(_home):
    await trio.sleep_forever()


@pytest.mark.parametrize("finished", [True, False])
async def test_repeated_removal_stores_the_usage_once_and_records_unfinished_work(finished):
    rows, usage = ledger(finished=finished)

    async def read(_home):
        return rows

    node = Remover(read)
    assert node.hosts.names() == ["n1"]
    for _ in range(2):
        await node.remove("n1")
    assert (node.hosts.names(), node.hosts.removed()["n1"].has_work) == ([], not finished)
    assert node.machine.usage_without(["n2"]) == usage != []
    records = list(node.store.cache.replica.records())
    assert {copy.kind for copy in without_copies_of([], records)} == {"hosts", "usage"}
    assert {copy.kind for copy in without_copies_of([rows], records)} == {"hosts"}, "a restore would count it twice"


@pytest.mark.parametrize("has_ledger", [True, False])
async def test_dependencies_on_jobs_of_a_removed_host_are_resolved(has_ledger, autojump_clock):
    rows, _ = ledger(finished=True)

    async def read(_home):
        return rows if has_ledger else None

    node = Remover(read)
    node.driver.post(MemberUp("n1", 1, 1))
    node.driver.post(MemberFailed("n1"))
    await node.remove("n1")
    (finished,) = (await load_scheduler(SchedulerConfig(), "n1", rows))._parts.home.jobs.values()
    kinds = After.OK, After.NOT_OK, After.ANY
    for kind in kinds:
        spec = replace(SPEC, queueing=replace(SPEC.queueing, after=(Dependency(kind, finished.id),)))
        node.driver.post(SubmitJob(finished.record.owner, spec, 0.0))

    def states():
        eligibility = node.machine._parts.home.eligibility
        progress = eligibility.job_watches.progress((finished.id, None), finished.record.owner)
        return [evaluate(Dependency(kind, finished.id), progress, 0.0).value for kind in kinds]

    assert states() == ["waits"] * 3
    with trio.move_on_after(2 * DEPENDENCY_POLL_S):
        await node.removal.resolve_dependencies()
    assert states() == ["met" if has_ledger else "never", "never", "met"]


async def test_removal_without_a_quorum_is_refused_and_has_no_effect(autojump_clock):
    node = Remover(never)
    with pytest.raises(LedgerUnreachable, match="Cannot remove n1"):
        await node.remove("n1")
    assert node.hosts.names() == ["n1"]


async def test_job_queries_do_not_wait_long_for_an_etcd_without_a_quorum(autojump_clock):
    homes = RecordedHomes(never, SchedulerConfig(), None, None)
    async with trio.open_nursery() as nursery:
        for name in ("n1", "n2", "n3"):
            nursery.start_soon(homes.jobs_of, name)
    assert trio.current_time() == READ_WAIT_S

"""A job list in a large cluster calls only the nodes that can have a matching job."""

import time

import trio

from node.driver import home_activity
from node.driver.home_activity import HomeActivity
from scheduler import Scheduler, SchedulerConfig
from scheduler.model.events import CancelJob, SubmitJob
from scheduler.model.job import State
from scheduler.queries.job_list import JobFilter
from tests.node.store.nodes import lone_store
from tests.scheduler.cluster import SPEC

NODES = [f"n{number}" for number in range(1, 31)]
UNFINISHED = JobFilter(states=frozenset({State.PENDING, State.RUNNING}))


async def test_list_calls_a_home_only_while_it_can_have_matching_jobs(autojump_clock, nursery):
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    machine.restore(trio.current_time(), time.time(), {})
    activity = HomeActivity("n1", lone_store(), machine)
    nursery.start_soon(activity.run)

    def homes(job_filter: JobFilter) -> set[str]:
        return activity.homes_for(job_filter, NODES, NODES)

    assert homes(UNFINISHED) == set(NODES), "the records may be incomplete just after a start"
    await trio.sleep(60)
    assert homes(JobFilter()) == set()
    assert activity.homes_for(UNFINISHED, NODES, NODES[:-1]) == {"n30"}
    assert activity.homes_for(UNFINISHED, NODES[:3], NODES) == set(NODES[:3])
    job = machine.handle(trio.current_time(), SubmitJob("ana", SPEC, time.time())).answer
    activity.on_job_changed()
    assert homes(UNFINISHED) == {"n1"}
    await trio.sleep(2 * home_activity.IDLE_S)
    assert homes(UNFINISHED) == {"n1"}, "the job still waits"
    machine.handle(trio.current_time(), CancelJob(job, time.time()))
    await trio.sleep(2 * home_activity.IDLE_S)
    assert homes(UNFINISHED) == homes(JobFilter(active_since_unix_s=time.time() + 3600)) == set()
    assert homes(JobFilter()) == homes(JobFilter(active_since_unix_s=time.time() - 3600)) == {"n1"}

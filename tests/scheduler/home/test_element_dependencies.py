"""A job can depend on one element of an array."""

import pytest
from msgspec.structs import replace

from scheduler.model.events import CancelJob
from scheduler.model.job import ArrayRange, State
from scheduler.model.spec.queueing import After, Dependency, Queueing
from tests.scheduler.cluster import SPEC, Cluster


@pytest.mark.parametrize("home", ["n1", "n2"])
def test_dependency_follows_only_its_element(home: str) -> None:
    cluster = Cluster(run_mean_s=1e6)
    array = cluster.submit("n1", replace(SPEC, array=ArrayRange(0, 1)))
    targets = [(After.NOT_OK, 1), (After.ANY, 1), (After.OK, 1), (After.ANY, 0), (After.ANY, None)]
    specs = [replace(SPEC, queueing=Queueing(after=(Dependency(kind, array, task=task),))) for kind, task in targets]
    jobs = [cluster.submit(home, spec) for spec in specs]
    cluster.run(10)
    assert {cluster.agent(home).job_state(job) for job in jobs} == {State.PENDING}
    cluster.world.hosts["n1"].request(CancelJob(array, 0.0, tasks=((1, 1),)), lambda _: None)
    cluster.run(30)
    assert [cluster.agent(home).job_state(job) for job in jobs] == [State.RUNNING] * 2 + [State.PENDING] * 3

"""Tests for migrating services off a drained node.

There is no downtime if another node has capacity. A `single` service never has two running attempts.
"""

import msgspec
import pytest

from scheduler.model.condition import Condition, HealthState
from scheduler.model.events import CancelJob, Drain, RequeueJob, SetSetting
from scheduler.model.job import JobKind, JobSpec, OnLost, State
from scheduler.model.resources import Resources
from scheduler.model.settings import Licence
from scheduler.model.spec.health import Health
from scheduler.model.spec.life import Life
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import AllocationId
from tests.scheduler.cluster import SPEC
from tests.scheduler.executor.health_check_cluster import HealthCheckCluster

STEP_S = 0.05
SERVICE = msgspec.structs.replace(SPEC, kind=JobKind.SERVICE, stop_grace_s=1.0)
CHECKED = msgspec.structs.replace(SERVICE, life=Life(health=Health(command=("true",))))
LICENSED = msgspec.structs.replace(SERVICE, queueing=Queueing(licences={"tool": 1}))
SINGLE = msgspec.structs.replace(SERVICE, on_lost=OnLost.SINGLE)


class HandoverCluster(HealthCheckCluster):
    """A cluster with a service whose home is n2 and that runs on another node, which `drain` drains."""

    def __init__(self, spec: JobSpec = SERVICE, **config: object) -> None:
        super().__init__(**config)
        host = self.world.hosts["n1"]
        host.request(SetSetting("licence/tool", Licence(count=1), host.unix()), lambda _: None)
        self.run(5.0)
        self.service = self.submit("n2", spec)
        self.run(2.0)
        while self.task(self.service).node == "n2":
            home = self.world.hosts["n2"]
            home.request(CancelJob(self.service, home.unix()), lambda _: None)
            self.run(4.0)
            self.service = self.submit("n2", spec)
            self.run(2.0)
        self.drained = self.task(self.service).node

    def drain(self, deadline_s: float | None = None) -> None:
        host = self.world.hosts[self.drained]
        host.post(Drain(deadline_s, host.unix()))

    def running_attempts(self) -> list[AllocationId]:
        """Return the service's running attempts, oldest first."""
        return sorted(
            id_
            for host in self.world.hosts.values()
            for id_, container in host.containers.items()
            if id_.job == self.service and container.running and container.result is None
        )

    def running_counts(self, seconds: float) -> set[int]:
        """Run for `seconds` and return the observed numbers of concurrently running attempts."""
        numbers = set()
        for _ in range(round(seconds / STEP_S)):
            self.run(STEP_S)
            numbers.add(len(self.running_attempts()))
        return numbers


def test_replacement_starts_before_old_attempt_is_stopped() -> None:
    cluster = HandoverCluster()
    cluster.drain()
    assert cluster.running_counts(10.0) == {1, 2}
    task = cluster.task(cluster.service)
    assert task.node != cluster.drained
    assert (task.state, task.attempt, cluster.running_attempts()) == (
        State.RUNNING,
        2,
        [AllocationId(cluster.service, 0, 2)],
    )
    record = cluster.agent("n2")._parts.home.job(cluster.service).tasks[0]
    assert (record.tries, record.leaving) == (0, "")


def test_old_attempt_stops_only_when_replacement_is_healthy() -> None:
    cluster = HandoverCluster(CHECKED)
    cluster.report_condition(cluster.service, Condition(health=HealthState.HEALTHY))
    cluster.drain()
    cluster.run(30.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [1, 2]
    cluster.report_condition(cluster.service, Condition(health=HealthState.HEALTHY))
    cluster.run(3.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [2]


@pytest.mark.parametrize("deadline_s", [8.0, None])
def test_overlap_is_bounded_by_drain_deadline_and_handover_timeout(deadline_s: float | None) -> None:
    cluster = HandoverCluster(CHECKED, handover_s=20.0)
    cluster.drain(deadline_s)
    cluster.run(6.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [1, 2]
    cluster.run(6.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == ([2] if deadline_s else [1, 2])
    cluster.run(12.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [2]


@pytest.mark.parametrize("facts", [{"spec": SINGLE}, {"spec": LICENSED}, {"handover_s": 0.0}])
def test_service_stops_first_if_at_most_once_or_licensed_or_handover_is_disabled(facts: dict[str, object]) -> None:
    cluster = HandoverCluster(**facts)  # type: ignore[arg-type]
    cluster.drain()
    assert cluster.running_counts(20.0) == {0, 1}
    assert cluster.task(cluster.service).node != cluster.drained
    assert cluster.task(cluster.service).state is State.RUNNING


def test_service_stops_first_if_no_other_node_has_capacity() -> None:
    cluster = HandoverCluster()
    for home in ("n1", "n2", "n3"):
        for _ in range(4):
            cluster.submit(home, msgspec.structs.replace(SERVICE, request=Resources(250, 1 << 20)))
    cluster.run(2.0)
    cluster.drain()
    cluster.run(5.0)
    assert cluster.running_attempts() == []
    assert cluster.task(cluster.service).state is State.PENDING


def test_home_restart_during_handover_still_stops_old_attempt() -> None:
    cluster = HandoverCluster(CHECKED)
    cluster.drain()
    cluster.run(3.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [1, 2]
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n2"].start()
    cluster.run(30.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [2]


@pytest.mark.parametrize("wish", ["cancel", "requeue"])
def test_cancel_and_requeue_during_handover_stop_both_attempts(wish: str) -> None:
    cluster = HandoverCluster(CHECKED)
    cluster.drain()
    cluster.run(3.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == [1, 2]
    host = cluster.world.hosts["n2"]
    host.request(
        CancelJob(cluster.service, host.unix()) if wish == "cancel" else RequeueJob(cluster.service), lambda _: None
    )
    cluster.run(10.0)
    assert [id_.attempt for id_ in cluster.running_attempts()] == ([] if wish == "cancel" else [3])

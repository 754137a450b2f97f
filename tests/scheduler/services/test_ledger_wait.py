"""An instance that has exited waits briefly for its node to reach etcd again."""

import pytest

from scheduler.model.events import ResourcesMeasured
from scheduler.model.report import LEDGER_UNREACHABLE
from scheduler.model.resources import Resources
from scheduler.model.task import Result
from scheduler.services.restart_spread import LEDGER_WAIT_S_MAX
from tests.scheduler.services.service_cluster import ServiceCluster, running


@pytest.mark.parametrize(("fault", "running_early"), [(LEDGER_UNREACHABLE, 2), ("its disk is full", 3)])
def test_wait_is_bounded_and_only_for_the_ledger(fault: str, running_early: int) -> None:
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n2"]
    host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels, fault=fault))
    cluster.advance(2)
    (id_,) = host.containers
    host.runtime.end(id_, Result(exit_code=1))

    cluster.advance(5)
    assert len(running(cluster)) == running_early
    cluster.advance(LEDGER_WAIT_S_MAX)
    assert len(running(cluster)) == 3

"""An instance that must stay stopped is subtracted from the replicas once, also across a controller's failover."""

import pytest
from msgspec.structs import replace

from scheduler.model.job import Constraint, Operator
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import ROOT_TARGET, Files, Volume
from scheduler.model.spec.life import Life
from scheduler.model.system_container import POWEROFF_EXIT_CODE
from tests.scheduler.services.service_cluster import ServiceCluster, exit_all, running, version

BASE = replace(version(1), life=Life(), constraints=(Constraint("node", Operator.IN, ("n2",)),))
NO_RESTART = replace(BASE, deploy=Deploy(no_restart=True))
MAY_COMPLETE = replace(BASE, deploy=Deploy(may_complete=True))
CONTAINER = replace(BASE, files=Files(volumes=(Volume("own", ROOT_TARGET, "box"),)))


def deploy(cluster, spec):
    cluster.request(cluster.deploy_event(spec, 1))
    cluster.until(lambda: running(cluster) == ["1"] and cluster.healthy(1))
    cluster.advance(3.0)


@pytest.mark.parametrize("delay_s", [0.5, 25.0], ids=["during", "after"])
@pytest.mark.parametrize(
    ("spec", "code", "remaining"),
    [(NO_RESTART, 1, 0), (MAY_COMPLETE, 0, 0), (MAY_COMPLETE, 1, 1), (CONTAINER, POWEROFF_EXIT_CODE, 0)],
)
def test_restart_policy_applies_to_an_adopted_instance(spec, code, remaining, delay_s):
    cluster = ServiceCluster(lost_grace_s=3.0)
    deploy(cluster, spec)
    cluster.world.hosts["n1"].lose_power()
    cluster.advance(delay_s)
    exit_all(cluster, code)
    cluster.advance(30.0)
    service = cluster.show("n2").service
    assert service.keeper != "n1"
    assert len(running(cluster)) == service.replicas == remaining
    assert bool(service.final_failure) == (spec is NO_RESTART)


def test_new_controller_does_not_count_an_exit_again():
    cluster = ServiceCluster(lost_grace_s=3.0)
    deploy(cluster, NO_RESTART)
    exit_all(cluster, 1)
    cluster.until(lambda: cluster.show().service.replicas == 0)
    deploy(cluster, NO_RESTART)
    cluster.world.hosts["n1"].lose_power()
    cluster.advance(30.0)
    assert cluster.show("n2").service.keeper != "n1"
    assert running(cluster) == ["1"]


def test_failed_update_does_not_run_a_completed_version_again():
    cluster = ServiceCluster()
    deploy(cluster, NO_RESTART)
    exit_all(cluster, 0)
    cluster.until(lambda: cluster.show().service.replicas == 0)

    cluster.request(cluster.deploy_event(replace(NO_RESTART, env=version(2).env), 1))
    cluster.until(lambda: running(cluster) == ["2"])
    exit_all(cluster, 1)
    cluster.advance(30.0)

    assert (cluster.show().service.failed, running(cluster)) == (2, [])

"""Tests for services in a simulated cluster: zero-downtime rollouts, rollbacks and controller failover."""

import random
import re
from typing import Any

import pytest
from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.model.condition import Condition, HealthState
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, Overloaded, UnknownService
from scheduler.model.events import (
    CancelJob,
    ContainerCondition,
    DeployService,
    Drain,
    RemoveService,
    RollBackService,
    ScaleService,
    SetAccepting,
    SetSetting,
    SubmitJob,
    UpdateJob,
)
from scheduler.model.job import Constraint, JobKind, Operator
from scheduler.model.messages import NodeInstances
from scheduler.model.resources import Resources
from scheduler.model.service import Instance, InstanceState, Service, ServiceState, ServiceVersion
from scheduler.model.settings import Partition, Reservation, User
from scheduler.model.spec.deploy import Deploy
from scheduler.model.spec.files import ROOT_TARGET, Files, Volume
from scheduler.model.spec.health import Health, ImageHealth
from scheduler.model.spec.life import Life
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.system_container import POWEROFF_EXIT_CODE
from scheduler.model.task import AllocationId, Result
from scheduler.placement.requirements import requirements
from scheduler.services import controller
from scheduler.services.definitions import SERVICE_KIND
from scheduler.services.instance_spec import instance_spec
from scheduler.services.instances import SETTLE_MIN_S, WARM_UP_S, InstanceTable
from sim.faults.plan import Fault
from tests.scheduler.cluster import MIB, Cluster
from tests.scheduler.services.service_cluster import KEY, STEP_S, WEB, ServiceCluster, exit_all, running, version


def test_three_replicas_run_on_three_nodes_and_all_nodes_route_to_them():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    assert {instance.node for instance in cluster.show().instances} == {"n1", "n2", "n3"}
    assert [cluster.serving(name) for name in cluster.world.hosts] == [[1, 1, 1]] * 3


def test_instance_without_health_check_gets_requests_only_after_delay_while_others_serve():
    cluster = ServiceCluster()
    for number in (1, 2):
        cluster.request(cluster.deploy_event(replace(version(number), life=Life()), replicas=2))
        youngest_s = [10.0]

        def observe(number: int = number, youngest_s: list[float] = youngest_s) -> bool:
            served = cluster.agent("n3").served() or {}
            ages = [cluster.age_s(instance.id) for _, instance in served.get(KEY, []) if instance.version == number > 1]
            youngest_s.extend(ages)
            return cluster.healthy(number)

        cluster.until(observe)
        assert min(youngest_s) >= WARM_UP_S - STEP_S


def crash_slowly(cluster: ServiceCluster, seconds: float) -> set[ServiceState]:
    """Simulate containers whose command never starts and whose exit is reported after 6 s.

    Return the observed service states.
    """
    states = set()
    for _ in range(round(seconds / STEP_S)):
        for host in cluster.world.hosts.values():
            for id_, container in list(host.containers.items()):
                if container.result is None:
                    host.post(ContainerCondition(id_, Condition(health=HealthState.STARTING)))
                if container.result is None and container.running and host.unix() > container.started_unix_s + 6.0:
                    host.runtime.end(id_, Result(exit_code=127, error="the image has no command web"))
        cluster.run(STEP_S)
        states |= {cluster.show(name).state for name in cluster.world.hosts}
    return states


def test_crash_loop_is_never_healthy_even_if_exits_are_reported_late():
    cluster = ServiceCluster()
    unchecked = cluster.deploy_event(replace(version(1), life=Life()))
    cluster.request(unchecked)
    assert ServiceState.HEALTHY not in crash_slowly(cluster, 30.0)
    assert "the image has no command web" in cluster.show().service.why
    cluster.request(unchecked)
    cluster.until(lambda: cluster.healthy(2))
    exit_all(cluster, 1)
    assert crash_slowly(cluster, 30.0) == {ServiceState.DEGRADED}


def test_leaving_instance_runs_until_a_slow_node_has_rerouted_its_requests(monkeypatch: pytest.MonkeyPatch):
    cluster = ServiceCluster()
    cluster.request(cluster.deploy_event(version(1), 1))
    cluster.until(lambda: cluster.healthy(1))
    slow = next(name for name in ("n2", "n3") if name != cluster.show().instances[0].node)
    send = Effects.send

    def send_unless_announcement(fx: Effects, to: str, message: Any) -> None:
        if to != slow or not isinstance(message, NodeInstances):
            send(fx, to, message)

    with monkeypatch.context() as stall:
        stall.setattr(Effects, "send", send_unless_announcement)
        cluster.request(cluster.deploy_event(version(2)))
        cluster.advance(20.0)
        assert (cluster.serving(slow), sorted(running(cluster))) == ([1], ["1", "2"])
    cluster.until(lambda: running(cluster) == ["2"])


def test_starting_instance_gets_no_requests_while_an_unhealthy_one_can_respond():
    cluster = ServiceCluster(nodes=1)
    table = cluster.agent("n1")._parts.services.table
    starting, overloaded = (
        Instance(AllocationId(job, 0, 1), "n1", 1, 1, InstanceState.STARTING, reported=health)
        for job, health in ((1001, HealthState.STARTING), (2001, HealthState.UNHEALTHY))
    )
    for instances, expected in (((starting, overloaded), overloaded), ((starting,), starting)):
        table._announcements[KEY] = {"n1": NodeInstances(KEY, 1, 1, instances)}
        assert table.serving(KEY, 1) == [("n1", expected)]


def test_one_shot_instance_is_not_restarted_after_success():
    cluster = ServiceCluster()
    spec = replace(version(1), life=Life(), deploy=Deploy(may_complete=True))
    for _ in range(2):  # a new deployment runs it again
        cluster.request(cluster.deploy_event(spec))
        for code, left in ((1, 1), (0, 0)):
            cluster.until(lambda: running(cluster) == ["1"])
            exit_all(cluster, code)
            cluster.advance(30.0)
            assert (len(running(cluster)), cluster.show().service.replicas) == (left, left)
        assert (cluster.healthy(1), cluster.show().doing) == (True, "no instances to run")


def test_failed_instance_stays_stopped_with_no_restart_until_the_next_deployment():
    cluster = ServiceCluster()
    spec = replace(version(1), life=Life(), deploy=Deploy(no_restart=True))
    for code in (1, 0, 1):
        cluster.request(cluster.deploy_event(spec))
        cluster.until(lambda: running(cluster) == ["1"] and cluster.healthy(1))
        exit_all(cluster, code)
        cluster.advance(30.0)
        assert (running(cluster), cluster.show().service.replicas) == ([], 0)
        assert ("failed" in cluster.show().service.final_failure) == bool(code)


def test_system_container_restarts_after_reboot_and_stops_after_poweroff():
    cluster = ServiceCluster(nodes=1)
    spec = replace(version(1), files=Files(volumes=(Volume("own", ROOT_TARGET, "box"),)))
    for _ in range(2):
        cluster.request(cluster.deploy_event(spec, 1))
        for code, left in ((0, 1), (POWEROFF_EXIT_CODE, 0)):
            cluster.until(lambda: running(cluster) == ["1"])
            exit_all(cluster, code)
            cluster.advance(15.0)
            assert (len(running(cluster)), cluster.show().service.replicas) == (left, left)


def test_instances_are_spread_over_rack_labels():
    cluster = ServiceCluster(6, racks=("a", "a", "a", "a", "b", "b"))
    cluster.deploy(1, replicas=4)
    cluster.until(lambda: cluster.healthy(1))
    nodes = [instance.node for instance in cluster.show().instances]
    assert len(set(nodes)) == 4
    assert sorted(dict(cluster.world.hosts[node].labels)["rack"] for node in nodes) == ["a", "a", "b", "b"]


def test_rollout_never_reduces_serving_instances():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.deploy(2)
    seen = []
    cluster.until(lambda: seen.append(len(cluster.serving("n2"))) or cluster.healthy(2))
    assert min(seen) == 3
    assert max(seen) <= 4
    cluster.advance(10)
    assert running(cluster) == ["2", "2", "2"]


def test_new_version_is_spread_when_every_node_has_old_instance():
    cluster = ServiceCluster(nodes=2)
    for number in (1, 2, 3):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
        assert sorted(instance.node for instance in cluster.show().instances) == ["n1", "n2"]


def test_unchanged_spec_keeps_existing_instances():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    before = {instance.job for instance in cluster.show().instances}
    assert cluster.deploy(1).service.version == 1
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 3)
    assert before < {instance.job for instance in cluster.show().instances}


def test_project_persists_and_takes_over_no_other_service():
    cluster = ServiceCluster()
    marked = replace(version(1), project="shop")
    cluster.request(cluster.deploy_event(marked))
    cluster.until(lambda: cluster.healthy(1))
    changed = cluster.deploy(2).service
    assert [version.spec.project for version in changed.versions] == ["shop"] * 2
    with pytest.raises(OperationNotAllowed, match="does not belong to project blog"):
        cluster.handle_directly(cluster.deploy_event(replace(marked, project="blog")))

    cluster = ServiceCluster()
    cluster.deploy(1)
    with pytest.raises(OperationNotAllowed, match="does not belong to project shop"):
        cluster.handle_directly(cluster.deploy_event(marked))


def test_deploying_different_program_warns_about_replacement():
    cluster = ServiceCluster()
    for image, warning_count in (("shop:1", 0), ("shop:2", 0), ("registry.example:5000/blog", 1)):
        warnings = cluster.request(cluster.deploy_event(replace(version(1), image=image))).warnings
        assert len(warnings) == warning_count, image
    assert "previously ran shop:2" in warnings[0]


def test_projects_sharing_writable_volume_get_warning():
    cluster = ServiceCluster()
    files = Files(volumes=(Volume("data", "/data"),))
    for project, warning_count in (("blog", 0), ("shop", 1), ("shop", 1), ("own", 0)):
        own = replace(files, volumes=(Volume("data", "/data", "own"),)) if project == "own" else files
        spec = replace(version(1), files=own, project=project)
        if project == "own":
            cluster.request(RemoveService("ana/blog-web"))
            cluster.request(RemoveService("ana/shop-web"))
        response = cluster.request(replace(cluster.deploy_event(spec), name=f"{project}-web"))
        assert len(response.warnings) == warning_count, project
    assert cluster.agent("n1").matching_service_names("ana", "web") == ["own-web"]


def test_removed_services_free_quota_and_one_owner_cannot_use_all_of_it(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(controller, "SERVICE_KIND", SERVICE_KIND._replace(count_max=10))
    cluster = ServiceCluster()

    def deploy_event(owner: str, name: str) -> DeployService:
        return replace(cluster.deploy_event(version(1), 0), owner=owner, name=name)

    for number in range(25):
        cluster.request(deploy_event("ci", f"pr-{number}"))
        cluster.request(RemoveService(f"ci/pr-{number}"))
    for number in range(8):
        cluster.request(deploy_event("ana", f"web-{number}"))
    with pytest.raises(Overloaded, match="ana has 8 of the cluster's 8 services"):
        cluster.handle_directly(deploy_event("ana", "web-8"))
    cluster.request(deploy_event("bob", "web"))
    cluster.advance(3.0)
    known = [[service.service.key for service in cluster.agent(node).services("", 0.0)] for node in ("n1", "n2", "n3")]
    assert known == [[*(f"ana/web-{number}" for number in range(8)), "bob/web"]] * 3


def test_unhealthy_version_is_abandoned_and_old_version_keeps_serving():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = {instance.job for instance in cluster.show().instances}
    cluster.bad.add("2")
    cluster.deploy(2)
    seen = []
    cluster.until(lambda: seen.append(cluster.serving("n3")) or cluster.show().service.failed == 2)
    cluster.until(lambda: cluster.healthy(1))
    assert all(versions == [1, 1, 1] for versions in seen)
    assert {instance.job for instance in cluster.show().instances} == before
    assert "no answer" in cluster.show().service.why


def test_failed_first_version_leaves_nothing_running():
    cluster = ServiceCluster()
    cluster.bad.add("1")
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.show().state is ServiceState.FAILED)
    cluster.advance(10)
    assert running(cluster) == []
    assert cluster.deploy(2).service.version == 2
    cluster.until(lambda: cluster.healthy(2))


def test_rollback_to_last_healthy_version_then_scale_down_and_remove():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    cluster.bad.add("2")
    cluster.deploy(2)
    cluster.until(lambda: cluster.show().service.failed == 2)
    cluster.deploy(3)
    cluster.until(lambda: cluster.healthy(3))
    cluster.request(RollBackService(KEY))
    cluster.until(lambda: cluster.healthy(1))
    cluster.request(ScaleService(KEY, 1))
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 1)
    cluster.request(RemoveService(KEY))
    cluster.advance(12)
    assert running(cluster) == []
    assert not any(cluster.agent(name).services("", 0.0) for name in cluster.world.hosts)


def test_scaling_up_and_rollback_apply_the_current_settings():
    cluster = ServiceCluster()
    for number in (1, 2):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
    host = cluster.world.hosts["n1"]
    host.request(SetSetting("partition/short", Partition(time_limit_max_s=60.0, default=True), host.unix()), id)
    cluster.advance(1)
    for event in RollBackService(KEY), ScaleService(KEY, 3):
        with pytest.raises(InvalidSpec, match="A service runs without a time limit"):
            cluster.handle_directly(event)
    assert cluster.request(ScaleService(KEY, 1)).service.replicas == 1


def test_limit_on_unfinished_jobs_bounds_the_replicas():
    cluster = ServiceCluster()
    host = cluster.world.hosts["n1"]
    host.request(SetSetting("user/ana", User(submitted_jobs_max=2), host.unix()), id)
    cluster.advance(1)
    with pytest.raises(Overloaded, match="limited to 2 unfinished jobs"):
        cluster.handle_directly(cluster.deploy_event(version(1), replicas=3))
    assert cluster.deploy(1, replicas=2).service.replicas == 2


@pytest.mark.parametrize(
    "limit", [User(submitted_jobs_max=2), User(running_jobs_max=2), User(resources_max={"tasks": 2})]
)
def test_rolling_update_completes_at_a_limit(limit):
    cluster = ServiceCluster()
    host = cluster.world.hosts["n1"]
    host.request(SetSetting("user/ana", limit, host.unix()), id)
    for number in (1, 2):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
    cluster.until(lambda: running(cluster) == ["2", "2"])


def test_replicas_count_toward_a_later_limit_until_they_are_scaled_down():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n1"]
    host.request(SetSetting("user/ana", User(submitted_jobs_max=2), host.unix()), id)
    cluster.advance(1)
    job = SubmitJob("ana", version(9), host.unix())
    with pytest.raises(Overloaded, match="limited to 2 unfinished jobs"):
        cluster.handle_directly(job)
    cluster.request(ScaleService(KEY, 1))
    cluster.handle_directly(job)


def test_update_cannot_give_an_instance_a_time_limit():
    cluster = ServiceCluster()
    cluster.deploy(1)
    cluster.until(lambda: cluster.healthy(1))
    (job,) = cluster.agent("n1")._parts.home.jobs.values()
    with pytest.raises(InvalidSpec, match="A service cannot have a time limit"):
        cluster.handle_directly(UpdateJob(job.id, replace(job.spec, time_limit_s=3.0)))


def test_rollback_requires_earlier_healthy_version():
    cluster = ServiceCluster()
    cluster.bad |= {"1", "2"}
    for number, why in (1, "version 1 is its only version"), (2, "web: no earlier version was healthy"):
        cluster.deploy(number)
        cluster.until(lambda n=number: cluster.show().service.failed == n)
        with pytest.raises(OperationNotAllowed, match=why):
            cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), RollBackService(KEY))


def test_restart_creates_new_version_that_rollback_skips():
    cluster = ServiceCluster()
    for number in (1, 2):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
    for number in (3, 4, 5):
        before = {instance.job for instance in cluster.show().instances}
        seen = []
        assert cluster.deploy(2, force_restart=True).service.version == number
        cluster.until(lambda n=number, s=seen: s.append(len(cluster.serving("n3"))) or cluster.healthy(n))
        assert not before & {instance.job for instance in cluster.show().instances}
        assert min(seen) >= 2
    cluster.until(lambda: running(cluster) == ["2", "2"])
    cluster.request(RollBackService(KEY))
    cluster.until(lambda: cluster.healthy(1))


def test_rollout_without_spare_capacity_replaces_instances_one_by_one():
    cluster = ServiceCluster()
    big = Resources(900, 64 * MIB)
    for number in (1, 2):
        spec = replace(version(number), request=big)
        cluster.request(cluster.deploy_event(spec, 3))
        seen = []
        cluster.until(lambda n=number, s=seen: s.append(len(cluster.serving("n2"))) or cluster.healthy(n))
    assert min(seen) == 2


@pytest.mark.parametrize("cpu_milli", [900, 950])
def test_older_pending_jobs_do_not_take_capacity_of_replaced_instance(cpu_milli: int):
    cluster = ServiceCluster()
    cluster.request(cluster.deploy_event(replace(version(1), request=Resources(900, 64 * MIB)), 3))
    cluster.until(lambda: cluster.healthy(1))
    for _ in range(4):
        cluster.submit("n1", replace(version(0), request=Resources(900, 64 * MIB)))
    cluster.advance(5)
    cluster.request(cluster.deploy_event(replace(version(2), request=Resources(cpu_milli, 64 * MIB))))
    if cpu_milli == 900:
        cluster.until(lambda: cluster.healthy(2))
        cluster.request(ScaleService(KEY, 4))
    cluster.advance(30)
    assert running(cluster) == ["2" if cpu_milli == 900 else "1"] * 3
    assert "position 5 of 5 in the queue" in cluster.show().doing, "what is more than it had waits like everybody"


def test_instance_of_failed_node_reports_lack_of_capacity():
    cluster = ServiceCluster()
    cluster.request(cluster.deploy_event(replace(version(1), request=Resources(900, 64 * MIB)), 3))
    cluster.until(lambda: cluster.healthy(1))
    assert not any("capacity" in instance.why for instance in cluster.show().instances)
    cluster.world.injector.inject(Fault(0, "partition", ("n3",), 600.0))
    cluster.advance(60)
    (waiting,) = [instance for instance in cluster.show().instances if not instance.ready]
    assert "no node has the capacity to restart it" in waiting.why, waiting


def test_version_that_exits_and_loses_its_capacity_is_rolled_back():
    cluster = ServiceCluster()
    big = Resources(900, 64 * MIB)

    def end(number: str) -> bool:
        for host in cluster.world.hosts.values():
            for id_, container in list(host.containers.items()):
                if container.running and dict(container.allocation.spec.env)["V"] == number:
                    host.runtime.end(id_, Result(exit_code=0))
        return cluster.show().service.failed == 2

    cluster.request(cluster.deploy_event(replace(version(1), request=big), 3))
    cluster.until(lambda: cluster.healthy(1))
    for _ in range(2):
        cluster.submit("n1", replace(version(0), request=big, kind=JobKind.BATCH, life=Life()))
    cluster.request(cluster.deploy_event(replace(version(2), request=big, life=Life())))
    cluster.until(lambda: end("2"), 60)
    assert "exit code 0; other jobs then took its capacity" in cluster.show().service.why
    assert running(cluster) == ["0", "1", "1"]
    cluster.advance(5)
    end("0")
    cluster.until(lambda: running(cluster) == ["1", "1", "1"], 30)


def test_instances_with_writable_volume_are_replaced_in_place():
    cluster = ServiceCluster(5)
    files = Files(volumes=(Volume(name="data", target="/data", folder="web"),))
    cluster.request(cluster.deploy_event(replace(version(1), files=files), 3))
    cluster.until(lambda: cluster.healthy(1))
    nodes = {instance.node for instance in cluster.show().instances}
    seen = []
    versions = []

    def observe() -> None:
        seen.append(len(cluster.serving("n2")))
        for host in cluster.world.hosts.values():
            live = [
                container for container in host.containers.values() if container.running and container.result is None
            ]
            versions.append(len({dict(container.allocation.spec.env)["V"] for container in live}))

    cluster.request(cluster.deploy_event(replace(version(2), files=files), 3))
    cluster.until(lambda: observe() or cluster.healthy(2))
    assert (min(seen), max(versions)) == (2, 1)
    assert {instance.node for instance in cluster.show().instances} == nodes


def test_plan_lists_action_per_instance_and_changes_nothing():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    plan = cluster.deploy(2, replicas=3, plan=True)
    assert ([instance.action for instance in plan.instances], plan.starts, plan.changes) == (
        ["replace", "replace"],
        1,
        ("env",),
    )
    assert cluster.show().service.version == 1


def test_new_controller_adopts_running_instances_after_failover():
    cluster = ServiceCluster(lost_grace_s=3.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = {instance.job for instance in cluster.show().instances if instance.node != "n1"}
    cluster.world.hosts["n1"].lose_power()
    seen = []
    cluster.until(lambda: seen.append(len(cluster.serving("n2"))) or cluster.show("n2").service.keeper != "n1")
    controller_node = cluster.show("n2").service.keeper
    assert min(seen) >= 2
    cluster.until(lambda: cluster.healthy(1, controller_node))
    assert before < {instance.job for instance in cluster.show(controller_node).instances}
    cluster.request(cluster.deploy_event(version(2)), controller_node)
    cluster.until(lambda: cluster.healthy(2, controller_node))
    cluster.world.hosts["n1"].power_on()
    cluster.advance(30)
    assert running(cluster) == ["2", "2", "2"]
    assert cluster.show("n1").service.keeper == controller_node


def test_status_names_failed_node_and_fate_of_its_instance():
    cluster = ServiceCluster(lost_grace_s=10.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    controller_node = cluster.show().service.keeper
    lost = next(
        instance.node for instance in cluster.show(controller_node).instances if instance.node != controller_node
    )
    cluster.world.hosts[lost].lose_power()
    cluster.until(lambda: cluster.show(controller_node).state is ServiceState.DEGRADED)
    cluster.advance(2)
    view = cluster.show(controller_node)
    unreachable = "its node is unreachable; its tasks will be rescheduled"
    assert view.doing == f"waiting for 1 instance of version 1 on {lost}: {unreachable}"
    (why,) = (instance.why for instance in view.instances if instance.node == lost)
    assert re.fullmatch(rf"{unreachable} in [5-8] s", why)
    cluster.until(lambda: cluster.healthy(1, controller_node))
    assert not any(instance.why.startswith("its node") for instance in cluster.show(controller_node).instances)
    other = next(name for name in cluster.world.hosts if name not in (controller_node, lost))
    cluster.world.hosts[controller_node].lose_power()
    unreachable = f"its controller, {controller_node}, is unreachable; another node will take over"
    cluster.until(lambda: cluster.show(other).doing == unreachable)


def test_agent_restart_does_not_affect_routing():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = [instance.job for instance in cluster.show().instances]
    for name in ("n1", "n2", "n3"):
        host = cluster.world.hosts[name]
        host.crash()
        cluster.advance(2)
        host.start()
        seen = []
        for _ in range(150):
            cluster.step()
            other = "n2" if name != "n2" else "n3"
            seen.append(len(cluster.serving(other)))
        assert set(seen) == {3}
    assert [instance.job for instance in cluster.show().instances] == before


def test_instance_that_is_stopped_before_a_new_agents_first_health_check_leaves_the_routes_first():
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n2"]
    (container,) = host.containers.values()
    host.crash()
    host.start()
    cluster.run(1.0)  # Unlike `advance`, this reports no health.
    home = cluster.world.hosts[container.allocation.home]
    home.post(CancelJob(container.allocation.id.job, home.unix()))
    cluster.run(3.0)
    assert container.result is None
    assert [node for node, _ in cluster.agent("n1").served()[KEY] if node == "n2"] == []
    cluster.run(5.0)
    assert container.result is not None


def test_drain_never_reduces_serving_instances():
    cluster = ServiceCluster(4)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    drained = next(instance.node for instance in cluster.show().instances if instance.node != "n1")
    host = cluster.world.hosts[drained]
    host.post(Drain(None, host.unix()))
    seen = []
    cluster.until(
        lambda: (
            seen.append(len(cluster.serving("n1")))
            or (cluster.healthy(1) and drained not in {instance.node for instance in cluster.show().instances})
        )
    )
    assert min(seen) >= 3


@pytest.mark.parametrize("why", ["drained", "reserved"])
def test_instance_migrates_to_occupied_node_without_downtime_if_necessary(why: str):
    cluster = ServiceCluster(2)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n1"]
    if why == "drained":
        host.post(Drain(None, host.unix()))
    else:
        window = Reservation(("n1",), host.unix(), host.unix() + 600, ("root",))
        host.request(SetSetting("reservation/maint", window, host.unix()), lambda _: None)
    seen = []
    cluster.until(
        lambda: (
            seen.append(len(cluster.serving())) or {instance.node for instance in cluster.show().instances} == {"n2"}
        )
    )
    cluster.until(lambda: seen.append(len(cluster.serving())) or cluster.healthy(1))
    assert min(seen) == 2


def test_new_controller_stops_an_instance_whose_home_crashed_while_migrating_it():
    cluster = ServiceCluster(2, lost_grace_s=3.0)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    drained = cluster.world.hosts["n2"]
    table = cluster.agent("n2")._parts.services.table
    drained.post(Drain(None, drained.unix()))
    cluster.until(lambda: any(instance.id.attempt == 2 for _, instance in table.of_service(KEY)))
    cluster.world.hosts["n1"].crash()
    cluster.until(lambda: cluster.show("n2").service.keeper == "n2")
    cluster.request(ScaleService(KEY, 0), "n2")
    cluster.until(
        lambda: not any(container.running and container.result is None for container in drained.containers.values()), 30
    )


def test_old_instance_on_unreachable_agent_gets_no_requests_and_stops_on_return():
    cluster = ServiceCluster(lost_grace_s=3.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.world.hosts["n1"].crash()
    cluster.until(lambda: cluster.show("n2").service.keeper != "n1")
    controller_node = cluster.show("n2").service.keeper
    cluster.request(cluster.deploy_event(version(2)), controller_node)
    cluster.until(lambda: cluster.healthy(2, controller_node))
    assert cluster.serving("n2") == [2, 2, 2]
    cluster.advance(8)
    assert running(cluster) == ["1", "2", "2", "2"]
    cluster.world.hosts["n1"].start()
    cluster.advance(30)
    assert running(cluster) == ["2", "2", "2"]


def test_rollback_uses_version_that_served_without_all_replicas():
    cluster = ServiceCluster()
    cluster.request(cluster.deploy_event(replace(version(1), request=Resources(900, 64 * MIB)), 4))
    cluster.until(lambda: cluster.serving() == [1, 1, 1])
    cluster.bad.add("2")
    cluster.deploy(2)
    cluster.until(lambda: cluster.show().service.failed == 2)
    cluster.advance(20)
    assert cluster.serving() == [1, 1, 1]


@pytest.mark.slow
def test_version_without_capacity_for_ten_minutes_is_abandoned():
    cluster = ServiceCluster()
    for name in cluster.world.hosts:
        there = Constraint("node", Operator.IN, (name,))
        cluster.submit(name, replace(version(0), request=Resources(400, 64 * MIB), constraints=(there,)))
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.request(cluster.deploy_event(replace(version(2), request=Resources(1000, 64 * MIB))))
    cluster.until(lambda: cluster.serving() == [1, 1])
    cluster.until(lambda: cluster.show().service.failed == 2, 700)
    assert "for 10 minutes: " in cluster.show().service.why
    cluster.until(lambda: cluster.healthy(1))


@pytest.mark.parametrize("how", ["cordoned", "reserved"])
def test_unplaceable_new_version_leaves_old_version_running(how: str):
    cluster = ServiceCluster(2)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n1"]
    if how == "cordoned":
        for sim_host in cluster.world.hosts.values():
            sim_host.post(SetAccepting(False))
    else:
        window = Reservation(("n1", "n2"), host.unix(), host.unix() + 60, ("root",))
        host.request(SetSetting("reservation/maint", window, host.unix()), lambda _: None)
    cluster.run(1)
    cluster.deploy(2)
    cluster.advance(40)
    assert cluster.serving() == [1, 1]
    assert how in cluster.show().doing
    for sim_host in cluster.world.hosts.values():
        sim_host.post(SetAccepting(True))
    cluster.until(lambda: cluster.healthy(2))


def apply_random_event(cluster: ServiceCluster, draw: random.Random, down: dict[str, str]) -> None:
    """Apply one random event: a node fault, a node's recovery, or a request for the service."""
    hosts = cluster.world.hosts
    alive = [host for host in hosts.values() if host.agent is not None]
    controller_node = cluster.agent(draw.choice(alive).name).service_keeper(KEY)
    match draw.choice(("deploy", "scale", "roll back", "crash", "lose", "drain", "return", "return")):
        case "crash" if len(alive) > 2:
            (host := draw.choice(alive)).crash()
            down[host.name] = "start"
        case "lose" if len(alive) > 2:
            (host := draw.choice(alive)).lose_power()
            down[host.name] = "power_on"
        case "drain":
            (host := draw.choice(alive)).post(Drain(None, host.unix()))
        case "return" if down:
            name, how = down.popitem()
            getattr(hosts[name], how)()
        case action if hosts[controller_node].agent is not None:
            number = draw.randint(2, 99)
            if draw.random() < 0.3:
                cluster.bad.add(str(number))
            events = {
                "deploy": cluster.deploy_event(version(number)),
                "scale": ScaleService(KEY, draw.randint(1, 4)),
                "roll back": RollBackService(KEY),
            }
            if action in events:
                hosts[controller_node].request(events[action], lambda _: None)


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.slow
def test_service_converges_to_desired_state_after_random_faults(seed: int):
    draw = random.Random(seed)
    down = dict[str, str]()
    cluster = ServiceCluster(4, lost_grace_s=3.0, left_grace_s=20.0)
    cluster.deploy(1, replicas=3)
    for _ in range(12):
        apply_random_event(cluster, draw, down)
        cluster.advance(draw.choice([0.3, 1, 3, 8]))
    for name, how in down.items():
        getattr(cluster.world.hosts[name], how)()
    cluster.advance(3)
    for host in cluster.world.hosts.values():
        host.post(SetAccepting(True))

    def has_converged() -> bool:
        service, *others = (cluster.show(name).service for name in cluster.world.hosts)
        spec = service.spec_of(service.version)
        wanted = [dict(spec.env)["V"]] * service.replicas if spec is not None else []
        return all(other == service for other in others) and running(cluster) == wanted

    cluster.until(has_converged, 200)
    cluster.advance(10)
    assert has_converged()


def test_local_port_requires_node_support():
    spec = replace(WEB, networking=Networking(publish=(Publish(port=80, host_port=8088, local=True),)))
    service = Service("ana", "web", 1, "n1", (ServiceVersion(1, spec),), 1)
    assert Constraint("network", Operator.HAS, ("local-ports",)) in requirements(instance_spec(service, 1))


def test_instance_that_arrives_before_its_definition_is_not_taken_for_one_of_a_removed_service():
    cluster = ServiceCluster()
    first = cluster.deploy(1).service.born
    cluster.request(RemoveService(KEY))
    cluster.advance(5)
    cluster.world.injector.inject(Fault(0, "partition", ("n3",), 60.0))
    second = cluster.deploy(1).service.born
    outdated = cluster.agent("n3")._parts.services.definitions
    assert outdated.get(KEY) is None
    assert (outdated.is_removed(KEY, first), outdated.is_removed(KEY, second)) == (True, False)


def test_controller_does_not_resurrect_service_removed_during_partition():
    cluster = ServiceCluster()
    cluster.bad.add("1")
    cluster.deploy(1, replicas=1)
    assert cluster.show().service.keeper == "n1"
    cluster.world.injector.inject(Fault(0, "partition", ("n1",), 120.0))
    cluster.advance(5)
    cluster.request(RemoveService(KEY), at="n2")
    cluster.until(lambda: cluster.show("n1").state is ServiceState.FAILED)
    cluster.advance(140)
    for node in cluster.world.hosts:
        with pytest.raises(UnknownService):
            cluster.show(node)


def test_service_pinned_to_failed_node_reports_it_and_moves_with_new_version() -> None:
    cluster = ServiceCluster()

    def bind(node: str) -> None:
        cluster.request(
            cluster.deploy_event(replace(version(1), constraints=(Constraint("node", Operator.IN, (node,)),)), 1)
        )

    bind("n3")
    cluster.until(lambda: cluster.healthy(1))
    cluster.world.hosts["n3"].lose_power()
    cluster.until(
        lambda: any("no node is eligible to restart it: 2 nodes excluded" in i.why for i in cluster.show().instances)
    )
    bind("n2")
    cluster.until(lambda: cluster.healthy(2))


def test_placement_reason_of_spread_instance_mentions_spreading() -> None:
    cluster = ServiceCluster()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    job = cluster.show().instances[-1].job
    (placed,) = cluster.agent(f"n{job % 1000}").explain(job).placed
    assert "preferences and spread rules first, then the fullest" in placed.reason


def test_nodes_without_services_settle_without_announcements(monkeypatch):
    received = []
    monkeypatch.setattr(InstanceTable, "on_announcement", lambda *arguments: received.append(arguments))
    cluster = Cluster(3)
    cluster.world.hosts["n2"].crash()
    cluster.world.hosts["n2"].start()
    cluster.run(SETTLE_MIN_S + 1)
    assert all(cluster.agent(name)._parts.services.table.settled for name in cluster.world.hosts)
    assert received == []


def test_health_timings_apply_to_the_implied_port_check():
    life = Life(image_health=ImageHealth(start_period_s=180.0, failures_max=7))
    spec = replace(WEB, networking=Networking(publish=(Publish(port=80, host_port=8088),)), life=life)
    service = Service("ana", "web", 1, "n1", (ServiceVersion(1, spec),), 1)
    assert instance_spec(service, 1).life.health == Health(tcp=80, interval_s=5.0, start_period_s=180.0, failures_max=7)

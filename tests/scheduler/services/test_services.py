"""Services on whole nodes in virtual time: new versions without a gap, going back, keepers that are lost."""

from __future__ import annotations

import random
import re
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from scheduler.model.condition import Condition, HealthState
from scheduler.model.errors import NotPossible, Overloaded, UnknownService
from scheduler.model.events import (
    ContainerCondition,
    DeployService,
    Drain,
    MemberUp,
    RemoveService,
    ResourcesMeasured,
    RollBackService,
    ScaleService,
    SetAccepting,
    SetSetting,
)
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator
from scheduler.model.resources import Resources
from scheduler.model.service import Service, ServiceState, ServiceVersion, ServiceView
from scheduler.model.settings import Reservation
from scheduler.model.spec.files import Files, Volume
from scheduler.model.spec.health import Health
from scheduler.model.spec.life import Life
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.spec.placement import Placement
from scheduler.model.task import AllocationId, Result
from scheduler.placement.requirements import requirements
from scheduler.services import completion, controller
from scheduler.services.definitions import SERVICE_KIND, has_newest
from scheduler.services.instance_spec import instance_spec
from scheduler.services.instances import STEADY_S
from sim.faults.plan import Fault
from tests.scheduler.test_whole_cluster import MIB, SPEC, Cluster

STEP_S = 0.1
KEY = "ana/web"
WEB = replace(
    SPEC, kind=JobKind.SERVICE, request=Resources(100, 64 * MIB), stop_grace_s=1.0, life=Life(health=Health(tcp=80))
)


def version(number: int):
    return replace(WEB, env=(("V", str(number)),))


class Served(Cluster):
    """A cluster whose containers answer their checks a moment after their start, unless their version is `bad`."""

    def __init__(self, nodes: int = 3, racks: tuple[str, ...] = (), **config: object) -> None:
        super().__init__(nodes, run_mean_s=1e9, **config)
        able = ("checks", "tcp"), ("services", "instances"), ("volumes-writable", "data")
        for position, host in enumerate(self.world.hosts.values()):
            host.labels = (*host.labels, *able, *([("rack", racks[position])] if racks else []))
            host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
        self.run(12.0)
        self.bad: set[str] = set()
        self._judged: dict[AllocationId, float] = {}

    def step(self) -> None:
        now = self.world.kernel.now
        for host in self.world.hosts.values():
            for id_, container in list(host.containers.items()):
                if container.running and container.result is None and host.agent is not None:
                    since_s = self._judged.setdefault(id_, now)
                    well = dict(container.allocation.spec.env)["V"] not in self.bad
                    state = HealthState.HEALTHY if well else HealthState.UNHEALTHY
                    if now - since_s >= 0.5:
                        host.post(ContainerCondition(id_, Condition(health=state, why="" if well else "no answer")))
        self.run(STEP_S)

    def age_s(self, id_: AllocationId) -> float:
        """How long a container has run."""
        return self.world.kernel.now - self._judged.get(id_, self.world.kernel.now)

    def until(self, wanted: Callable[[], object], seconds: float = 120.0) -> None:
        for _ in range(round(seconds / STEP_S)):
            if wanted():
                return
            self.step()
        view = self.show()
        raise AssertionError(
            f"not within {seconds} s: {view.state}, {view.doing}, {view.service.why}, {view.instances}"
        )

    def go_on(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.step()

    def ask(self, event: object, at: str = "n1") -> ServiceView:
        answers: list[object] = []
        self.world.hosts[at].ask(event, answers.append)
        self.run(STEP_S)
        (answer,) = answers
        assert isinstance(answer, ServiceView)
        return answer

    def try_at_once(self, event: DeployService) -> None:
        """Raises what the agent refuses with."""
        self.agent("n1").handle(self.world.hosts["n1"].clock(), event)

    def deploy(
        self, number: int, replicas: int | None = None, at_once: int | None = None, **more: object
    ) -> ServiceView:
        return self.ask(self.order(version(number), replicas, at_once, **more))

    def order(
        self, spec: JobSpec, replicas: int | None = None, at_once: int | None = None, **more: bool
    ) -> DeployService:
        return DeployService("ana", "web", spec, replicas, at_once, self.world.hosts["n1"].unix(), **more)

    def show(self, at: str = "n1") -> ServiceView:
        return self.agent(at).service(KEY, self.world.hosts[at].clock())

    def serving(self, at: str = "n1") -> list[int]:
        """The versions that requests at a node would meet."""
        served = self.agent(at).served()
        return sorted(each.version for _, each in served.get(KEY, [])) if served is not None else []

    def healthy(self, number: int, at: str = "n1") -> bool:
        view = self.show(at)
        return view.state is ServiceState.HEALTHY and view.service.version == number


def running(cluster: Served) -> list[str]:
    """The versions of the containers that run."""
    return sorted(
        dict(container.allocation.spec.env)["V"]
        for host in cluster.world.hosts.values()
        for container in host.containers.values()
        if container.running and container.result is None
    )


def test_three_instances_run_on_three_nodes_and_every_node_knows_them():
    cluster = Served()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    assert {each.node for each in cluster.show().instances} == {"n1", "n2", "n3"}
    assert [cluster.serving(name) for name in cluster.world.hosts] == [[1, 1, 1]] * 3


def test_while_others_serve_one_without_a_check_gets_requests_only_after_a_moment():
    cluster = Served()
    for number in (1, 2):
        cluster.ask(cluster.order(replace(version(number), life=Life()), replicas=2))
        youngest_s = [10.0]

        def look(number: int = number, youngest_s: list[float] = youngest_s) -> bool:
            served = cluster.agent("n3").served() or {}
            ages = [cluster.age_s(each.id) for _, each in served.get(KEY, []) if each.version == number > 1]
            youngest_s.extend(ages)
            return cluster.healthy(number)

        cluster.until(look)
        assert min(youngest_s) >= STEADY_S - STEP_S


def crash_slowly(cluster: Served, seconds: float) -> set[ServiceState]:
    """Have nodes tell of starts whose commands they never see, and of their ends after 6 s; return the states seen."""
    states = set()
    for _ in range(round(seconds / STEP_S)):
        for host in cluster.world.hosts.values():
            for id_, container in list(host.containers.items()):
                if container.result is None:
                    host.post(ContainerCondition(id_, Condition(health=HealthState.STARTING)))
                if container.result is None and container.running and host.unix() > container.started_unix_s + 6.0:
                    host._end_container(id_, Result(exit_code=127, error="the image has no command web"))
        cluster.run(STEP_S)
        states |= {cluster.show(name).state for name in cluster.world.hosts}
    return states


def test_a_crash_loop_never_looks_healthy_however_late_its_node_tells_of_the_ends():
    cluster = Served()
    unchecked = cluster.order(replace(version(1), life=Life()))
    cluster.ask(unchecked)
    assert ServiceState.HEALTHY not in crash_slowly(cluster, 30.0)
    assert "the image has no command web" in cluster.show().service.why
    cluster.ask(unchecked)
    cluster.until(lambda: cluster.healthy(2))
    end_all(cluster, 1)
    assert crash_slowly(cluster, 30.0) == {ServiceState.DEGRADED}


def test_an_instance_that_may_end_is_not_started_again_when_it_has_done_its_work():
    cluster = Served()
    spec = replace(version(1), life=Life(), placement=Placement(labels=(completion.LABEL,)))
    for _ in range(2):  # a new deployment has it run again
        cluster.ask(cluster.order(spec))
        for code, left in ((1, 1), (0, 0)):
            cluster.until(lambda: running(cluster) == ["1"])
            end_all(cluster, code)
            cluster.go_on(30.0)
            assert (len(running(cluster)), cluster.show().service.replicas) == (left, left)
        assert (cluster.healthy(1), cluster.show().doing) == (True, "nothing is left to run")


def end_all(cluster: Served, code: int) -> None:
    for host in cluster.world.hosts.values():
        for id_, container in list(host.containers.items()):
            if container.running and container.result is None:
                host._end_container(id_, Result(exit_code=code))


def test_instances_are_spread_over_racks_where_nodes_say_theirs():
    cluster = Served(6, racks=("a", "a", "a", "a", "b", "b"))
    cluster.deploy(1, replicas=4)
    cluster.until(lambda: cluster.healthy(1))
    nodes = [each.node for each in cluster.show().instances]
    assert len(set(nodes)) == 4
    assert sorted(dict(cluster.world.hosts[node].labels)["rack"] for node in nodes) == ["a", "a", "b", "b"]


def test_a_new_version_comes_without_fewer_instances_than_before():
    cluster = Served()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.deploy(2)
    seen = []
    cluster.until(lambda: seen.append(len(cluster.serving("n2"))) or cluster.healthy(2))
    assert min(seen) == 3
    assert max(seen) <= 4
    cluster.go_on(10)
    assert running(cluster) == ["2", "2", "2"]


def test_a_new_version_is_spread_over_nodes_that_all_have_an_old_one():
    cluster = Served(nodes=2)
    for number in (1, 2, 3):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
        assert sorted(each.node for each in cluster.show().instances) == ["n1", "n2"]


def test_what_does_not_change_is_not_touched():
    cluster = Served()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    before = {each.job for each in cluster.show().instances}
    assert cluster.deploy(1).service.version == 1
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 3)
    assert before < {each.job for each in cluster.show().instances}


def test_that_a_service_is_of_a_project_touches_no_instance_and_is_kept():
    cluster = Served()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    marked = replace(version(1), placement=Placement(labels=("compose=shop",)))
    cluster.ask(cluster.order(marked))
    cluster.go_on(3.0)
    assert cluster.healthy(1)
    assert running(cluster) == ["1", "1"]
    changed = cluster.deploy(2).service
    assert [each.spec.placement.labels for each in changed.versions] == [("compose=shop",)] * 2
    with pytest.raises(NotPossible, match="not of project blog"):
        cluster.try_at_once(cluster.order(replace(marked, placement=Placement(labels=("compose=blog",)))))


def test_whoever_replaces_another_program_is_told_how_to_get_it_back():
    cluster = Served()
    for image, told in (("shop:1", 0), ("shop:2", 0), ("registry.example:5000/blog", 1)):
        warnings = cluster.ask(cluster.order(replace(version(1), image=image))).warnings
        assert len(warnings) == told, image
    assert "ran shop:2 until now" in warnings[0]


def test_projects_that_write_to_the_same_files_are_told_so():
    cluster = Served()
    files = Files(volumes=(Volume("data", "/data"),))
    for project, told in (("blog", 0), ("shop", 1), ("shop", 1), ("own", 0)):
        own = replace(files, volumes=(Volume("data", "/data", "own"),)) if project == "own" else files
        spec = replace(version(1), files=own, placement=Placement(labels=(f"compose={project}",)))
        if project == "own":
            cluster.ask(RemoveService("ana/blog-web"))
            cluster.ask(RemoveService("ana/shop-web"))
        answer = cluster.ask(replace(cluster.order(spec), name=f"{project}-web"))
        assert len(answer.warnings) == told, project
    assert cluster.agent("n1").service_names_meant("ana", "web") == ["own-web"]


def test_removed_names_make_room_and_an_owner_leaves_some_for_others(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(controller, "SERVICE_KIND", SERVICE_KIND._replace(most=10))
    cluster = Served()

    def order(owner: str, name: str) -> DeployService:
        return replace(cluster.order(version(1), 0), owner=owner, name=name)

    for number in range(25):
        cluster.ask(order("ci", f"pr-{number}"))
        cluster.ask(RemoveService(f"ci/pr-{number}"))
    for number in range(8):
        cluster.ask(order("ana", f"web-{number}"))
    with pytest.raises(Overloaded, match="ana has 8 of the cluster's 8 services"):
        cluster.try_at_once(order("ana", "web-8"))
    cluster.ask(order("bob", "web"))
    cluster.go_on(3.0)
    known = [[each.service.key for each in cluster.agent(node).services("", 0.0)] for node in ("n1", "n2", "n3")]
    assert known == [[*(f"ana/web-{number}" for number in range(8)), "bob/web"]] * 3


def test_a_version_that_does_not_get_well_is_given_up_and_the_old_one_never_stops():
    cluster = Served()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = {each.job for each in cluster.show().instances}
    cluster.bad.add("2")
    cluster.deploy(2)
    seen = []
    cluster.until(lambda: seen.append(cluster.serving("n3")) or cluster.show().service.failed == 2)
    cluster.until(lambda: cluster.healthy(1))
    assert all(each == [1, 1, 1] for each in seen)
    assert {each.job for each in cluster.show().instances} == before
    assert "no answer" in cluster.show().service.why


def test_a_first_version_that_fails_leaves_nothing_running_and_says_why():
    cluster = Served()
    cluster.bad.add("1")
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.show().state is ServiceState.FAILED)
    cluster.go_on(10)
    assert running(cluster) == []
    assert cluster.deploy(2).service.version == 2
    cluster.until(lambda: cluster.healthy(2))


def test_back_to_the_version_before_that_was_well_and_then_to_none():
    cluster = Served()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    cluster.bad.add("2")
    cluster.deploy(2)
    cluster.until(lambda: cluster.show().service.failed == 2)
    cluster.deploy(3)
    cluster.until(lambda: cluster.healthy(3))
    cluster.ask(RollBackService(KEY))
    cluster.until(lambda: cluster.healthy(1))
    cluster.ask(ScaleService(KEY, 1))
    cluster.until(lambda: cluster.healthy(1) and len(cluster.show().instances) == 1)
    cluster.ask(RemoveService(KEY))
    cluster.go_on(12)
    assert running(cluster) == []
    assert not any(cluster.agent(name).services("", 0.0) for name in cluster.world.hosts)


def test_there_is_no_going_back_without_a_former_version_that_was_well():
    cluster = Served()
    cluster.bad |= {"1", "2"}
    for number, why in (1, "no former version: 1 is the only one"), (2, "no former version of web was healthy"):
        cluster.deploy(number)
        cluster.until(lambda n=number: cluster.show().service.failed == n)
        with pytest.raises(NotPossible, match=why):
            cluster.agent("n1").handle(cluster.world.hosts["n1"].clock(), RollBackService(KEY))


def test_a_restart_is_a_new_version_of_the_same_and_nothing_to_go_back_to():
    cluster = Served()
    for number in (1, 2):
        cluster.deploy(number, replicas=2)
        cluster.until(lambda n=number: cluster.healthy(n))
    for number in (3, 4, 5):
        before, seen = {each.job for each in cluster.show().instances}, []
        assert cluster.deploy(2, again=True).service.version == number
        cluster.until(lambda n=number, s=seen: s.append(len(cluster.serving("n3"))) or cluster.healthy(n))
        assert not before & {each.job for each in cluster.show().instances}
        assert min(seen) >= 2
    cluster.until(lambda: running(cluster) == ["2", "2"])
    cluster.ask(RollBackService(KEY))
    cluster.until(lambda: cluster.healthy(1))


def test_without_room_beside_the_old_ones_they_make_it_one_by_one():
    cluster = Served()
    big = Resources(900, 64 * MIB)
    for number in (1, 2):
        spec = replace(version(number), request=big)
        cluster.ask(cluster.order(spec, 3))
        seen = []
        cluster.until(lambda n=number, s=seen: s.append(len(cluster.serving("n2"))) or cluster.healthy(n))
    assert min(seen) == 2


@pytest.mark.parametrize("cpu_milli", [900, 950])
def test_jobs_that_wait_longer_never_get_the_room_of_an_instance_that_is_replaced(cpu_milli: int):
    cluster = Served()
    cluster.ask(cluster.order(replace(version(1), request=Resources(900, 64 * MIB)), 3))
    cluster.until(lambda: cluster.healthy(1))
    for _ in range(4):
        cluster.submit("n1", replace(version(0), request=Resources(900, 64 * MIB)))
    cluster.go_on(5)
    cluster.ask(cluster.order(replace(version(2), request=Resources(cpu_milli, 64 * MIB))))
    if cpu_milli == 900:
        cluster.until(lambda: cluster.healthy(2))
        cluster.ask(ScaleService(KEY, 4))
    cluster.go_on(30)
    assert running(cluster) == ["2" if cpu_milli == 900 else "1"] * 3
    assert "place 5 of 5 in the queue" in cluster.show().doing, "what is more than it had waits like everybody"


def test_an_instance_that_lost_its_node_says_that_it_finds_no_room():
    cluster = Served()
    cluster.ask(cluster.order(replace(version(1), request=Resources(900, 64 * MIB)), 3))
    cluster.until(lambda: cluster.healthy(1))
    assert not any("room" in each.why for each in cluster.show().instances)
    cluster.world.strikes.strike(Fault(0, "partition", ("n3",), 600.0))
    cluster.go_on(60)
    (waiting,) = [each for each in cluster.show().instances if not each.ready]
    assert "no node has room to start it again" in waiting.why, waiting


def test_a_version_that_ends_at_once_and_loses_its_room_is_given_up_for_the_former_one():
    cluster = Served()
    big = Resources(900, 64 * MIB)

    def end(number: str) -> bool:
        for host in cluster.world.hosts.values():
            for id_, each in list(host.containers.items()):
                if each.running and dict(each.allocation.spec.env)["V"] == number:
                    host._end_container(id_, Result(exit_code=0))
        return cluster.show().service.failed == 2

    cluster.ask(cluster.order(replace(version(1), request=big), 3))
    cluster.until(lambda: cluster.healthy(1))
    for _ in range(2):
        cluster.submit("n1", replace(version(0), request=big, kind=JobKind.BATCH, life=Life()))
    cluster.ask(cluster.order(replace(version(2), request=big, life=Life())))
    cluster.until(lambda: end("2"), 60)
    assert "exit code 0; then other jobs took its room" in cluster.show().service.why
    assert running(cluster) == ["0", "1", "1"]
    cluster.go_on(5)
    end("0")
    cluster.until(lambda: running(cluster) == ["1", "1", "1"], 30)


def test_instances_that_write_to_a_volume_follow_each_other_where_its_files_are():
    cluster = Served(5)
    files = Files(volumes=(Volume(name="data", target="/data", folder="web"),))
    cluster.ask(cluster.order(replace(version(1), files=files), 3))
    cluster.until(lambda: cluster.healthy(1))
    nodes, seen, versions = {each.node for each in cluster.show().instances}, [], []

    def look() -> None:
        seen.append(len(cluster.serving("n2")))
        for host in cluster.world.hosts.values():
            live = [each for each in host.containers.values() if each.running and each.result is None]
            versions.append(len({dict(each.allocation.spec.env)["V"] for each in live}))

    cluster.ask(cluster.order(replace(version(2), files=files), 3))
    cluster.until(lambda: look() or cluster.healthy(2))
    assert (min(seen), max(versions)) == (2, 1)
    assert {each.node for each in cluster.show().instances} == nodes


def test_a_plan_says_what_would_become_of_each_instance_and_changes_nothing():
    cluster = Served()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    plan = cluster.deploy(2, replicas=3, plan=True)
    assert ([each.action for each in plan.instances], plan.starts, plan.changes) == (
        ["replace", "replace"],
        1,
        ("env",),
    )
    assert cluster.show().service.version == 1


def test_a_lost_keeper_is_followed_by_another_with_the_instances_that_run():
    cluster = Served(lost_grace_s=3.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = {each.job for each in cluster.show().instances if each.node != "n1"}
    cluster.world.hosts["n1"].lose_power()
    seen = []
    cluster.until(lambda: seen.append(len(cluster.serving("n2"))) or cluster.show("n2").service.keeper != "n1")
    keeper = cluster.show("n2").service.keeper
    assert min(seen) >= 2
    cluster.until(lambda: cluster.healthy(1, keeper))
    assert before < {each.job for each in cluster.show(keeper).instances}
    cluster.ask(cluster.order(version(2)), keeper)
    cluster.until(lambda: cluster.healthy(2, keeper))
    cluster.world.hosts["n1"].get_power()
    cluster.go_on(30)
    assert running(cluster) == ["2", "2", "2"]
    assert cluster.show("n1").service.keeper == keeper


def test_a_lost_node_is_named_with_what_becomes_of_its_instance():
    cluster = Served(lost_grace_s=10.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    keeper = cluster.show().service.keeper
    lost = next(each.node for each in cluster.show(keeper).instances if each.node != keeper)
    cluster.world.hosts[lost].lose_power()
    cluster.until(lambda: cluster.show(keeper).state is ServiceState.DEGRADED)
    cluster.go_on(2)
    view = cluster.show(keeper)
    away = "its node is not in reach; tasks there start elsewhere"
    assert view.doing == f"waits for 1 instance of version 1 on {lost}: {away}"
    (why,) = (each.why for each in view.instances if each.node == lost)
    assert re.fullmatch(rf"{away} in [5-8] s", why)
    cluster.until(lambda: cluster.healthy(1, keeper))
    assert not any(each.why.startswith("its node") for each in cluster.show(keeper).instances)
    other = next(name for name in cluster.world.hosts if name not in (keeper, lost))
    cluster.world.hosts[keeper].lose_power()
    away = f"its keeper, {keeper}, is not in reach; another node takes its place"
    cluster.until(lambda: cluster.show(other).doing == away)


def test_a_keeper_that_goes_back_to_the_first_release_is_followed_by_another():
    """It is alive, and says nothing of services any more."""
    cluster = Served(lost_grace_s=3.0)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    old = cluster.show().service.keeper
    others = [host for name, host in cluster.world.hosts.items() if name != old]
    host = cluster.world.hosts[old]
    for each in others:
        each.post(MemberUp(old, host.number, host.boot_epoch + 1))
    cluster.until(lambda: cluster.show(others[0].name).service.keeper != old)
    keeper = cluster.show(others[0].name).service.keeper
    cluster.ask(cluster.order(version(2)), keeper)

    def new_ones() -> int:
        return sum(each.ready and each.version == 2 for each in cluster.show(keeper).instances)

    cluster.until(lambda: new_ones() == 2)


def test_an_agent_that_restarts_changes_nothing_for_requests():
    cluster = Served()
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    before = [each.job for each in cluster.show().instances]
    for name in ("n1", "n2", "n3"):
        host = cluster.world.hosts[name]
        host.crash()
        cluster.go_on(2)
        host.start()
        seen = []
        for _ in range(150):
            cluster.step()
            other = "n2" if name != "n2" else "n3"
            seen.append(len(cluster.serving(other)))
        assert set(seen) == {3}
    assert [each.job for each in cluster.show().instances] == before


def test_a_drained_node_loses_no_instance():
    cluster = Served(4)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    drained = next(each.node for each in cluster.show().instances if each.node != "n1")
    host = cluster.world.hosts[drained]
    host.post(Drain(None, host.unix()))
    seen = []
    cluster.until(
        lambda: (
            seen.append(len(cluster.serving("n1")))
            or (cluster.healthy(1) and drained not in {each.node for each in cluster.show().instances})
        )
    )
    assert min(seen) >= 3


@pytest.mark.parametrize("why", ["drained", "reserved"])
def test_an_instance_goes_where_another_is_without_a_gap_if_there_is_no_other_node(why: str):
    cluster = Served(2)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n1"]
    if why == "drained":
        host.post(Drain(None, host.unix()))
    else:
        window = Reservation(("n1",), host.unix(), host.unix() + 600, ("root",))
        host.ask(SetSetting("reservation/maint", window, host.unix()), lambda _: None)
    seen = []
    cluster.until(
        lambda: seen.append(len(cluster.serving())) or {each.node for each in cluster.show().instances} == {"n2"}
    )
    cluster.until(lambda: seen.append(len(cluster.serving())) or cluster.healthy(1))
    assert min(seen) == 2


def test_an_old_instance_whose_agent_is_away_gets_no_requests_and_ends_when_it_is_back():
    cluster = Served(lost_grace_s=3.0)
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.world.hosts["n1"].crash()
    cluster.until(lambda: cluster.show("n2").service.keeper != "n1")
    keeper = cluster.show("n2").service.keeper
    cluster.ask(cluster.order(version(2)), keeper)
    cluster.until(lambda: cluster.healthy(2, keeper))
    assert cluster.serving("n2") == [2, 2, 2]
    cluster.go_on(8)
    assert running(cluster) == ["1", "2", "2", "2"]
    cluster.world.hosts["n1"].start()
    cluster.go_on(30)
    assert running(cluster) == ["2", "2", "2"]


def test_a_version_that_served_is_gone_back_to_though_it_never_had_all_its_instances():
    cluster = Served()
    cluster.ask(cluster.order(replace(version(1), request=Resources(900, 64 * MIB)), 4))
    cluster.until(lambda: cluster.serving() == [1, 1, 1])
    cluster.bad.add("2")
    cluster.deploy(2)
    cluster.until(lambda: cluster.show().service.failed == 2)
    cluster.go_on(20)
    assert cluster.serving() == [1, 1, 1]


def test_a_version_that_finds_no_room_for_ten_minutes_is_given_up():
    cluster = Served()
    for name in cluster.world.hosts:
        there = Constraint("node", Operator.IN, (name,))
        cluster.submit(name, replace(version(0), request=Resources(400, 64 * MIB), constraints=(there,)))
    cluster.deploy(1, replicas=3)
    cluster.until(lambda: cluster.healthy(1))
    cluster.ask(cluster.order(replace(version(2), request=Resources(1000, 64 * MIB))))
    cluster.until(lambda: cluster.serving() == [1, 1])
    cluster.until(lambda: cluster.show().service.failed == 2, 700)
    assert "for 10 minutes: " in cluster.show().service.why
    cluster.until(lambda: cluster.healthy(1))


@pytest.mark.parametrize("how", ["cordoned", "reserved"])
def test_a_new_version_that_can_start_nowhere_leaves_the_old_one_alone(how: str):
    cluster = Served(2)
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    host = cluster.world.hosts["n1"]
    if how == "cordoned":
        for each in cluster.world.hosts.values():
            each.post(SetAccepting(False))
    else:
        window = Reservation(("n1", "n2"), host.unix(), host.unix() + 60, ("root",))
        host.ask(SetSetting("reservation/maint", window, host.unix()), lambda _: None)
    cluster.run(1)
    cluster.deploy(2)
    cluster.go_on(40)
    assert cluster.serving() == [1, 1]
    assert how in cluster.show().doing
    for each in cluster.world.hosts.values():
        each.post(SetAccepting(True))
    cluster.until(lambda: cluster.healthy(2))


def strike(cluster: Served, draw: random.Random, down: dict[str, str]) -> None:
    """Let one thing happen: to a node, or that somebody wants of the service."""
    hosts = cluster.world.hosts
    alive = [each for each in hosts.values() if each.agent is not None]
    keeper = cluster.agent(draw.choice(alive).name).service_keeper(KEY)
    match draw.choice(("deploy", "scale", "roll back", "crash", "lose", "drain", "return", "return")):
        case "crash" if len(alive) > 2:
            (host := draw.choice(alive)).crash()
            down[host.name] = "start"
        case "lose" if len(alive) > 2:
            (host := draw.choice(alive)).lose_power()
            down[host.name] = "get_power"
        case "drain":
            (host := draw.choice(alive)).post(Drain(None, host.unix()))
        case "return" if down:
            name, how = down.popitem()
            getattr(hosts[name], how)()
        case wish if hosts[keeper].agent is not None:
            number = draw.randint(2, 99)
            if draw.random() < 0.3:
                cluster.bad.add(str(number))
            asked = {
                "deploy": cluster.order(version(number)),
                "scale": ScaleService(KEY, draw.randint(1, 4)),
                "roll back": RollBackService(KEY),
            }
            if wish in asked:
                hosts[keeper].ask(asked[wish], lambda _: None)


@pytest.mark.parametrize("seed", range(12))
def test_whatever_happens_so_many_instances_of_the_right_version_are_left(seed: int):
    draw, down = random.Random(seed), dict[str, str]()
    cluster = Served(4, lost_grace_s=3.0, left_grace_s=20.0)
    cluster.deploy(1, replicas=3)
    for _ in range(12):
        strike(cluster, draw, down)
        cluster.go_on(draw.choice([0.3, 1, 3, 8]))
    for name, how in down.items():
        getattr(cluster.world.hosts[name], how)()
    cluster.go_on(3)
    for host in cluster.world.hosts.values():
        host.post(SetAccepting(True))

    def is_right() -> bool:
        service, *others = (cluster.show(name).service for name in cluster.world.hosts)
        spec = service.spec_of(service.version)
        wanted = [dict(spec.env)["V"]] * service.replicas if spec is not None else []
        return all(each == service for each in others) and running(cluster) == wanted

    cluster.until(is_right, 200)
    cluster.go_on(10)
    assert is_right()


def test_nodes_of_earlier_releases_take_a_service_that_they_cannot_read_for_removed() -> None:
    cluster = Served()

    def upgrade(name: str) -> None:
        host = cluster.world.hosts[name]
        host.labels = (*host.labels, ("fofoca", "0.1.0+2000"), ("images", "init"))
        host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))

    def knows(name: str) -> bool:
        return any(each.service.key == KEY for each in cluster.agent(name).services("", 0.0))

    for name in ("n1", "n3"):
        upgrade(name)
    cluster.go_on(3)
    cluster.deploy(1, 1)
    cluster.until(lambda: cluster.healthy(1))
    assert all(map(knows, ("n1", "n2", "n3")))
    below_init = replace(version(2), life=replace(WEB.life, init=True))
    cluster.ask(cluster.order(below_init))
    cluster.until(lambda: cluster.healthy(2))
    cluster.go_on(30)
    assert [knows(name) for name in ("n1", "n2", "n3")] == [True, False, True]
    cluster.world.hosts["n1"].lose_power()
    cluster.until(lambda: cluster.show("n3").service.keeper == "n3")
    cluster.until(lambda: cluster.healthy(2, "n3"))
    upgrade("n2")
    cluster.until(lambda: knows("n2"))
    assert cluster.show("n2").service == cluster.show("n3").service


def test_a_local_port_is_only_for_nodes_that_know_such():
    spec = replace(WEB, networking=Networking(publish=(Publish(port=80, host_port=8088, local=True),)))
    assert (has_newest([WEB]), has_newest([WEB, spec])) == (False, True)
    service = Service("ana", "web", 1, "n1", (ServiceVersion(1, spec),), 1)
    assert Constraint("network", Operator.HAS, ("local-ports",)) in requirements(instance_spec(service, 1))


def test_a_service_removed_on_the_other_side_of_a_partition_is_not_brought_back_by_its_keeper():
    cluster = Served()
    cluster.bad.add("1")
    cluster.deploy(1, replicas=1)
    assert cluster.show().service.keeper == "n1"
    cluster.world.strikes.strike(Fault(0, "partition", ("n1",), 120.0))
    cluster.go_on(5)
    cluster.ask(RemoveService(KEY), at="n2")
    cluster.until(lambda: cluster.show("n1").state is ServiceState.FAILED)
    cluster.go_on(140)
    for node in cluster.world.hosts:
        with pytest.raises(UnknownService):
            cluster.show(node)


def test_a_service_bound_to_a_lost_node_says_so_and_starts_where_a_new_version_lets_it() -> None:
    cluster = Served()

    def bind(node: str) -> None:
        cluster.ask(cluster.order(replace(version(1), constraints=(Constraint("node", Operator.IN, (node,)),)), 1))

    bind("n3")
    cluster.until(lambda: cluster.healthy(1))
    cluster.world.hosts["n3"].lose_power()
    cluster.until(
        lambda: any("no node may start it again: 2 nodes excluded" in i.why for i in cluster.show().instances)
    )
    bind("n2")
    cluster.until(lambda: cluster.healthy(2))


def test_an_instance_that_was_spread_does_not_say_that_its_node_was_the_fullest_of_all() -> None:
    cluster = Served()
    cluster.deploy(1, replicas=2)
    cluster.until(lambda: cluster.healthy(1))
    job = cluster.show().instances[-1].job
    (placed,) = cluster.agent(f"n{job % 1000}").explain(job).placed
    assert "preferences and spreading first, then the fullest" in placed.reason

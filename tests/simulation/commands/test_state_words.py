"""The API decides the words for the states of nodes and services, and the commands print them."""

import re
import time
from typing import Any

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

HOST = HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})
SMALL = "--image", "busybox", "--cpu", "10m"
NEVER_READY = "--health-tcp", 80, "--health-start", "1h", "--", "unhealthy"


def service(shell: Shell, name: str = "web") -> dict[str, Any]:
    return shell.ok("service", "show", name, "--json").json


def condition(shell: Shell, name: str) -> str:
    shell.advance(5)
    return shell.ok("node", "show", name, "--json").json["condition"]


def drain_events(shell: Shell) -> list[str]:
    shell.advance(5)
    return [event["kind"] for event in shell.api().list_events(kind="node.draining,node.drained").json()]


@with_shell
def test_paused_release_has_its_own_cause(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    shell.ok("service", "deploy", "web", *SMALL, "--", "serve")
    shell.advance(40)
    assert shell("service", "deploy", "web", "--", "exit", 3).code == 1
    assert "version 2 failed: exit code 3" in shell.ok("service", "ls").out
    assert shell("service", "deploy", "web", "--failure-action", "pause", "--", "exit", 4).code == 1
    shell.advance(15)
    for node in ("n1", "n2"):
        row = shell.at(node).ok("service", "ls").out
        assert ("failed, paused" in row, "version 3 failed: exit code 4" in row) == (True, True), row
        (problem,) = (each for each in shell.at(node).api().list_cluster_problems().json() if "service" in each["kind"])
        assert (problem["kind"], "exit code 4" in problem["cause"]) == ("service-degraded", True)
    assert service(shell)["previous_version"] == 1


@with_shell
def test_old_instances_count_as_ready_during_an_update(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("service", "deploy", "web", *SMALL, "--replicas", 3, "--", "serve")
    assert service(shell)["readiness"] == "3 of 3 instances ready"
    shell.ok("service", "deploy", "web", "--detach", *NEVER_READY)
    shell.advance(5)
    assert "updating, 3 of 3 instances ready, 0 updated" in shell.ok("service", "show", "web").out
    assert " 3/3 " in shell.ok("service", "ls").out
    assert (service(shell)["ready"], service(shell)["state"]) == (0, "updating")


@with_shell
def test_cordon_keeps_the_instance_of_a_global_service_until_an_update(shell: Shell) -> None:
    def instances() -> dict[str, int]:
        shell.advance(30)
        assert service(shell)["status"] == "healthy"
        return {instance["node"]: instance["job"] for instance in service(shell)["instances"]}

    shell.start_cluster([HOST] * 3)
    shell.ok("service", "deploy", "web", *SMALL, "--global", "--", "serve")
    before = instances()
    shell.ok("node", "cordon", "n2", "n3")
    assert (instances(), len(before)) == (before, 3)
    shell.ok("node", "drain", "n3")
    assert instances() == {node: before[node] for node in ("n1", "n2")}
    shell.ok("service", "deploy", "web", "--env", "V=2")
    assert list(instances()) == ["n1"]
    assert len(shell.api().list_jobs(service="web").json()) == len(before) + 1, "only n1 got a new instance"
    shell.ok("node", "uncordon", "n2", "n3")
    assert sorted(instances()) == ["n1", "n2", "n3"]


@with_shell
def test_node_is_drained_when_its_last_task_has_left(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    job = shell.submit("--constraint", "node=n2", "--", "sleep", 1000)
    shell.wait_for_task(job, "running")
    shell.ok("node", "drain", "n2")
    shell.advance(5)
    shell.cluster.hosts["n2"].crash()
    shell.start_hosts("n2")
    assert (condition(shell, "n2"), drain_events(shell)) == ("draining", ["node.draining"])
    shell.finish(job)
    assert (condition(shell, "n2"), drain_events(shell)) == ("drained", ["node.draining", "node.drained"])
    assert "drained" in shell.ok("node", "ls").out
    shell.cluster.hosts["n2"].crash()
    shell.start_hosts("n2")
    assert drain_events(shell) == ["node.draining", "node.drained"]


@with_shell
def test_drain_plan_reports_the_effects_without_causing_them(shell: Shell) -> None:
    shell.start_cluster([HOST] * 2)
    shell.ok("volume", "create", "data", "--node", "n2")
    shell.ok("volume", "create", "other", "--node", "n1")
    shell.ok("service", "deploy", "web", *SMALL, "--volume", "data:/data", "--", "serve")
    owner = service(shell)["owner"]
    for moves, stopped in ((False, [f"{owner}/web"]), (True, [])):
        body = {"nodes": ["n2"], "move_volumes": moves}
        plan = shell.api().request("POST", "/v1/drain-plans", body, headers={"x-fofoca-consent": "in-use"}).json()
        assert plan == {"stopped_services": stopped, "reduced_services": [], "volumes": [f"{owner}'s volume data"]}
    assert condition(shell, "n2") == ""


@with_shell
def test_failed_host_shows_its_cordon_and_its_lost_tasks(shell: Shell) -> None:
    shell.start_cluster([HOST] * 3, ha=True)
    cancelled, lost = (shell.submit("--constraint", "node=n3", "--", "sleep", 1000) for _ in range(2))
    shell.wait_for_task(lost, "running")
    shell.advance(20)
    shell.ok("job", "cancel", cancelled)
    shell.ok("node", "cordon", "n3")
    shell.advance(20)
    shell.cluster.hosts["n3"].power_cut()
    eventually("it is taken over", lambda: shell.ok("node", "show", "n3", "--json").json["stand_in"], 200)
    shell.wait_for_task(lost, "pending")
    bars = shell.api().get_timeline().json()["bars"]
    assert {bar["job"]: bar["is_lost"] for bar in bars} == {cancelled: False, lost: True}
    assert condition(shell, "n3") == "cordoned"
    for verb, expected in (("uncordon", ""), ("cordon", "cordoned")):
        shell.ok("node", verb, "n3")
        assert condition(shell, "n3") == expected


@with_shell
def test_failed_run_of_a_schedule_has_a_reason(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("schedule", "create", "--every", "0 0 1 1 *", "--name", "report", *SMALL, "--", "exit", 3)
    shell.ok("schedule", "run", "report")
    shell.advance(70)
    assert "exit code 3" in shell.ok("schedule", "ls").out
    assert "exit code 3" in shell.ok("cluster").out


def start_with_dead_agent(shell: Shell) -> str:
    """Run a service on n1 and n2, kill n2's agent, and return the service's key."""
    shell.start_cluster([HOST] * 3, ha=True)
    shell.ok("node", "drain", "n3")
    shell.advance(5)
    shell.ok("service", "deploy", "web", *SMALL, "--replicas", 2, "--per-node", 1, "--", "serve")
    shell.wait_for_task(shell.submit("--constraint", "node=n2", "--", "sleep", 1000), "running")
    assert service(shell)["readiness"] == "2 of 2 instances ready"
    shell.cluster.hosts["n2"].crash()
    shell.advance(20)
    return f"{service(shell)['owner']}/web"


@with_shell
def test_drain_plan_names_the_services_that_lose_only_some_instances(shell: Shell) -> None:
    key = start_with_dead_agent(shell)

    def plan() -> tuple[list[str], list[str]]:
        found = shell.api().request("POST", "/v1/drain-plans", {"nodes": ["n1"]}).json()
        return found["stopped_services"], found["reduced_services"]

    assert plan() == ([], [key])
    shell.ok("node", "uncordon", "n3")
    shell.advance(5)
    assert plan() == ([], [])


@with_shell
def test_lists_name_the_silent_hosts_of_their_instances_and_tasks(shell: Shell) -> None:
    start_with_dead_agent(shell)
    for node in ("n1", "n3"):
        (listed,), shown, found = (
            shell.call(shell.cluster.request, node, "GET", path).json()
            for path in ("/v1/services", "/v1/services/web", "/v1/search?state=running")
        )
        assert listed["readiness"] == shown["readiness"] == "2 of 2 instances ready, 1 unconfirmed on n2"
        assert sorted(job["silent_nodes"] for job in found["jobs"]) == [[], ["n2"], ["n2"]]


@with_shell
def test_service_with_a_silent_instance_is_not_healthy(shell: Shell) -> None:
    start_with_dead_agent(shell)
    for node in ("n1", "n3"):
        shown = service(shell.at(node))
        assert (shown["status"], "running agent" in shown["reason"]) == ("unconfirmed", True)
        assert " unconfirmed " in shell.at(node).ok("service", "ls").out
    shell.start_hosts("n2")
    eventually("it is healthy again", lambda: service(shell)["status"] == "healthy")


@with_shell
def test_drains_and_releases_are_listed_with_the_operations(shell: Shell) -> None:
    def deadline_in_s() -> float | None:
        shell.advance(5)
        deadline = shell.nodes()["n2"]["drain_deadline_unix_s"]
        return deadline and deadline - time.time()

    shell.start_cluster([HOST] * 2)
    shell.ok("service", "deploy", "web", *SMALL, "--constraint", "node=n1", "--", "serve")
    shell.wait_for_task(shell.submit("--constraint", "node=n2", "--", "sleep", 10_000), "running")
    assert "IN PROGRESS" not in shell.ok("operation", "ls").out
    shell.ok("service", "deploy", "web", "--detach", *NEVER_READY)
    shell.ok("node", "drain", "n2")
    assert deadline_in_s() is None
    listed = shell.ok("operation", "ls").out
    assert re.search(r"(?m)^drain of n2 +draining +1 task left, no deadline$", listed), listed
    assert re.search(r"(?m)^release 2 of \S+/web +updating +1 of 1 instances ready, 0 updated", listed), listed
    assert shell.ok("operation", "ls", "--json").json == []
    assert "/web" not in shell.ok("operation", "ls", "--owner", "eve").out

    shell.ok("node", "drain", "n2", "--deadline", "1h")
    assert deadline_in_s() == pytest.approx(3595, abs=3)
    shell.cluster.hosts["n2"].crash()
    shell.start_hosts("n2")
    assert deadline_in_s() == pytest.approx(3580, abs=20)
    assert "deadline in 59m" in shell.ok("node", "ls").out
    assert "1 task left, deadline in 59m" in shell.ok("operation", "ls").out
    shell.ok("node", "uncordon", "n2")
    assert deadline_in_s() is None


@with_shell
def test_service_predicts_whether_a_restart_or_rollback_stops_it_first(shell: Shell) -> None:
    shell.start_cluster([HOST])
    shell.ok("volume", "create", "data")
    shell.ok("service", "deploy", "web", *SMALL, "--", "serve")
    assert service(shell)["stop_first_versions"] == []
    for number, options in enumerate((("--volume", "data:/data"), ("--env", "V=3")), start=2):
        shell.advance(40)
        shell.ok("service", "deploy", "web", *options)
        assert service(shell)["stop_first_versions"] == list(range(2, number + 1))
    restart = shell.ok("service", "restart", "web")
    assert "first, because old and new instances would write" in restart.out + restart.err
    shell.ok("service", "deploy", "worker", *SMALL, "--global", "--stop-first", "--", "serve")
    worker = service(shell, "worker")
    assert (worker["stop_first_versions"], worker["definition"]["deploy"]["is_global"]) == ([1], True)

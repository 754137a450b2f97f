"""`fofoca cluster rebalance` on unequal hosts, judged by the containers that really ran."""

import math
from collections import Counter

import pytest

from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

SMALL = ("--image", "busybox", "--memory", "64M")


def start(shell: Shell, *, ha: bool = False) -> None:
    sizes = ((4, "big"), (4, "big"), (2, "small"))
    shell.start_cluster([HostSpec(cpus, config={"node": {"labels": {"size": size}}}) for cpus, size in sizes], ha=ha)


def deploy(shell: Shell, name: str, replicas: int, *options: str) -> None:
    shell.ok("service", "deploy", name, *SMALL, "--cpu", "100m", "--replicas", replicas, *options, "--", "idle")


def crowd(shell: Shell, node: str, services: dict[str, tuple[str, ...]]) -> None:
    """Deploy three instances of each service on one node."""
    others = sorted(shell.cluster.hosts.keys() - {node})
    shell.ok("node", "cordon", *others)
    shell.advance(2)
    for name, options in services.items():
        deploy(shell, name, 3, *options)
    shell.ok("node", "uncordon", *others)
    shell.advance(2)


def runs(shell: Shell, name: str):
    return [run for run in shell.cluster.runs() if run.allocation.spec.name == name]


def hosts_of(shell: Shell, name: str) -> Counter[str]:
    return Counter(run.host for run in runs(shell, name) if run.ended_unix_s is None)


def assert_replaced_first(shell: Shell, name: str, replicas: int) -> None:
    """Assert that enough other instances had warmed up whenever an agent stopped one."""
    for stopped in runs(shell, name):
        if (at_s := stopped.stopped_unix_s) < math.inf:
            others = [run for run in runs(shell, name) if run.started_unix_s + 2 <= at_s < run.stopped_unix_s]
            assert len(others) >= replicas, (stopped, others)


@with_shell
def test_rebalance_spreads_and_packs_only_instances_that_may_move(shell):
    start(shell, ha=True)
    shell.ok("settings", "set", "partition/big", "constraints=size=big")
    crowd(shell, "n1", {"web": (), "api": ("--partition", "big"), "db": ("--stop-first",)})
    assert "operator" in shell.with_token("ana")("cluster", "rebalance", "--plan").err
    assert shell("cluster", "rebalance", "--pack", "--for", 1001).code == 2

    plan = shell.ok("cluster", "rebalance", "--plan").out
    assert "3 instances share n1" in plan
    assert "its update order is stop-first" in plan
    assert shell.ok("operation", "ls", "--json").json == []
    assert shell.at("n3").ok("cluster", "rebalance", "--json").json["operation"]["state"] == "succeeded"
    assert hosts_of(shell, "web") == {"n1": 1, "n2": 1, "n3": 1}
    assert hosts_of(shell, "api") == {"n1": 2, "n2": 1}
    assert "Nothing to move" in shell.ok("cluster", "rebalance").out

    deploy(shell, "agent", 3, "--global")
    assert "Empty after 3 moves: n2, n3." in shell.ok("cluster", "rebalance", "--pack").out
    assert hosts_of(shell, "web") + hosts_of(shell, "api") == {"n1": 6}
    assert "Nothing to move. Empty hosts: n2, n3." in shell.ok("cluster", "rebalance", "--pack").out
    assert len(runs(shell, "db")) == 3
    assert_replaced_first(shell, "web", 3)


@pytest.mark.parametrize("options", [("--cpu", "4"), ("--exclusive",), ("--nodes", "2", "--cpu", "4")])
@with_shell
def test_freed_capacity_goes_to_the_named_job(shell, options):
    start(shell)
    shell.ok("settings", "set", "partition/big", "constraints=size=big")
    shell.ok("settings", "set", "partition/small", "constraints=size=small")
    ana = shell.with_token("ana").at("n2")
    bob = shell.with_token("bob").at("n3")
    deploy(ana, "web", 3)
    deploy(bob, "shop", 3)
    rival = bob.submit(*SMALL, "--partition", "big", "--cpu", "3900m", "--", "sleep", 9000)
    job = ana.submit(*SMALL, "--partition", "big", *options, "--", "sleep", 9000)

    explanation = ana.ok("job", "explain", job).out
    assert "ana/web (n1, n2), services of other users" in explanation
    assert f"fofoca cluster rebalance --for {job}" in explanation
    assert "shop" not in ana.ok("job", "explain", job, "--json").out
    assert "bob/shop" in shell.ok("job", "explain", job).out

    shell.ok("cluster", "rebalance", "--for", job)
    eventually("the job runs", lambda: shell.running(job))
    assert not shell.attempts(rival)
    assert "Nothing to move" in shell.ok("cluster", "rebalance", "--for", job).out
    assert_replaced_first(shell, "shop", 3)


@with_shell
def test_explanation_advises_no_rebalance_for_a_service_with_data(shell):
    shell.start_cluster([HostSpec(config={"files": {"own_volumes_bytes": 4 << 30}})])
    shell.ok("volume", "create", "data")
    shell.ok("service", "deploy", "db", *SMALL, "--volume", "data:/data", "--", "sleep", 9000)
    job = shell.submit(*SMALL, "--exclusive", "--", "sleep", 9000)
    explanation = shell.ok("job", "explain", job).out
    assert "stays because it has data in a volume" in explanation
    assert "--for" not in explanation


@with_shell
def test_packing_names_the_rule_that_keeps_a_host_in_use(shell):
    shell.start_cluster([HostSpec()] * 3)
    shell.ok("service", "deploy", "web", *SMALL, "--replicas", 2, "--per-node", 1, "--", "sleep", 9000)
    assert "placement rules" in shell.ok("cluster", "rebalance", "--pack", "--plan").out


@with_shell
def test_command_explains_why_it_cannot_make_room(shell):
    start(shell)
    deploy(shell, "web", 3, "--per-node", "1")
    cases = {("--cpu", 4): "placement rules", ("--cpu", 64): "largest node", ("--hold",): "does not wait for capacity"}
    for options, reason in cases.items():
        result = shell("cluster", "rebalance", "--for", shell.submit(*SMALL, *options, "--", "true"))
        assert result.code == 1
        assert reason in result.out + result.err
    assert "not found" in shell("cluster", "rebalance", "--for", 999001).err
    assert len(runs(shell, "web")) == 3


@with_shell
def test_failed_replacement_leaves_the_old_instance_running(shell):
    start(shell)
    crowd(shell, "n1", {"api": (), "web": ()})
    originals = runs(shell, "api")
    operation = shell.api().rebalance({}).json()["operation"]["id"]
    (replacement,) = eventually("a replacement starts", lambda: set(runs(shell, "api")) - set(originals))
    shell.finish(replacement.job, 3)
    assert "in progress" in shell("cluster", "rebalance").err
    result = shell("operation", "logs", "-f", operation)
    assert result.code == 1
    assert "its replacement failed" in result.err
    assert [run for run in runs(shell, "api") if run.ended_unix_s is None] == originals
    assert len(hosts_of(shell, "web")) == 3


@with_shell
def test_overloaded_node_is_relieved(shell):
    start(shell)
    shell.ok("node", "cordon", "n2", "n3")
    for name in ("one", "two"):
        shell.ok("service", "deploy", name, *SMALL, "--limit-memory", "7500M", "--", "serve")
    shell.ok("node", "uncordon", "n2", "n3")
    shell.advance(70)
    assert "n1 is overloaded (memory)" in shell.ok("cluster", "rebalance").out
    assert len(hosts_of(shell, "one") + hosts_of(shell, "two")) == 2
    assert "Nothing to move" in shell.ok("cluster", "rebalance").out


@with_shell
def test_paused_instances_are_shown_as_paused_and_do_not_move(shell):
    start(shell)
    crowd(shell, "n1", {"web": ()})
    for run in runs(shell, "web"):
        shell.ok("job", "pause", run.job)
    shell.advance(2)
    assert "version 1, paused" in shell.ok("service", "show", "web").out
    assert "is not healthy" in shell.ok("cluster", "rebalance").out
    assert len(runs(shell, "web")) == 3


def kill_during_rebalance(shell: Shell, victim: str, delay_s: float) -> None:
    """n1 leads, controls the service and runs the operation. The instances move from n2 to both other nodes."""
    start(shell, ha=True)
    crowd(shell, "n2", {"web": ()})
    operation = shell.api().rebalance({}).json()["operation"]["id"]
    shell.advance(delay_s)
    shell.cluster.hosts[victim].power_cut()
    shell.advance(60)
    assert shell("operation", "logs", "-f", operation).code in (0, 1)
    eventually("three instances run", lambda: hosts_of(shell, "web").total() == 3)
    shell.ok("cluster", "rebalance")
    assert sorted(hosts_of(shell, "web").values()) == [1, 2]
    assert_replaced_first(shell, "web", 3)


@with_shell
def test_another_node_continues_after_the_controllers_host_dies(shell):
    kill_during_rebalance(shell, "n1", 1)


@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
@pytest.mark.parametrize("delay_s", [0.01, 1.5, 2.1, 5, 7.6, 9, 12])
@with_shell
def test_host_can_die_at_each_step(shell, victim, delay_s):
    """A replacement is ready after 2 s, and its predecessor exits 5 s later."""
    kill_during_rebalance(shell, victim, delay_s)


@with_shell
def test_automatic_moves_keep_their_budget_across_a_failover(shell):
    start(shell, ha=True)
    crowd(shell.at("n2"), "n2", {"api": (), "web": ()})
    shell.ok("settings", "set", "policy/default", "rebalance_moves_per_hour=1")
    shell.advance(140)
    shell.cluster.hosts["n1"].power_cut()
    shell.advance(150)
    assert [operation["state"] for operation in shell.ok("operation", "ls", "--json").json] == ["succeeded"]
    assert hosts_of(shell, "web") == {"n2": 3}
    shell.ok("settings", "set", "policy/default", "rebalance_moves_per_hour=9")
    shell.advance(150)
    assert hosts_of(shell, "web") == {"n2": 2, "n3": 1}


@with_shell
def test_automatic_rebalance_unblocks_a_job_and_does_not_move_back(shell):
    start(shell)
    deploy(shell, "web", 3)
    job = shell.submit(*SMALL, "--cpu", 4, "--", "sleep", 5)
    shell.advance(130)
    assert not shell.attempts(job)
    shell.ok("settings", "set", "policy/default", "rebalance_moves_per_hour=9")
    shell.advance(330)
    assert shell.job(job)["state"] == "succeeded"
    assert len(runs(shell, "web")) == 4
    assert shell.ok("events", "web").out.count(f"blocks job {job} (automatic rebalance)") == 2
    assert shell.ok("cluster", "rebalance", "--plan", "--json").json["moves"]


@with_shell
def test_backlog_does_not_take_the_room_while_a_batch_task_finishes(shell):
    start(shell)
    deploy(shell, "web", 3)
    on_n1 = (*SMALL, "--constraint", "node=n1")
    running = shell.submit(*on_n1, "--cpu", "3900m", "--", "serve")
    shell.wait_for_task(running, "running")
    backlog = shell.with_token("bob").submit(*on_n1, "--cpu", "100m", "--array", "1-50", "--time", "5h", "--", "serve")
    job = shell.submit(*on_n1, "--cpu", 4, "--", "serve")
    assert "once batch tasks have finished" in shell.ok("cluster", "rebalance", "--for", job).out
    shell.advance(100)
    shell.finish(running)
    eventually("the job runs", lambda: shell.running(job))
    assert not shell.attempts(backlog)


@with_shell
def test_imbalance_must_last_for_two_consecutive_checks(shell, monkeypatch):
    check_s = 8.0
    monkeypatch.setattr("node.operations.rebalancer.CHECK_S", check_s)
    start(shell)
    shell.ok("node", "cordon", "n2", "n3")
    deploy(shell, "web", 2)
    shell.ok("settings", "set", "policy/default", "rebalance_moves_per_hour=9")
    # Each round shifts by half an interval, so single checks find n2 available regardless of when they began.
    for _ in range(4):
        shell.ok("node", "uncordon", "n2")
        shell.advance(0.75 * check_s)
        shell.ok("node", "cordon", "n2")
        shell.advance(1.75 * check_s)
    assert shell.ok("operation", "ls", "--json").json == []
    shell.ok("node", "uncordon", "n2")
    shell.advance(2.5 * check_s)
    assert hosts_of(shell, "web")["n2"] == 1

"""`fofoca user history` shows what users and sites have used, and usage reports include running tasks."""

import json

import pytest

from node.base.errors import ApiProblem
from node.gateway.proxy.metrics import AccessLogEntry
from scheduler.home.meters import INTERVAL_S
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import with_shell
from tests.waiting import eventually

MIB = 1 << 20


def submit(shell, command, options=""):
    return int(shell.output(f"fofoca submit --image {IMAGE} --cpu 0.5 --memory 64M {options} -- {command}"))


def total(shell, counter, options=""):
    return sum(hour[counter] for hour in json.loads(shell.output(f"fofoca user history --json {options}")))


def reported_cpu_ms(shell):
    return sum(row["cpu_ms"] for row in shell.api().get("/v1/usage").json())


@with_shell
def test_history_counts_running_and_short_tasks_once_across_restarts(shell):
    shell.start_cluster([HostSpec()] * 2)
    ana, ben = shell.with_token("ana"), shell.with_token("ben")
    job = submit(ana, "sleep 9999")
    (run,) = eventually("the job runs", lambda: shell.running(job))
    run.used_bytes = 32 * MIB
    shell.advance(100)
    assert total(ana, "cpu_ms") == pytest.approx(run.cpu_ns / 1e6, abs=2_000)
    assert total(ana, "memory_kib_s") == pytest.approx(100 * 32 * 1024, rel=0.1)
    shell.advance(20)
    shell.cluster.hosts[run.host].crash()
    shell.advance(10)
    shell.start_hosts(run.host)
    shell.advance(10)
    shell.finish(job)
    ana.ok("wait", job)
    assert total(ana, "cpu_ms") == pytest.approx(shell.task(job)["result"]["cpu_ns"] / 1e6, abs=5)

    ben.ok("wait", submit(ben, "sleep 0.1", "--array 1-20"))
    ben("wait", submit(ben, "oom"))
    assert total(ben, "cpu_ms") == pytest.approx(20 * 50, rel=0.1)
    assert (total(ben, "kills"), total(ana, "kills"), total(shell, "kills", "ben")) == (1, 0, 1)
    by_node = sum(total(shell, "cpu_ms", f"--node {node}") for node in shell.cluster.hosts)
    assert by_node == total(shell, "cpu_ms") == pytest.approx(total(ana, "cpu_ms") + total(ben, "cpu_ms"), abs=5)
    assert total(ben, "cpu_ms", f"--node {run.host}") <= total(ben, "cpu_ms")
    assert "Only operators" in ben.run("fofoca user history ana").err


@with_shell
def test_site_history_sums_the_requests_of_all_gateways_and_survives_a_stop(shell):
    shell.start_cluster([HostSpec()] * 2)
    ana, ben = shell.with_token("ana"), shell.with_token("ben")
    key = "b:u:ana:1"
    ana.api().post("/v1/sites?wait_s=30", {"backend": key, "user": "ana", "application": "demo;port=8080"})
    submit(ana, "sleep 9999")
    shell.advance(10)
    for host in shell.cluster.hosts.values():
        host.parts.sites.metrics.add(AccessLogEntry("192.0.2.9", site=key, owner="ana", sent_bytes=700))
    shell.cluster.hosts["n2"].stop()
    shell.advance(20)
    shell.start_hosts("n2")
    shell.wait_for_all_nodes()
    for caller in (ana, shell):
        assert (total(caller, "requests", f"--site {key}"), total(caller, "sent_bytes", f"--site {key}")) == (2, 1400)
    assert 0 < total(ana, "memory_kib_s", f"--site {key}") < total(ana, "memory_kib_s")
    assert f"Site '{key}' not found" in ben.run(f"fofoca user history --site {key}").err
    assert total(ben, "requests", f"ben --site {key}") == 0
    ana.ok("site", "rm", key)
    assert total(shell, "requests", f"ana --site {key}") == 2


@with_shell
def test_failover_agent_does_not_answer_for_its_hosts_history(shell):
    shell.start_cluster([HostSpec()] * 3, ha=True)
    submit(shell.at("n3"), "sleep 9999")
    shell.cluster.hosts["n3"].power_cut()
    eventually("n3 has failed over", lambda: shell.nodes()["n3"].get("stand_in"))
    shell.advance(30)
    assert "n3 is unreachable" in shell.run("fofoca user history --node n3").err
    assert "No usage of anna" in shell.ok("user", "history", "anna").err
    assert "No response from n3" in shell.ok("user", "history").err
    with pytest.raises(ApiProblem, match="only the host itself"):
        shell.api().get("/v1/trends?node=n3")


@with_shell
def test_usage_report_includes_the_cpu_time_of_a_running_task_once(shell):
    shell.start_cluster([HostSpec()])
    job = submit(shell, "sleep 9999")
    shell.advance(INTERVAL_S + 40)
    assert 100_000 < reported_cpu_ms(shell) <= 500 * (INTERVAL_S + 40)
    shell.cluster.hosts["n1"].crash()
    shell.start_hosts("n1")
    shell.ok("cancel", job)
    (run,) = shell.cluster.runs()
    shell.advance(30)
    assert reported_cpu_ms(shell) == pytest.approx(run.exit.cpu_ns / 1e6, abs=1)

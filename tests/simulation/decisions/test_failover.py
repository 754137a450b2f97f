"""Work continues when hosts fail, stay off or are removed, and errors name the unreachable nodes."""

import re
from typing import Any

from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE
from tests.simulation.cluster import HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

HOSTS = [HostSpec(cpus=2), HostSpec(cpus=8), HostSpec(cpus=4)]
SUCCEED = ("--", "exit", 0)


def cut_all_power(shell: Shell) -> None:
    for host in shell.cluster.hosts.values():
        host.power_cut()


@with_shell
def test_ha_cluster_resumes_without_a_host_that_never_returns(shell: Shell) -> None:
    shell.start_cluster(HOSTS, ha=True)
    job = shell.at("n1").submit("--hold", *SUCCEED)
    cut_all_power(shell)
    shell.cluster.hosts["n2"].start()
    eventually("n2 reports the wait", lambda: "Unreachable: n1, n3." in shell("cluster").err)
    shell.start_hosts("n3")
    eventually("n1 is taken over", lambda: shell("release", job).code == 0, 180)
    shell.ok("wait", job)


@with_shell
def test_removal_of_a_lost_host_hands_over_its_jobs_history_and_usage(shell: Shell) -> None:
    def attempts() -> int:
        return sum(row["attempts"] for row in shell.ok("usage", "--json").json)

    def node() -> dict[str, Any]:
        return shell.ok("nodes", "n3", "--json").json

    shell.start_cluster(HOSTS, ha=True)
    held = shell.at("n3").submit("--hold", "--", "write", "hi")
    done = shell.at("n3").submit(*SUCCEED)
    shell.ok("wait", done)
    shell.advance(1)  # A result is visible before it is committed.
    shell.cluster.hosts["n3"].destroy()
    eventually("another node takes over", lambda: "manages the records of its jobs" in shell.ok("nodes").out)
    assert re.search(r"(?m)^n3 +failed .* n[12] manages the records of its jobs$", shell.ok("nodes").out)
    shell.ok("wait", shell.output(f"fofoca rerun {done}"))
    assert "A failover node manages its remaining jobs" in shell.ok("node", "rm", "n3").out
    assert (node()["state"], shell.ok("cluster", "--json").json["away"]) == ("left", [])
    shell.ok("release", held)
    eventually("the failover agent has stopped", lambda: not node()["stand_in"])
    assert [job["state"] for job in shell.ok("jobs", "--json").json] == ["succeeded"] * 3
    assert attempts() == 3
    assert len(shell.ok("usage", "--by", "job", "--json").json) == 3
    assert shell.ok("logs", held).out == "hi\n"
    history = shell.ok("history")
    assert (len(history.out.splitlines()), history.err) == (4, "")
    assert "was removed from the cluster" in shell("rerun", done).err
    shell.ok("wait", shell.submit("--dependency", f"afterok:{held}", *SUCCEED))
    eventually("an event reports it", lambda: "removed from the cluster" in shell.ok("events", "--since", "1h").out)
    eventually("etcd has dropped its member", lambda: len(shell.ok("cluster", "--json").json["members"]) == 2)
    shell.cluster.add_host(HostSpec(), "n3")
    shell.start_hosts("n3")
    eventually("a new host has its name", lambda: node()["state"] == "alive")
    assert attempts() == 4


@with_shell
def test_error_names_unreachable_home_node(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    job = shell.at("n3").submit(*SUCCEED)
    shell.ok("wait", job)
    shell.cluster.hosts["n3"].crash()
    refused = shell("job", job)
    assert refused.code == TEMPORARY_FAILURE
    assert "n3" in refused.err
    assert "n3" in shell.ok("jobs").err
    shell.start_hosts("n3")
    eventually("n3 responds", lambda: shell("job", job).code == 0)


@with_shell
def test_wait_outlasts_a_restart_of_the_home_node(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    job = shell.at("n2").submit("--", "write", "done")
    home = shell.cluster.hosts["n2"]
    home.crash()
    shell.cluster.clock.call_at(shell.cluster.clock.now_s + 5, home.start)
    shell.ok("wait", job, "--timeout", "60s")
    assert shell.ok("logs", job).out == "done\n"
    assert shell.task(job)["exit_code"] == 0


@with_shell
def test_tasks_of_host_missing_after_full_outage_restart_elsewhere(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    of_n3 = shell.at("n3").submit(*SUCCEED)
    shell.ok("cordon", "n2")
    moved = shell.submit("--constraint", "node!=n1", "--", "idle")
    assert shell.wait_for_task(moved, "running")["node"] == "n3"
    shell.ok("uncordon", "n2")
    shell.advance(1)
    cut_all_power(shell)
    shell.start_hosts("n1", "n2")
    refused = shell("job", of_n3)
    assert refused.code == TEMPORARY_FAILURE
    assert "n3" in refused.err
    shell.wait_for_task(moved, "running", node="n2")
    shell.start_hosts("n3")
    eventually("n3 responds", lambda: shell("job", of_n3).code == 0)


@with_shell
def test_any_node_serves_any_job_and_only_its_home_stores_it(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    jobs = {home: shell.at(home).submit("--", "write", home) for home in shell.cluster.hosts}
    for node in map(shell.at, shell.cluster.hosts):
        node.ok("wait", *jobs.values())
        listed = {job["id"]: job["state"] for job in node.ok("jobs", "--json").json}
        assert listed == dict.fromkeys(jobs.values(), "succeeded")
        for home, job in jobs.items():
            assert node.job(job)["home"] == home
            assert node.ok("logs", job).out == f"{home}\n"
            assert node.ok("explain", job).out
    shell.cluster.hosts["n3"].crash()
    assert shell.task(jobs["n2"])["state"] == "succeeded"
    assert shell("job", jobs["n3"]).code == TEMPORARY_FAILURE


@with_shell
def test_scheduling_continues_when_queue_leader_dies(shell: Shell) -> None:
    shell.start_cluster([HostSpec(cpus=1), HostSpec(), HostSpec()])
    blockers = [shell.at("n2").submit("--cpu", 4, "--", "idle") for _ in range(2)]
    for job in blockers:
        shell.wait_for_task(job, "running")
    pending = [shell.at(home).submit("--cpu", 3, *SUCCEED) for home in ("n2", "n3")]
    shell.advance(5)
    assert [shell.task(job)["state"] for job in pending] == ["pending", "pending"]
    assert shell.api().get("/v1/queue").json()["leader"] == "n1"
    shell.cluster.hosts["n1"].crash()
    for job in blockers:
        shell.finish(job)
    shell.at("n3").ok("wait", *blockers, *pending, "--timeout", "40s")
    shell.ok("wait", shell.submit(*SUCCEED))


@with_shell
def test_node_with_clock_an_hour_ahead_gets_no_work_until_corrected(shell: Shell) -> None:
    def restart_n2(clock_error_s: float) -> None:
        host = shell.cluster.hosts["n2"]
        host.crash()
        host.clock_error_s = clock_error_s
        host.start()

    shell.start_cluster(HOSTS)
    restart_n2(3600)
    jobs = [shell.submit("--constraint", "node!=n1", *SUCCEED) for _ in range(3)]
    eventually("n1 detects the skew", lambda: re.search(r"clock is 3[56]\d\d s", shell.nodes()["n2"]["trouble"]))
    jobs.append(shell.submit("--constraint", "node!=n1", *SUCCEED))
    assert {shell.wait_for_task(job, "succeeded")["node"] for job in jobs} == {"n3"}
    pending = shell.submit("--constraint", "node=n2", *SUCCEED)
    eventually("the reason names the clock", lambda: "clock" in shell.ok("explain", pending).out)
    restart_n2(0)
    shell.wait_for_task(pending, "succeeded")

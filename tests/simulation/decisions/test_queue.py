"""Dependencies, holds, licences, preemption, admission and accounting work across home nodes."""

from itertools import pairwise
from typing import Any

import pytest

from fofoca.errors import ApiProblem
from tests.simulation.cluster import IMAGE, HostSpec
from tests.simulation.commands.shell import Shell, with_shell
from tests.waiting import eventually

HOSTS = [HostSpec(cpus=1)] * 3
JOB = {"image": IMAGE, "argv": ["idle"], "cpu_milli": 100, "memory_bytes": 16 << 20}


def submit(shell: Shell, **fields: Any) -> int:
    return shell.api().post("/v1/jobs", JOB | fields).json()["id"]


@with_shell
def test_job_waits_for_dependency_on_another_home_and_reports_it(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    first = submit(shell)
    second = submit(shell.at("n2"), argv=["exit", "0"], queueing={"after": [{"kind": "afterok", "job": first}]})
    shell.advance(10)
    reasons = shell.api().get(f"/v1/jobs/{second}/explain").json()["reasons"]
    assert [reason["kind"] for reason in reasons] == ["dependency"]
    shell.finish(first)
    shell.at("n2").ok("wait", first, second)


@with_shell
def test_held_job_starts_when_released_and_requeued_job_runs_again(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    job = submit(shell.at("n3"), queueing={"hold": True})
    shell.advance(10)
    assert shell.job(job)["state"] == "pending"
    shell.ok("release", job)
    shell.wait_for_task(job, "running")
    shell.ok("requeue", job)
    shell.wait_for_task(job, "running", attempt=2)
    shell.ok("cancel", job)
    with pytest.raises(ApiProblem) as refusal:
        shell.api().post(f"/v1/jobs/{job}/requeue", {})
    assert refusal.value.status == 409


@with_shell
def test_licence_limit_set_at_one_node_applies_across_homes(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.at("n2").ok("settings", "set", "licence/matlab", "count=1")
    queueing = {"licences": {"matlab": 1}}
    jobs = [submit(shell.at(home), argv=["sleep", "5"], queueing=queueing) for home in shell.cluster.hosts]
    shell.ok("wait", *jobs)
    runs = sorted(shell.cluster.runs(), key=lambda run: run.started_unix_s)
    assert [earlier.ended_unix_s <= later.started_unix_s for earlier, later in pairwise(runs)] == [True, True]


@with_shell
def test_usage_is_counted_at_each_home_and_summed_at_any_node(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    jobs = [submit(shell.at(home), argv=["sleep", "3"]) for home in shell.cluster.hosts]
    shell.ok("wait", *jobs)
    rows = shell.at("n2").ok("usage", "--by", "job", "--json").json
    assert {row["job"]: row["attempts"] for row in rows} == dict.fromkeys(jobs, 1)
    assert [row["run_ms"] for row in rows] == pytest.approx([3000] * 3, abs=100)
    assert sum(row["attempts"] for row in shell.at("n3").ok("usage", "--json").json) == 3


@with_shell
def test_idempotency_key_survives_agent_kill(shell: Shell) -> None:
    def submit_once() -> int:
        return shell.at("n3").api().request("POST", "/v1/jobs", JOB, headers={"Idempotency-Key": "once"}).json()["id"]

    shell.start_cluster(HOSTS)
    first = submit_once()
    shell.cluster.hosts["n3"].crash()
    shell.start_hosts("n3")
    assert submit_once() == first


@with_shell
def test_service_leaves_drained_node_without_downtime(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    service = submit(shell, kind="service", argv=["stubborn"], stop_grace_s=1)
    drained = shell.wait_for_task(service, "running")["node"]
    (old,) = shell.running(service)
    shell.api().post(f"/v1/nodes/{drained}/drain", {})
    eventually("the old instance stops", lambda: old.ended_unix_s)
    (new,) = shell.running(service)
    assert new.host != drained
    assert new.started_unix_s < old.ended_unix_s
    shell.wait_for_task(service, "running", node=new.host)
    assert len(shell.attempts(service)) == 2


@with_shell
def test_higher_tier_job_preempts_lower_one_which_is_requeued(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    shell.api().put("/v1/settings/partition/urgent", {"tier": 10})
    shell.api().put("/v1/settings/preemption/default", {"mode": "requeue", "run_min_s": 0})
    low = [submit(shell, cpu_milli=900, attempts_max=1) for _ in HOSTS]
    for job in low:
        shell.wait_for_task(job, "running")
    high = submit(shell.at("n2"), cpu_milli=900, queueing={"partition": "urgent"})
    shell.wait_for_task(high, "running")
    (preempted,) = (job for job in low if shell.task(job)["state"] == "pending")
    assert f"for job {high} (tier 10)" in shell.task(preempted)["reason"]
    shell.finish(high)
    shell.ok("wait", high)
    shell.wait_for_task(preempted, "running", attempt=2)


@with_shell
def test_pending_task_reports_insufficient_resource_and_node_count(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    for request, resource in (({"cpu_milli": 50_000}, "cpu"), ({"memory_bytes": 1 << 40}, "memory")):
        job = submit(shell.at("n2"), **request)
        for node in shell.cluster.hosts:
            summary = shell.at(node).api().get(f"/v1/jobs/{job}/explain").json()["summary"]
            assert resource in summary
            assert "3 of 3 nodes" in summary
        explanation = shell.ok("explain", job).out
        assert "pending" in explanation
        assert resource in explanation
        assert shell.job(job)["state"] == "pending"
        assert resource in shell.task(job)["reason"]
        shell.ok("cancel", job)
        assert shell("wait", job).code == 1


@with_shell
def test_nodes_never_commit_more_than_allocatable(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    jobs = [submit(shell.at(home), argv=["sleep", "3"], cpu_milli=300) for home in [*shell.cluster.hosts] * 15]
    jobs.append(shell.submit("--cpu", "300m", "--array", "0-11", "--", "sleep", 3))
    peak_milli = dict.fromkeys(shell.cluster.hosts, 0)

    def have_all_exited() -> bool:
        for name in shell.cluster.hosts:
            node = shell.at(name).api().get(f"/v1/nodes/{name}").json()
            assert node["committed"]["memory_bytes"] <= node["allocatable"]["memory_bytes"]
            peak_milli[name] = max(peak_milli[name], node["committed"]["cpu_milli"])
        return sum(run.exit is not None for run in shell.cluster.runs()) == 45 + 12

    eventually("all tasks exit", have_all_exited)
    shell.ok("wait", *jobs)
    assert set(peak_milli.values()) == {900}


@with_shell
def test_wait_times_out(shell: Shell) -> None:
    shell.start_cluster(HOSTS[:1])
    job = submit(shell)
    started_s = shell.cluster.clock.now_s
    assert shell("wait", job, "--timeout", "10s").code == 124
    assert shell.cluster.clock.now_s - started_s == pytest.approx(10, abs=0.5)


@with_shell
def test_users_see_only_their_own_jobs(shell: Shell) -> None:
    shell.start_cluster(HOSTS)
    ana = shell.with_token("ana")
    bea = shell.with_token("bea").at("n2")
    job = ana.submit("--", "write", "mine")
    ana.ok("wait", job)
    assert ana.ok("logs", job).out == "mine\n"
    assert [listed["id"] for listed in ana.ok("jobs", "--json").json] == [job]
    assert bea.ok("jobs", "--json").json == []
    for command in ("job", "logs", "cancel", "explain"):
        refused = bea(command, job)
        assert (refused.code, refused.err) == (2, f"fofoca: Job {job} not found.\n")
    assert bea("image", "rm", IMAGE).code == 2

"""Test the queue on real agents with plain processes: dependencies, holds, licences, accounting, draining and
leases.
"""

from __future__ import annotations

import json
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.command_line import eventually, files_below


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("queue"), 3)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def call_api(node: AgentProcess, method: str, path: str, body: Any = None) -> Any:
    data = None if body is None else json.dumps(body).encode()
    return node._request_json(urllib.request.Request(node.url + path, data, method=method))


def state(node: AgentProcess, job: int) -> str:
    return str(node.get(f"/v1/jobs/{job}")["state"])


def until_exists(gate: Path) -> list[str]:
    return ["sh", "-c", f"until [ -e {gate} ]; do sleep 0.05; done"]


def test_job_waits_for_dependency_on_another_home_and_reports_it(agents: Agents, tmp_path: Path) -> None:
    n1, n2 = agents.nodes["n1"], agents.nodes["n2"]
    first = n1.submit(argv=until_exists(tmp_path / "go"))
    after = {"kind": "afterok", "job": first}
    second = n2.submit(argv=["true"], queueing={"after": [after]})
    reasons = n1.get(f"/v1/jobs/{second}/explain")["reasons"]
    (tmp_path / "go").touch()
    assert [each["kind"] for each in reasons] == ["dependency"]
    assert n2.wait(second)["state"] == "succeeded"
    assert state(n2, first) == "succeeded"


def test_held_job_starts_when_released_and_requeued_job_runs_again(agents: Agents) -> None:
    n1, n3 = agents.nodes["n1"], agents.nodes["n3"]
    job = n3.submit(argv=["sleep", "60"], queueing={"hold": True})
    time.sleep(0.5)
    assert state(n1, job) == "pending"
    call_api(n1, "POST", f"/v1/jobs/{job}/release", {})
    eventually("it runs", lambda: state(n1, job) == "running")
    call_api(n1, "POST", f"/v1/jobs/{job}/requeue", {})
    eventually("it runs again", lambda: n1.task(job)["attempt"] == 2 and n1.task(job)["state"] == "running")
    n1.cancel(job)
    with pytest.raises(urllib.error.HTTPError) as refusal:
        call_api(n1, "POST", f"/v1/jobs/{job}/requeue", {})
    assert refusal.value.code == 409


def test_licence_limit_set_at_one_node_applies_across_homes(agents: Agents) -> None:
    call_api(agents.nodes["n2"], "PUT", "/v1/settings/licence/matlab", {"count": 1})
    eventually("all know", lambda: all(node.get("/v1/settings") for node in agents.nodes.values()))
    jobs = [node.submit(argv=["sleep", "1"], queueing={"licences": {"matlab": 1}}) for node in agents.nodes.values()]
    max_running = 0
    n1 = agents.nodes["n1"]
    while any(state(n1, job) in ("pending", "running") for job in jobs):
        # The licence can pass to the next job between two requests. Jobs that run in both passes ran at the same time.
        running = [job for job in jobs if state(n1, job) == "running"]
        max_running = max(max_running, sum(state(n1, job) == "running" for job in running))
        time.sleep(0.05)
    assert max_running == 1
    assert [state(n1, job) for job in jobs] == ["succeeded"] * 3


def test_usage_is_counted_at_each_home_and_summed_at_any_node(agents: Agents) -> None:
    jobs = [node.submit(argv=["sleep", "0.3"], cpu_milli=200) for node in agents.nodes.values()]
    for node, job in zip(agents.nodes.values(), jobs, strict=True):
        node.wait(job)
    rows = {row["job"]: row for row in agents.nodes["n2"].get("/v1/usage?by=job")}
    assert all(rows[job]["attempts"] == 1 and rows[job]["run_ms"] >= 250 for job in jobs)
    days = agents.nodes["n3"].get("/v1/usage")
    assert sum(row["attempts"] for row in days) == sum(row["attempts"] for row in rows.values())


def test_idempotency_key_survives_agent_kill(agents: Agents) -> None:
    n3 = agents.nodes["n3"]
    body = json.dumps({"argv": ["true"], "cpu_milli": 100, "memory_bytes": 1 << 20}).encode()

    def submit() -> int:
        request = urllib.request.Request(n3.url + "/v1/jobs", body, headers={"Idempotency-Key": "once"})
        return int(n3._request_json(request)["id"])

    first = submit()
    n3.kill()
    n3.start()
    eventually("n3 answers", n3.is_responding, 40)
    assert submit() == first


def test_service_leaves_drained_node_without_downtime(agents: Agents, tmp_path: Path) -> None:
    n1, lifecycle_log = agents.nodes["n1"], tmp_path / "told"
    script = (
        f"echo up >> {lifecycle_log}; trap 'sleep 1; echo down >> {lifecycle_log}; exit' TERM; while :; do sleep 0.1; "
        "done"
    )
    service = n1.submit(argv=["sh", "-c", script], kind="service")
    eventually("it runs", lambda: state(n1, service) == "running")
    node = n1.task(service)["node"]
    call_api(n1, "POST", f"/v1/nodes/{node}/drain", {})
    eventually("it moved", lambda: n1.task(service)["node"] not in ("", node) and state(n1, service) == "running")
    eventually("the old one has ended", lambda: "down" in lifecycle_log.read_text())
    assert lifecycle_log.read_text().split() == ["up", "up", "down"]
    call_api(n1, "POST", f"/v1/nodes/{node}/uncordon", {})
    n1.cancel(service)


def test_at_most_once_task_runs_under_lease(agents: Agents) -> None:
    """The task's node has a lease file, which is renewed only while the home node's agent is running."""
    n2 = agents.nodes["n2"]
    job = n2.submit(argv=["sleep", "60"], on_lost="single")
    eventually("it runs", lambda: state(n2, job) == "running")
    node = agents.nodes[n2.task(job)["node"]]
    leases = [path for path in files_below(Path(node.data)) if path.name == "lease" and f"{job}.0.1" in str(path)]
    assert leases
    assert int(leases[0].read_text()) > 1000 * (time.clock_gettime(time.CLOCK_BOOTTIME) + 20)
    n2.cancel(job)


def test_higher_tier_job_preempts_lower_one_which_is_requeued(agents: Agents, tmp_path: Path) -> None:
    home, other = agents["n1"], agents["n2"]
    for name, fields in (
        ("partition/urgent", {"tier": 10}),
        ("preemption/default", {"mode": "requeue", "run_min_s": 0}),
    ):
        call_api(home, "PUT", f"/v1/settings/{name}", fields)
    eventually("all know", lambda: all(len(each.get("/v1/settings")) >= 2 for each in agents.nodes.values()))
    low = [home.submit(argv=["sleep", "60"], cpu_milli=900, attempts_max=1) for _ in agents.nodes]
    eventually("the nodes are full", lambda: all(state(home, job) == "running" for job in low))
    high = other.submit(argv=until_exists(tmp_path / "go"), cpu_milli=900, queueing={"partition": "urgent"})
    eventually("it has room", lambda: state(other, high) == "running")
    (preempted,) = eventually("one is requeued", lambda: [job for job in low if home.task(job)["state"] == "pending"])
    assert f"for job {high} (tier 10)" in home.task(preempted)["reason"]
    (tmp_path / "go").touch()
    assert other.wait(high)["state"] == "succeeded"
    eventually("it runs again", lambda: state(home, preempted) == "running")
    assert home.task(preempted)["attempt"] == 2
    for job in low:
        home.cancel(job)
    call_api(home, "DELETE", "/v1/settings/preemption/default")


def test_task_result_is_shown_in_full(agents: Agents) -> None:
    home = agents["n1"]
    job = home.submit(argv=["sh", "-c", "kill -9 $$"], attempts_max=1)
    assert home.wait(job)["state"] == "failed"
    result = agents["n2"].get(f"/v1/jobs/{job}")["tasks"][0]["result"]
    assert (result["exit_code"], result["signal"], result["oom_killed"]) == (137, 9, False)
    assert 0 < result["started_unix_s"] <= result["ended_unix_s"]

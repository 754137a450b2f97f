"""Test home nodes that keep their ledger in a real etcd, during an etcd outage and after a home node fails."""

import json
import signal
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.end_to_end.agents import START_TIMEOUT_S, AgentProcess, Agents
from tests.end_to_end.command_line import eventually
from tests.node.ledger.etcd_stores import ETCD, RealEtcd

pytestmark = pytest.mark.skipif(ETCD is None, reason="no etcd (on Debian: apt-get install etcd-server)")


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[RealEtcd]:
    etcd = RealEtcd(tmp_path)
    try:
        etcd.start()
        yield etcd
    finally:
        etcd.stop()


@pytest.fixture
def lost_grace_s() -> float:
    return 1.0


@pytest.fixture
def agents(tmp_path: Path, etcd: RealEtcd, lost_grace_s: float) -> Iterator[Agents]:
    agents = Agents(tmp_path, 2)
    for node in agents.nodes.values():
        ledger = f'kind = "etcd"\netcd_urls = ["{etcd.url}"]\netcd_lease_s = 2.0\nfailover_after_s = 1.0\n'
        gossip = "suspicion_min_s = 0.5\n"
        text = node.config.read_text().replace("[gossip]\n", f"[gossip]\n{gossip}")
        text = text.replace("lost_grace_s = 1.0", f"lost_grace_s = {lost_grace_s}")
        node.config.write_text(text + f"[ledger]\n{ledger}")
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def refusal(error: urllib.error.HTTPError) -> tuple[int, str]:
    return error.code, json.loads(error.read())["type"].rpartition(":")[2]


def test_home_refuses_new_jobs_during_etcd_outage_and_recovers(agents: Agents, etcd: RealEtcd, tmp_path: Path) -> None:
    n1 = agents["n1"]
    before = n1.submit(argv=["sleep", "600"])
    eventually("it runs", lambda: n1.task(before)["state"] == "running")
    etcd.stop()
    for _ in range(2):
        with pytest.raises(urllib.error.HTTPError) as refused:
            n1.submit(argv=["touch", str(tmp_path / "refused")])
        assert refusal(refused.value) == (503, "ledger-away")
    assert n1.task(before)["state"] == "running"
    etcd.start()
    eventually("it takes jobs again", lambda: accepts_jobs(n1))
    eventually("all others have ended", lambda: unfinished_jobs(n1) == {before})
    assert not (tmp_path / "refused").exists()
    assert n1.task(before)["state"] == "running"
    n1.kill()
    n1.start()
    eventually("it remembers", lambda: n1.is_responding() and n1.task(before)["state"] == "running")


def unfinished_jobs(node: AgentProcess) -> set[int]:
    return {job["id"] for job in node.get("/v1/jobs") if job["state"] in ("pending", "running")}


def accepts_jobs(node: AgentProcess) -> bool:
    try:
        node.submit(argv=["true"])
    except urllib.error.HTTPError as error:
        return refusal(error) != (503, "ledger-away") and error.code < 500
    return True


def events_of_n1(node: AgentProcess) -> list[tuple[str, str]]:
    events = node.get("/v1/events?kind=node.lost,node.back")
    return [(event["kind"], event["text"]) for event in events if event["node"] == "n1"]


def test_another_node_takes_over_for_failed_home_until_it_returns(agents: Agents, tmp_path: Path) -> None:
    """n1 is paused to imitate a partitioned host, so it resumes with stale state."""
    n1 = agents["n1"]
    n2 = agents["n2"]
    elsewhere = n1.submit(argv=["sleep", "600"], constraints=["node=n2"])
    held = n1.submit(argv=["sh", "-c", "exit 0"], queueing={"hold": True})
    gate = tmp_path / "paused"
    meanwhile = n1.submit(argv=["sh", "-c", f"until [ -e {gate} ]; do sleep 0.1; done"], constraints=["node=n1"])
    eventually("both run", lambda: all(n2.task(job)["state"] == "running" for job in (elsewhere, meanwhile)))
    n1.signal(signal.SIGSTOP)
    try:
        n1.wait_until_stopped()
        gate.touch()
        eventually("n2 has taken over", lambda: n2.node("n1")["stand_in"] == "n2")
        eventually("n2 answers for n1's jobs", lambda: post(n2, f"/v1/jobs/{held}/release"))
        assert n2.wait(held)["node"] == "n2"
        assert n2.task(elsewhere)["state"] == "running"
        assert address_of_n1(n2) == n1.url.removeprefix("http://")
        assert n2.node("n1")["state"] == "failed"
        assert b'fofoca_members{state="failed"} 1.0' in n2.read("/metrics")
        assert events_of_n1(n2)[-1] == ("node.lost", "still failed: n2 manages the records of its jobs")
        assert {job["id"] for job in n2.get("/v1/jobs")} == {elsewhere, held, meanwhile}
        # New jobs get n2's own node number. The failed home's ledger accepts none during failover.
        assert n2.submit(argv=["true"]) % 1000 != held % 1000
        n2.cancel(elsewhere)
        assert n2.wait(elsewhere)["state"] == "cancelled"
    finally:
        n1.signal(signal.SIGCONT)
    eventually(
        "n1 hears of it",
        lambda: "restarting the agent to reclaim its jobs" in n1.config.with_suffix(".log").read_text(),
    )
    eventually("n1 is back", lambda: n1.is_responding() and n2.node("n1")["state"] == "alive")
    assert n1.task(held)["state"] == "succeeded"
    assert n1.task(elsewhere)["state"] == "cancelled"
    agents.round_up()
    eventually("it is news", lambda: events_of_n1(n2)[-1] == ("node.back", "back"))
    ended = {event["job"] for event in n1.get("/v1/events?kind=task.ended") if event["source"] == "n2"}
    assert ended >= {held}, "what happened while n1 was away is not known any more"
    assert n2.wait(n1.submit(argv=["true"]))["state"] == "succeeded"
    eventually("what it started before it began anew is reaped", lambda: not n1.children())


def test_failed_homes_jobs_are_readable_before_failover(agents: Agents) -> None:
    n1 = agents["n1"]
    n2 = agents["n2"]
    n2.config.write_text(n2.config.read_text().replace("failover_after_s = 1.0", "failover_after_s = 600"))
    restart(n2)
    agents.round_up()
    runs = n1.submit(argv=["sleep", "600"], constraints=["node=n2"])
    ended = n1.submit(argv=["true"])
    eventually("it runs", lambda: n1.task(runs)["state"] == "running")
    n1.wait(ended)
    # A result is visible before it is committed. Commits are ordered, so this submission waits for it.
    waits = n1.submit(argv=["true"], queueing={"hold": True})
    n1.kill()
    states = {runs: "running", ended: "succeeded", waits: "pending"}
    for _ in range(2):  # n1 is only suspected in the first round
        assert {id_: n2.task(id_)["state"] for id_ in states} == states
        assert n2.get(f"/v1/jobs/{waits}/explain")["id"] == waits
        listed = n2.get(f"/v1/jobs?whole=1&ids={','.join(map(str, states))}")
        assert {job["id"]: job["state"] for job in listed} == states
        assert {job["id"] for job in n2.get("/v1/jobs")} == states.keys()
        eventually("n1 is away", lambda: n2.node("n1")["state"] not in ("alive", "suspect"))
    with pytest.raises(urllib.error.HTTPError) as unknown:
        n2.task(waits + 1000)
    assert unknown.value.code == 404
    restart(n2)  # Its gossip now has no record of n1.
    assert n2.task(ended)["state"] == "succeeded"


@pytest.mark.parametrize("lost_grace_s", [300.0])
def test_jobs_migrate_when_home_changes_ledger_kind(agents: Agents, etcd: RealEtcd) -> None:
    """n1 moves its ledger to a file and back to etcd, while n2's stays in etcd.

    After each restart, n1 must hear from n2 within the grace period, or it restarts the task.
    """
    n1 = agents["n1"]
    runs = n1.submit(argv=["sleep", "600"])
    held = n1.submit(argv=["true"], queueing={"hold": True})
    eventually("it runs", lambda: n1.task(runs)["state"] == "running")
    in_etcd = n1.config.read_text()
    restart(n1, in_etcd.replace('kind = "etcd"\n', ""))
    eventually("the record is in the file", lambda: count_migrations(n1) == 1)
    assert unfinished_jobs(n1) == {runs, held}
    later = n1.submit(argv=["true"], queueing={"hold": True})
    assert later == held + 1000
    etcd.stop()
    restart(n1)
    assert unfinished_jobs(n1) == {runs, held, later}
    etcd.start()
    restart(n1, in_etcd)
    eventually("the record is in etcd", lambda: count_migrations(n1) == 2)
    restart(n1)
    assert unfinished_jobs(n1) == {runs, held, later}
    task = n1.task(runs)
    assert (task["state"], task["attempt"]) == ("running", 1)


def restart(node: AgentProcess, config: str = "") -> None:
    """Kill the agent and start it again, optionally with a different configuration."""
    node.kill()
    node.config.write_text(config or node.config.read_text())
    node.start()
    eventually("it is back", node.is_responding, START_TIMEOUT_S)


def count_migrations(node: AgentProcess) -> int:
    return node.config.with_suffix(".log").read_text().count("ledger migrated")


def address_of_n1(observer: AgentProcess) -> str:
    return next((str(node["address"]) for node in observer.get("/v1/nodes") if node["name"] == "n1"), "")


def post(node: AgentProcess, path: str) -> bool:
    """Send a POST request and return whether it was accepted."""
    headers = {"authorization": f"Bearer {node.token}"}
    with suppress(OSError):
        request = urllib.request.Request(node.url + path, method="POST", headers=headers)
        with urllib.request.urlopen(request, timeout=10) as response:
            return bool(response.status == 202)
    return False

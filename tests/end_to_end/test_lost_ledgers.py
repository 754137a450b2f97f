"""Lost, replaced and copied data directories never cause a job ID to be reused or one user's job to be shown to
another.
"""

import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from cluster import KeyRing
from fofoca_cli.lab.configuration import endpoints
from node.agent.home_identity import NEWEST
from node.peers.name_check import NameCheck
from node.security.keys import read_keys
from node.security.tokens import Tokens
from scheduler.model.job_id import split_job_id
from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.command_line import eventually

pytestmark = [pytest.mark.slow]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    """n1 runs all tasks, and n2 is the home node that loses its ledger."""
    agents = Agents(tmp_path_factory.mktemp("lost"), 2, {"n1": "work"})
    agents.admit_all_users()
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def as_user(agents: Agents, name: str) -> None:
    """Send all further requests to n2 as this user."""
    key = read_keys(agents.directory / "n2.key").primary
    agents["n2"].token = Tokens(key).create(name, "user", time.time())


def submit_echo(home: AgentProcess, text: str, kind: str = "batch") -> int:
    """Submit a job that prints `text`, retrying until the home node accepts it."""
    script = f"echo {text}; [ {kind} = batch ] || exec sleep 600"
    constraints = ["part=work"]

    def try_submit() -> int:
        try:
            return home.submit(argv=["sh", "-c", script], kind=kind, constraints=constraints)
        except OSError:
            return 0

    return int(eventually("the home takes a job", try_submit))


def output_of(home: AgentProcess, job_id: int) -> str:
    assert home.wait(job_id)["state"] == "succeeded"
    return str(home.read(f"/v1/jobs/{job_id}/logs").decode()).strip()


def restart(agents: Agents) -> None:
    agents["n2"].start()
    eventually("n2 answers", agents["n2"].is_responding)


def test_home_that_lost_its_directory_reuses_no_id_and_reclaims_its_tasks(agents: Agents) -> None:
    home = agents["n2"]
    runner = agents["n1"]
    as_user(agents, "ana")
    ana_jobs = [submit_echo(home, f"secret-{number}") for number in range(3)]
    assert [output_of(home, job) for job in ana_jobs] == ["secret-0", "secret-1", "secret-2"]
    service = submit_echo(home, "serving", "service")
    eventually("the service runs", lambda: home.task(service)["state"] == "running")

    home.kill()
    home.data.rename(agents.directory / "aside")
    home.start()
    as_user(agents, "ben")
    ben_job = submit_echo(home, "ben")
    assert ben_job > max(*ana_jobs, service)
    assert output_of(home, ben_job) == "ben"
    for job_id in (*ana_jobs, service):
        with pytest.raises(OSError, match="404"):
            home.get(f"/v1/jobs/{job_id}")
    orphans = eventually("n1 names what it runs", lambda: runner.node("n1")["orphans"])
    assert orphans == {"n2": 1}

    home.kill()
    shutil.rmtree(home.data)
    (agents.directory / "aside").rename(home.data)
    restart(agents)
    as_user(agents, "ana")
    assert output_of(home, ana_jobs[0]) == "secret-0"
    eventually("n1 has no orphans", lambda: not runner.node("n1")["orphans"])
    assert home.task(service)["attempt"] == 1
    assert submit_echo(home, "more") > ben_job
    home.cancel(service)


def test_restored_older_ledger_reuses_no_id(agents: Agents) -> None:
    home = agents["n2"]
    as_user(agents, "ana")
    retained = submit_echo(home, "kept")
    output_of(home, retained)
    for name in ("ledger.db", "ledger.db-wal"):
        shutil.copy(home.data / name, agents.directory / name)
    lost = [submit_echo(home, "lost") for _ in range(3)]
    home.kill()
    for name in ("ledger.db", "ledger.db-wal"):
        shutil.copy(agents.directory / name, home.data / name)
    (home.data / "ledger.db-shm").unlink(missing_ok=True)
    home.start()
    as_user(agents, "ben")
    assert submit_echo(home, "ben") > max(lost)
    as_user(agents, "ana")
    assert output_of(home, retained) == "kept"


def copy_disk(node: AgentProcess, to: Path) -> None:
    """Copy a node's data directory like a snapshot.

    The agent is paused, because it could otherwise rename files during the copy.
    """
    node.signal(signal.SIGSTOP)
    try:
        node.wait_until_stopped()
        shutil.copytree(node.data, to, ignore=shutil.ignore_patterns("*.sock", "containers"))
    finally:
        node.signal(signal.SIGCONT)


def agent_like_n2(agents: Agents, name: str, data: Path) -> AgentProcess:
    """Create another agent that is configured like n2 but uses free ports."""
    model = agents["n2"]
    (endpoint,) = endpoints(1, isolated=False)
    text = model.config.read_text()
    gossip_port = text.split("[gossip]\nport = ")[1].split("\n")[0]
    for old, new in (
        (f'"{model.data}"', f'"{data}"'),
        ('name = "n2"', f'name = "{name}"'),
        (f"[gossip]\nport = {gossip_port}", f"[gossip]\nport = {endpoint.gossip_port}"),
        (model.url.rpartition(":")[2], str(endpoint.api_port)),
    ):
        text = text.replace(old, new)
    config = agents.directory / f"{data.name}.toml"
    config.write_text(text)
    return AgentProcess(config, data, f"http://127.0.0.1:{endpoint.api_port}")


@pytest.mark.parametrize("copied", [False, True])
def test_node_with_name_or_directory_of_live_node_does_not_start(copied: bool, agents: Agents) -> None:
    """If `copied` is true, the second node has a copy of the first node's disk and only its name differs."""
    home = agents["n2"]
    as_user(agents, "ana")
    job_id = submit_echo(home, "mine")
    data = agents.directory / f"second-{copied}"
    if copied:
        copy_disk(home, data)
    second = agent_like_n2(agents, "n3" if copied else "n2", data)
    second.start()
    try:
        assert eventually("the second one ends", lambda: second.returncode) == 3
    finally:
        second.kill()
    log_tail = second.log()
    assert ("copy of the data directory of node n2" if copied else "Another node with this name is running") in log_tail
    assert output_of(home, job_id) == "mine"


def test_clone_that_started_in_isolation_exits_when_it_meets_original(agents: Agents) -> None:
    """This imitates a cloned machine that is initially partitioned from all other nodes."""
    home = agents["n2"]
    runner = agents["n1"]
    as_user(agents, "ana")
    job_id = submit_echo(home, "mine")
    assert output_of(home, job_id) == "mine"
    data = agents.directory / f"clone-{job_id}"
    copy_disk(home, data)
    clone = agent_like_n2(agents, "n2", data)
    clone.token = home.token
    try:
        for node in (home, runner):
            node.signal(signal.SIGSTOP)
        clone.start()
        eventually("it serves alone", clone.is_responding)
        for node in (home, runner):
            node.signal(signal.SIGCONT)
        assert eventually("the clone ends", lambda: clone.returncode) == 3
    finally:
        for node in (home, runner):
            node.signal(signal.SIGCONT)
        clone.kill()
    assert "Another node with this name is running" in clone.log()
    assert output_of(home, job_id) == "mine"


def test_disk_rolled_back_to_snapshot_reuses_no_id(agents: Agents) -> None:
    """The files are identical down to their inodes, so only other nodes can reveal the rollback."""
    home = agents["n2"]
    as_user(agents, "ana")
    retained = submit_echo(home, "kept")
    assert output_of(home, retained) == "kept"
    (witness,) = home.data.glob("ledger.witness.*")
    files = [home.data / name for name in ("ledger.db", "ledger.db-wal", "ledger.db.lock", "gossip.json")]
    snapshot = {path: path.read_bytes() for path in files}
    lost = [submit_echo(home, "lost") for _ in range(3)]
    eventually("n1 knows how far n2 has come", lambda: newest(agents, "n2") == split_job_id(lost[-1])[0])
    home.kill()
    for path, content in snapshot.items():
        path.write_bytes(content)
    (home.data / "ledger.db-shm").unlink(missing_ok=True)
    next(home.data.glob("ledger.witness.*")).rename(witness)
    home.start()
    as_user(agents, "ben")
    assert submit_echo(home, "ben") > max(lost)
    as_user(agents, "ana")
    assert output_of(home, retained) == "kept"


def newest(agents: Agents, name: str) -> int:
    """Return the sequence number of the named node's newest job, as known to n1."""
    text = agents["n1"].config.read_text()
    gossip_port = int(text.split("[gossip]\nport = ")[1].split("\n")[0])
    keys = KeyRing(read_keys(agents.directory / "n1.key").primary, label="fofoca")
    known = trio.run(NameCheck(keys, ("", 0)).query, name, [("127.0.0.1", gossip_port)])
    return int(known.state.get(NEWEST, b"0"))


def test_renamed_host_keeps_node_name_while_peers_run_its_tasks(agents: Agents) -> None:
    home = agents["n2"]
    as_user(agents, "ana")
    service = submit_echo(home, "serving", "service")
    eventually("the service runs", lambda: home.task(service)["state"] == "running")
    home.kill()
    text = home.config.read_text()
    home.config.write_text(text.replace('name = "n2"', 'name = "new"'))
    home.start()
    assert eventually("it ends", lambda: home.returncode) == 3
    assert "node.name: 'new' is not valid. Use n2" in home.log()
    home.config.write_text(text.replace('name = "n2"\n', ""))  # default to the host name
    restart(agents)
    home.config.write_text(text)
    task = home.task(service)
    assert (task["state"], task["attempt"], task["node"]) == ("running", 1, "n1")
    assert {node["name"] for node in home.get("/v1/nodes")} == {"n1", "n2"}
    home.cancel(service)


def test_nodes_with_same_number_resolve_conflict_and_keep_their_jobs(agents: Agents) -> None:
    """n2 leaves and is forgotten, n3 takes its number, and then n2 returns."""
    home = agents["n2"]
    runner = agents["n1"]
    as_user(agents, "ana")
    job_id = submit_echo(home, "mine")
    assert output_of(home, job_id) == "mine"
    number = runner.node("n2")["number"]
    for node in (home, runner):
        node.signal(signal.SIGTERM)
        eventually("it has stopped", lambda node=node: node.returncode is not None)
    for name in ("gossip.json", "homes"):
        (runner.data / name).unlink()
    runner.start()
    new = agent_like_n2(agents, "n3", agents.directory / "n3")
    new.token = runner.token
    new.start()
    agents.nodes["n3"] = new
    eventually("n3 has n2's number", lambda: new.is_responding() and new.node("n3")["number"] == number)
    theirs = new.submit(argv=["true"])
    assert theirs % 1000 == number
    home.start()

    def numbers_are_unique() -> bool:
        numbers = [node["number"] for node in runner.get("/v1/nodes") if node["state"] == "alive"]
        return len(numbers) == len(set(numbers)) == 3

    eventually("each has a number of its own", numbers_are_unique)  # n2 starts twice
    eventually("n2 answers", home.is_responding)
    assert output_of(home, job_id) == "mine"
    for observer in (runner, new):
        assert observer.get(f"/v1/jobs/{job_id}")["home"] == "n2"
        assert observer.get(f"/v1/jobs/{theirs}")["home"] == "n3"

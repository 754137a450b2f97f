"""Lost, replaced and copied data directories of real agents: no id comes twice, nobody sees what is not theirs."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from cluster import GossipConfig, KeyRing
from node.agent.home_identity import NEWEST
from node.base.security.keys import read_keys
from node.base.security.tokens import Tokens
from node.lab.configuration import endpoints
from node.peers.name_check import NameCheck
from scheduler.model.job_id import split_job_id
from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.command_line import eventually

pytestmark = [pytest.mark.slow]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    """n1 runs everything, n2 is the home that loses its ledger."""
    agents = Agents(tmp_path_factory.mktemp("lost"), 2, {"n1": "work"}, sealed=True)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def as_user(agents: Agents, name: str) -> None:
    """From now on n2 is asked by this user."""
    key = read_keys(agents.folder / "n2.key").primary
    agents["n2"].token = Tokens(key).create(name, "user", time.time())


def write(home: AgentProcess, text: str, kind: str = "batch") -> int:
    """Submit a job that writes something, as soon as the home takes it."""
    script = f"echo {text}; [ {kind} = batch ] || exec sleep 600"
    where = ["part=work"]

    def taken() -> int:
        try:
            return home.submit(argv=["sh", "-c", script], kind=kind, constraints=where)
        except OSError:
            return 0

    return int(eventually("the home takes a job", taken))


def written(home: AgentProcess, job_id: int) -> str:
    assert home.wait(job_id)["state"] == "succeeded"
    return str(home.read(f"/v1/jobs/{job_id}/logs").decode()).strip()


def restart(agents: Agents) -> None:
    agents["n2"].start()
    eventually("n2 answers", agents["n2"].answers)


def test_a_home_that_lost_its_directory_gives_no_id_again_and_takes_its_tasks_back(agents: Agents) -> None:
    home, runner = agents["n2"], agents["n1"]
    as_user(agents, "ana")
    hers = [write(home, f"secret-{number}") for number in range(3)]
    assert [written(home, each) for each in hers] == ["secret-0", "secret-1", "secret-2"]
    service = write(home, "serving", "service")
    eventually("the service runs", lambda: home.task(service)["state"] == "running")

    home.kill()
    home.data.rename(agents.folder / "aside")
    home.start()
    as_user(agents, "ben")
    his = write(home, "ben")
    assert his > max(*hers, service)
    assert written(home, his) == "ben"
    for job_id in (*hers, service):
        with pytest.raises(OSError, match="404"):
            home.get(f"/v1/jobs/{job_id}")
    orphans = eventually("n1 names what it runs", lambda: runner.node("n1")["orphans"])
    assert orphans == {"n2": 1}

    home.kill()
    shutil.rmtree(home.data)
    (agents.folder / "aside").rename(home.data)
    restart(agents)
    as_user(agents, "ana")
    assert written(home, hers[0]) == "secret-0"
    eventually("n1 has no orphans", lambda: not runner.node("n1")["orphans"])
    assert home.task(service)["attempt"] == 1
    assert write(home, "more") > his
    home.cancel(service)


def test_an_older_ledger_put_back_gives_no_id_again(agents: Agents) -> None:
    home = agents["n2"]
    as_user(agents, "ana")
    kept = write(home, "kept")
    written(home, kept)
    for name in ("ledger.db", "ledger.db-wal"):
        shutil.copy(home.data / name, agents.folder / name)
    lost = [write(home, "lost") for _ in range(3)]
    home.kill()
    for name in ("ledger.db", "ledger.db-wal"):
        shutil.copy(agents.folder / name, home.data / name)
    (home.data / "ledger.db-shm").unlink(missing_ok=True)
    home.start()
    as_user(agents, "ben")
    assert write(home, "ben") > max(lost)
    as_user(agents, "ana")
    assert written(home, kept) == "kept"


def copy_disk(node: AgentProcess, to: Path) -> None:
    """As a snapshot would: an agent that goes on meanwhile renames files that were listed already."""
    node.signal(signal.SIGSTOP)
    try:
        shutil.copytree(node.data, to, ignore=shutil.ignore_patterns("*.sock", "containers"))
    finally:
        node.signal(signal.SIGCONT)


def another(agents: Agents, name: str, data: Path) -> AgentProcess:
    """A further node, configured as n2 is, at free ports."""
    model, (place,) = agents["n2"], endpoints(1, isolated=False)
    text = model.config.read_text()
    gossip_port = text.split("[gossip]\nport = ")[1].split("\n")[0]
    for old, new in (
        (f'"{model.data}"', f'"{data}"'),
        ('name = "n2"', f'name = "{name}"'),
        (f"[gossip]\nport = {gossip_port}", f"[gossip]\nport = {place.gossip_port}"),
        (model.url.rpartition(":")[2], str(place.api_port)),
    ):
        text = text.replace(old, new)
    config = agents.folder / f"{data.name}.toml"
    config.write_text(text)
    return AgentProcess(config, data, f"http://127.0.0.1:{place.api_port}")


@pytest.mark.parametrize("copied", [False, True])
def test_a_second_node_of_a_living_ones_name_or_directory_does_not_start(copied: bool, agents: Agents) -> None:
    """`copied`: its disk is the other's, and only the name was changed."""
    home = agents["n2"]
    as_user(agents, "ana")
    job_id = write(home, "mine")
    data = agents.folder / f"second-{copied}"
    if copied:
        copy_disk(home, data)
    second = another(agents, "n3" if copied else "n2", data)
    second.start()
    try:
        assert eventually("the second one ends", lambda: second.returncode) == 3
    finally:
        second.kill()
    said = second.log()
    assert ("it is a copy of node n2's" if copied else "another node of this name is alive") in said
    assert written(home, job_id) == "mine"


def test_a_copy_that_could_ask_nobody_when_it_started_gives_way(agents: Agents) -> None:
    """As a cloned machine that is cut off from all others at first."""
    home, runner = agents["n2"], agents["n1"]
    as_user(agents, "ana")
    job_id = write(home, "mine")
    assert written(home, job_id) == "mine"
    data = agents.folder / f"clone-{job_id}"
    copy_disk(home, data)
    clone = another(agents, "n2", data)
    clone.token = home.token
    try:
        for node in (home, runner):
            node.signal(signal.SIGSTOP)
        clone.start()
        eventually("it serves alone", clone.answers)
        for node in (home, runner):
            node.signal(signal.SIGCONT)
        assert eventually("the clone ends", lambda: clone.returncode) == 3
    finally:
        for node in (home, runner):
            node.signal(signal.SIGCONT)
        clone.kill()
    assert "another node of this name is alive" in clone.log()
    assert written(home, job_id) == "mine"


def test_a_disk_that_was_set_back_to_a_snapshot_gives_no_id_again(agents: Agents) -> None:
    """Files are as they were, to their inodes: only other nodes know better."""
    home = agents["n2"]
    as_user(agents, "ana")
    kept = write(home, "kept")
    assert written(home, kept) == "kept"
    (witness,) = home.data.glob("ledger.witness.*")
    files = [home.data / name for name in ("ledger.db", "ledger.db-wal", "ledger.db.lock", "gossip.json")]
    snapshot = {path: path.read_bytes() for path in files}
    lost = [write(home, "lost") for _ in range(3)]
    eventually("n1 knows how far n2 has come", lambda: newest(agents, "n2") == split_job_id(lost[-1])[0])
    home.kill()
    for path, content in snapshot.items():
        path.write_bytes(content)
    (home.data / "ledger.db-shm").unlink(missing_ok=True)
    next(home.data.glob("ledger.witness.*")).rename(witness)
    home.start()
    as_user(agents, "ben")
    assert write(home, "ben") > max(lost)
    as_user(agents, "ana")
    assert written(home, kept) == "kept"


def newest(agents: Agents, name: str) -> int:
    """The newest job of a node that n1 knows of."""
    text = agents["n1"].config.read_text()
    gossip_port = int(text.split("[gossip]\nport = ")[1].split("\n")[0])
    keys = KeyRing(read_keys(agents.folder / "n1.key").primary, label="fofoca")
    known = trio.run(NameCheck(GossipConfig(), keys, ("", 0)).ask, name, [("127.0.0.1", gossip_port)])
    return int(known.state.get(NEWEST, b"0"))


def test_a_renamed_host_keeps_its_nodes_name_while_others_know_its_tasks_by_it(agents: Agents) -> None:
    home = agents["n2"]
    as_user(agents, "ana")
    service = write(home, "serving", "service")
    eventually("the service runs", lambda: home.task(service)["state"] == "running")
    home.kill()
    text = home.config.read_text()
    home.config.write_text(text.replace('name = "n2"', 'name = "new"'))
    home.start()
    assert eventually("it ends", lambda: home.returncode) == 3
    assert "node.name: 'new' is not valid; expected n2" in home.log()
    home.config.write_text(text.replace('name = "n2"\n', ""))  # so that it has the host's
    restart(agents)
    home.config.write_text(text)
    task = home.task(service)
    assert (task["state"], task["attempt"], task["node"]) == ("running", 1, "n1")
    assert {each["name"] for each in home.get("/v1/nodes")} == {"n1", "n2"}
    home.cancel(service)


def test_two_nodes_that_come_to_have_one_number_part_and_keep_their_jobs(agents: Agents) -> None:
    """n2 left, nobody remembers it, and n3 takes its number; then n2 returns."""
    home, runner = agents["n2"], agents["n1"]
    as_user(agents, "ana")
    job_id = write(home, "mine")
    assert written(home, job_id) == "mine"
    number = runner.node("n2")["number"]
    for node in (home, runner):
        node.signal(signal.SIGTERM)
        eventually("it has stopped", lambda node=node: node.returncode is not None)
    for name in ("gossip.json", "homes"):
        (runner.data / name).unlink()
    runner.start()
    new = another(agents, "n3", agents.folder / "n3")
    new.token = runner.token
    new.start()
    agents.nodes["n3"] = new
    eventually("n3 has n2's number", lambda: new.answers() and new.node("n3")["number"] == number)
    theirs = new.submit(argv=["true"])
    assert theirs % 1000 == number
    home.start()

    def parted() -> bool:
        numbers = [each["number"] for each in runner.get("/v1/nodes") if each["state"] == "alive"]
        return len(numbers) == len(set(numbers)) == 3

    eventually("each has a number of its own", parted)
    eventually("n2 answers", home.answers)
    assert written(home, job_id) == "mine"
    for asked in (runner, new):
        assert asked.get(f"/v1/jobs/{job_id}")["home"] == "n2"
        assert asked.get(f"/v1/jobs/{theirs}")["home"] == "n3"

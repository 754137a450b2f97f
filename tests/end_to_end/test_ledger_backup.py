"""Damage, repair and restore a node's ledger, using real agents with plain processes as tasks."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, CommandResult, eventually

pytestmark = [pytest.mark.slow]

THERE = ["part=there"]


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[Agents]:
    agents = Agents(tmp_path, 2, {"n1": "here", "n2": "there"})
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def command(*words: object) -> CommandResult:
    return CommandLine("none")(*words)


def test_containers_survive_lost_ledger_and_backup_restores_jobs(agents: Agents, tmp_path: Path) -> None:
    n1 = agents["n1"]
    n2 = agents["n2"]
    saved = tmp_path / "backup"
    marks = [tmp_path / "pid-a", tmp_path / "pid-b"]
    runs = [["sh", "-c", f"echo $$ >> {mark}; exec sleep 1000"] for mark in marks]
    of_n1 = n1.submit(argv=runs[0], kind="service", constraints=THERE)
    of_n2 = n2.submit(argv=runs[1], kind="service", constraints=THERE)
    for node, job in ((n1, of_n1), (n2, of_n2)):
        eventually("it runs", lambda: node.task(job)["state"] == "running")  # noqa: B023
    made = CommandLine("none", {"FOFOCA_TOKEN": n2.token})("node", "backup", saved, "--node-api", n2.url)
    assert made.code == 0, made.err
    assert "1 job, 1 task" in made.out

    n2.kill()
    (n2.data / "ledger.db").write_bytes(b"")
    refused = command("agent", "--config", n2.config)
    assert refused.code == 2
    assert f"{n2.data}/ledger.db is empty" in refused.err
    assert f"fofoca node repair --config {n2.config}" in refused.err
    preview = command("node", "repair", "--config", n2.config)
    assert preview.code == 1
    assert "Nothing was changed" in preview.out
    accepted = command("node", "repair", "--accept-loss", "--config", n2.config)
    assert accepted.code == 0, accepted.err
    restored = command("node", "restore", saved, "--config", n2.config)
    assert restored.code == 0, restored.err
    assert "1 job, 1 task" in restored.out

    n2.start()
    agents.round_up()
    for node, job in ((n1, of_n1), (n2, of_n2)):
        eventually("it runs on", lambda: node.task(job)["state"] == "running")  # noqa: B023
        assert node.task(job)["attempt"] == 1
    for mark in marks:
        (first,) = mark.read_text().split()
        os.kill(int(first), 0)  # the original process still runs

"""During a key rotation, jobs keep running, unreachable nodes catch up, and tokens expire with their key."""

import signal
import threading
import time
import urllib.error
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from node.security.keys import read_keys
from node.security.tokens import Tokens
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, eventually

pytestmark = [pytest.mark.slow]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Agents]:
    agents = Agents(tmp_path, 3)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


class Submissions:
    """A context manager that keeps submitting jobs to each of the named nodes in turn."""

    def __init__(self, agents: Agents, names: list[str]) -> None:
        self.ids: list[tuple[str, int]] = []
        self.errors: list[OSError] = []
        self._nodes = [agents[name] for name in names]
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._submit)

    def __enter__(self) -> Submissions:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _submit(self) -> None:
        while not self._stopped.wait(0.1):
            for node in self._nodes:
                try:
                    self.ids.append((node.config.stem, node.submit(argv=["true"], cpu_milli=50)))
                except OSError as error:
                    self.errors.append(error)


def command_line(agents: Agents, name: str) -> CommandLine:
    node = agents[name]
    return CommandLine("none", {"FOFOCA_API": node.url, "FOFOCA_TOKEN": node.token})


def key_ids(agents: Agents, via_node: str) -> dict[str, list[str]]:
    nodes: list[dict[str, Any]] = agents[via_node].get("/v1/keys")["nodes"]
    return {node["name"]: node["ids"] for node in nodes}


def state(agents: Agents, via_node: str, name: str) -> str | None:
    members: list[dict[str, Any]] = agents[via_node].get("/v1/members")
    return next((member["state"] for member in members if member["name"] == name), None)


def test_key_is_rotated_while_jobs_run_and_node_is_down(cluster: Agents, tmp_path: Path) -> None:
    first = command_line(cluster, "n1")
    second = command_line(cluster, "n2")
    old_token = cluster["n1"].token
    (old,) = key_ids(cluster, "n1")["n1"]
    cluster["n3"].kill()
    for name in ("n1", "n2"):
        eventually(f"{name} knows that n3 is away", lambda name=name: state(cluster, name, "n3") == "down")
    with Submissions(cluster, ["n1", "n2"]) as jobs:
        new = first.ok("key", "add", "--new").out.strip()
        assert second("key", "remove", old).code == 2, "it seals"
        assert "n3 was not contacted" in second.ok("key", "use", new).err
        assert key_ids(cluster, "n1")["n2"] == [new, old]

        cluster["n3"].start()
        eventually("n3 has the new key", lambda: key_ids(cluster, "n1").get("n3") == [new, old])
        cluster.round_up()  # every node accepts the old token
        removed = second.ok("key", "remove", old)
        assert removed.err == ""

        for node in cluster.nodes.values():
            with pytest.raises(urllib.error.HTTPError, match="401"):
                node.get("/v1/version")
            keys = read_keys(node.config.with_suffix(".key"))
            node.token = Tokens(keys.primary).create("root", "admin", time.time())
            assert node.get("/v1/keys")["nodes"][0]["ids"] == [new]
        cluster.round_up()
        count = len(jobs.ids)
        eventually("jobs are taken under the new key", lambda: len(jobs.ids) > count + 4)
    assert all(isinstance(error, urllib.error.HTTPError) and error.code == 401 for error in jobs.errors)
    for home, job_id in jobs.ids:
        assert cluster[home].wait(job_id)["state"] == "succeeded"
    assert old_token != cluster["n1"].token
    assert_nothing_leaked(cluster)


def test_node_paused_during_key_rotation_catches_up(cluster: Agents) -> None:
    first = command_line(cluster, "n1")
    (old,) = key_ids(cluster, "n1")["n1"]
    cluster["n3"].signal(signal.SIGSTOP)
    try:
        eventually("n1 misses n3", lambda: state(cluster, "n1", "n3") in ("failed", "down"))
        new = first.ok("key", "add", "--new").out.strip()
        assert "n3 was not contacted" in first.ok("key", "use", new).err
    finally:
        cluster["n3"].signal(signal.SIGCONT)
    eventually("n3 has the new key", lambda: key_ids(cluster, "n1").get("n3") == [new, old])
    cluster.round_up()
    assert_nothing_leaked(cluster)


def assert_nothing_leaked(cluster: Agents) -> None:
    """Assert that no log contains a key."""
    lines = cluster["n1"].config.with_suffix(".key").read_text().splitlines()[1:]
    assert lines
    for node in cluster.nodes.values():
        log = node.config.with_suffix(".log").read_text()
        assert not [line for line in lines if line in log]

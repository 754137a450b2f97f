"""A host without LXC, or an agent without a key, gives nobody more access than a complete one."""

import json
import os
import time
from collections.abc import Iterator
from copy import copy
from pathlib import Path
from urllib.error import HTTPError

import pytest

from fofoca import Client
from node.containers.runtime import supervisor
from node.containers.runtime.lxc.shared_files import SHARED_FILTER
from node.security.keys import read_keys
from node.security.tokens import Tokens
from tests.end_to_end.agents import AgentProcess, Agents
from tests.end_to_end.command_line import eventually

pytestmark = [pytest.mark.slow, pytest.mark.skipif(os.geteuid() != 0, reason="needs root")]


@pytest.fixture
def agents(tmp_path: Path) -> Iterator[Agents]:
    agents = Agents(tmp_path, 1)
    try:
        yield agents
    finally:
        agents.end()


def as_user(node: AgentProcess, tokens: Tokens, name: str, role: str = "user") -> AgentProcess:
    client = copy(node)
    client.token = tokens.create(name, role, time.time())
    return client


def remove_setting(node: AgentProcess, name: str) -> None:
    lines = node.config.read_text().splitlines()
    node.config.write_text("\n".join(line for line in lines if not line.startswith(f"{name} = ")))


def refusal(node: AgentProcess, path: str, body: object) -> str:
    with pytest.raises(HTTPError) as refused:
        node.post(path, body)
    assert refused.value.code == 403
    return json.load(refused.value)["detail"]


def test_root_agent_without_lxc_starts_only_until_its_version_has_risen(agents: Agents, tmp_path: Path) -> None:
    node = agents["n1"]
    remove_setting(node, "kind")
    supervisor.build(node.data / "bin")
    node.environment["PATH"] = str(tmp_path)

    def assert_refuses_to_start() -> None:
        node.config.with_suffix(".log").unlink(missing_ok=True)
        node.start()
        assert eventually("the agent exits", lambda: node.returncode)
        assert "lxc-execute is not installed" in node.log()
        assert 'runtime.kind = "process"' in node.log()

    assert_refuses_to_start()
    version = node.data / "cluster-version"
    version.write_text("10\n")
    (node.data / SHARED_FILTER).touch()  # It has run containers before.
    assert_refuses_to_start()
    (node.data / SHARED_FILTER).unlink()
    agents.start()
    assert node.wait(node.submit(argv=["/bin/true"]))["state"] == "succeeded"
    eventually("the version rises", lambda: version.read_text() == "11\n")
    node.kill()
    assert_refuses_to_start()


def test_only_administrators_run_plain_processes_as_root(agents: Agents, tmp_path: Path) -> None:
    agents.start()
    node = agents["n1"]
    administrator = as_user(node, agents.tokens, "adam", "admin")
    assert administrator.wait(administrator.submit(argv=["true"]))["state"] == "succeeded"
    running = node.submit(argv=["sleep", "600"])
    eventually("the job runs", lambda: node.task(running)["state"] == "running")
    touch = {"argv": ["touch", str(tmp_path / "by-root")]}

    for name, role in (("ana", "user"), ("root", "user"), ("olga", "operator")):
        assert "they would run as root" in refusal(as_user(node, agents.tokens, name, role), "/v1/jobs", touch)
    operator = as_user(node, agents.tokens, "olga", "operator")
    assert "they would run as root" in refusal(operator, f"/v1/jobs/{running}/exec", touch)
    operator.cancel(running)

    # Admission accepts an administrator's request, so only the executing node can refuse this job.
    for_ana = node.post("/v1/jobs?owner=ana", {**touch, "cpu_milli": 100, "memory_bytes": 1 << 20})["id"]
    task = node.wait(for_ana)
    assert task["state"] == "failed"
    assert "they would run as root" in json.dumps(task)
    assert not (tmp_path / "by-root").exists()


def test_agent_without_a_key_generates_one_and_trusts_no_tcp_client(agents: Agents) -> None:
    node = agents["n1"]
    remove_setting(node, "key_file")
    node.token = ""
    node.start()
    eventually("the agent is ready", lambda: "ready" in node.log())
    with pytest.raises(HTTPError, match="401"):
        node.submit(argv=["true"])
    assert Client(f"unix://{node.data}/run/api.sock").whoami().role == "admin"
    node.token = Tokens(read_keys(node.data / "cluster.key").primary).create("root", "admin", time.time())
    assert node.wait(node.submit(argv=["true"]))["state"] == "succeeded"

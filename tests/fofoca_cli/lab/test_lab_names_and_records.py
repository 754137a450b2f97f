"""Tests for the predictable names of a lab's resources, and for its state file, which identifies the lab's own
processes.
"""

import os
import time
from pathlib import Path

import pytest

from fofoca.local_lab import SOCKET_PATH_BYTES_MAX
from fofoca_cli.lab import administrator, cleanup, configuration, host_process, layout, state, status
from fofoca_cli.lab.configuration import NodeEndpoint, NodeShape
from fofoca_cli.lab.errors import LabFailure
from fofoca_cli.lab.state import Lab, LabNode
from node.base.errors import InvalidValue


@pytest.fixture(autouse=True)
def own_places(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(layout, "is_root", lambda: False)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delenv("FOFOCA_LAB", raising=False)


def node(name: str = "n1", **changes: object) -> LabNode:
    known = {"name": name, "number": 1, "host": "127.0.0.1", "api_port": 1, "gossip_port": 2, "api_socket": "/s"}
    return LabNode(**{**known, "data": "/d", "config": "/c", "log": "/l", "netns": "", **changes})  # type: ignore[arg-type]


def test_lab_recognizes_only_its_own_namespaces(monkeypatch: pytest.MonkeyPatch) -> None:
    assert [name for name in ("fofoca-n1", "fofoca-fab", "fofoca-n12", "fofoca-nx", "fofoca-t-n1", "n1", "fofoca-")
            if layout.is_namespace(name)] == ["fofoca-n1", "fofoca-fab", "fofoca-n12"]  # fmt: skip
    monkeypatch.setenv("FOFOCA_LAB", "t")
    assert layout.is_namespace("fofoca-t-n1")
    assert not layout.is_namespace("fofoca-n1")
    assert not layout.is_namespace("fofoca-tt-n1")


@pytest.mark.parametrize("name", ["../x", "A", "1a", "a" * 13, "a-b", "a/b"])
def test_invalid_lab_name_is_rejected(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setenv("FOFOCA_LAB", name)
    with pytest.raises(InvalidValue, match="FOFOCA_LAB"):
        layout.state_directory()


def test_shorter_directory_is_used_if_socket_path_would_be_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", "/home/" + "x" * 100)
    longest = layout.data_directory() / "n200" / "run" / "api.sock"
    assert len(os.fsencode(longest)) <= SOCKET_PATH_BYTES_MAX


def test_state_file_round_trips_and_is_private() -> None:
    lab = Lab(runtime="lxc", isolated=True, token="secret", nodes=(node("n1"), node("n2")), owner_uid=0)
    state.store(lab)
    assert state.load() == lab
    assert state.path().stat().st_mode & 0o077 == 0


def test_exited_agent_is_reported_with_tail_of_its_log(tmp_path: Path) -> None:
    log = tmp_path / "n2.log"
    log.write_text("first\netcd does not start\n")
    with pytest.raises(LabFailure, match="agent of n2 exited") as failure:
        status.require_agents([node("n2", keeper_pid=os.getpid(), log=str(log))])
    assert failure.value.details[-1] == "etcd does not start"


def test_lab_remains_usable_after_key_change() -> None:
    from node.security.keys import read_keys
    from node.security.tokens import Tokens

    layout.key_path().parent.mkdir(parents=True)
    configuration.create_key()
    state.store(Lab("process", False, administrator.new_token(), (node(),), 0))
    before = state.load()
    layout.key_path().unlink()
    configuration.create_key()
    after = state.load()
    assert before is not None
    assert after is not None
    assert after.nodes == before.nodes
    assert Tokens(read_keys(layout.key_path()).primary).read(after.token, time.time()).role == "admin"


@pytest.mark.parametrize("text", ["", "{", "[]", '{"nodes": 3}', '{"nodes": [], "unknown": 1}'])
def test_corrupt_state_file_loads_as_no_lab(text: str) -> None:
    state.path().parent.mkdir(parents=True)
    state.path().write_text(text)
    assert state.load() is None


def test_reused_pid_is_not_mistaken_for_host_process() -> None:
    me = os.getpid()
    assert state.is_on(node(keeper_pid=me, keeper_start_ticks=state.start_ticks(me)))
    assert not state.is_on(node(keeper_pid=me, keeper_start_ticks=1))
    assert not state.is_on(node())


def test_agent_log_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host_process, "LOG_BYTES_MAX", 100)
    log = host_process.BoundedLog(tmp_path / "n1.log")
    for number in range(100):
        log.write(b"line %03d\n" % number)
    files = sorted(tmp_path.iterdir())
    assert [file.name for file in files] == ["n1.log", "n1.log.1"]
    assert all(file.stat().st_size <= 100 for file in files)
    assert files[0].read_bytes().endswith(b"line 099\n")


def test_generated_agent_configuration_is_valid(tmp_path: Path) -> None:
    from node.config import agent
    from node.security.keys import create_key

    key = tmp_path / "key"
    create_key(key)
    lab_node = node(
        config=str(tmp_path / "n1.toml"),
        data=str(tmp_path / "n1"),
        api_socket=str(tmp_path / "n1" / "run" / "api.sock"),
    )
    endpoints = [
        NodeEndpoint("127.0.0.1", 1000 + number, 2000 + number, 3000 + number, 4000 + 2 * number) for number in range(5)
    ]
    configuration.write(lab_node, endpoints[0], endpoints, NodeShape(1500, 1 << 28, 2.0, 1.5), "process", key)
    read = agent.load(Path(lab_node.config))
    assert (read.node_name, read.node.number) == ("n1", 1)
    assert (read.gateway.listen, read.gateway.front_ends) == ("127.0.0.1:3000", ("127.0.0.0/8",))
    assert read.cluster.seeds == ("127.0.0.1:2001", "127.0.0.1:2002", "127.0.0.1:2003")
    assert (read.resources.cpu_milli, read.resources.overcommit_cpu, read.resources.overcommit_memory) == (
        1500,
        2.0,
        1.5,
    )
    assert read.runtime.cgroup_root == "fofoca-lab/n1"


def test_lab_that_never_started_has_no_leftovers() -> None:
    assert list(cleanup.leftovers()) == []

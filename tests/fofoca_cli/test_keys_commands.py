"""Tests for the requests and output of `fofoca key`."""

import base64
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from node.security.keys import create_key, read_keys
from node.security.tokens import Role, Tokens

WITH_KEYS = {"name": "n1", "seals": "3fa9", "ids": ["3fa9", "77c0"], "why": ""}
DOWN: dict[str, Any] = {"name": "n3", "seals": None, "ids": [], "why": "not asked: it is down"}
RESPONSE = {"id": "3fa9", "version": 3, "nodes": [WITH_KEYS], "lacking": []}


def test_new_key_prints_only_its_id(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("POST", "/v1/keys", RESPONSE)
    assert fofoca("key", "add", "--new").out == "3fa9\n"
    assert agent.requests == [("POST", "/v1/keys", {"add": "new"})]


def test_key_file_is_sent_and_never_printed(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    create_key(tmp_path / "key")
    text = base64.b64encode(read_keys(tmp_path / "key").primary).decode()
    agent.prepare("POST", "/v1/keys", RESPONSE)
    result = fofoca("key", "add", str(tmp_path / "key"))
    assert agent.requests[0][2] == {"add": text}
    assert text not in result.out + result.err


def test_token_can_be_created_for_every_role(fofoca: Callable[..., Any], tmp_path: Path) -> None:
    create_key(tmp_path / "key")
    for role in Role:
        for user_args in (("ana",), ("--user", "ana")):
            token = fofoca(
                "token", "create", *user_args, "--role", role.value, "--key", str(tmp_path / "key")
            ).out.strip()
            claims = Tokens(read_keys(tmp_path / "key").primary).read(token, time.time())
            assert (claims.name, claims.role) == ("ana", role)
    for user_args in ((), ("ana", "--user", "ben")):
        assert fofoca("token", "create", *user_args, "--key", str(tmp_path / "key")).code == 2


def test_token_is_signed_with_the_key_that_the_hosts_agent_generated(
    fofoca: Callable[..., Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fofoca_cli.local_config.DEFAULT_CONFIG_PATH", tmp_path / "agent.toml")
    monkeypatch.setattr("fofoca_cli.commands.access.DEFAULT_KEY_FILE", tmp_path / "missing.key")
    assert "name the key file with --key" in fofoca("token", "create", "ana").err
    (tmp_path / "agent.toml").write_text(f'[node]\ndata_dir = "{tmp_path}"\n')
    create_key(tmp_path / "cluster.key")
    token = fofoca("token", "create", "ana").out.strip()
    assert Tokens(read_keys(tmp_path / "cluster.key").primary).read(token, time.time()).name == "ana"


def test_add_requires_exactly_one_of_file_and_new(fofoca: Callable[..., Any], agent: Any) -> None:
    for args in ((), ("key", "--new")):
        result = fofoca("key", "add", *args)
        assert (result.code, result.err) == (2, "fofoca: Specify either FILE or --new.\n")
    assert agent.requests == []


def test_nodes_that_missed_key_change_are_named(fofoca: Callable[..., Any], agent: Any) -> None:
    silent = {**DOWN, "name": "n2", "why": "no answer"}
    agent.prepare("POST", "/v1/keys", {**RESPONSE, "nodes": [WITH_KEYS, silent, DOWN], "lacking": ["n2"]})
    result = fofoca("key", "remove", "77c0")
    assert result.code == 1
    assert result.err.splitlines() == [
        "fofoca: n3 was not asked: it is down",
        "fofoca: The change was not applied on n2. Run the command again.",
    ]


def test_list_shows_key_ids_by_node(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/keys", {**RESPONSE, "nodes": [WITH_KEYS, DOWN]})
    lines = fofoca("key", "list").out.splitlines()
    assert lines[1].split() == ["n1", "3fa9", "77c0"]
    assert lines[2].split(maxsplit=1) == ["n3", "not asked: it is down"]

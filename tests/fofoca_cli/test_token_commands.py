"""Tests for `fofoca token ls`, `create` and `revoke`."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

from node.base.errors import ApiProblem
from node.security.keys import create_key
from node.security.tokens import id_of

TOKEN = {"id": "3fa9c1", "name": "ana", "role": "user", "issued_unix_s": 1_700_000_000, "expires_unix_s": 1_731_536_000}


def test_tokens_are_listed_with_dates_and_revoked_by_id(fofoca: Callable[..., Any], agent: Any) -> None:
    agent.prepare("GET", "/v1/tokens", [TOKEN])
    agent.prepare("DELETE", "/v1/tokens/3fa9c1", TOKEN)
    head, row = fofoca("token", "list").out.splitlines()
    assert head.split() == ["ID", "USER", "ROLE", "ISSUED", "EXPIRES"]
    assert row.split() == ["3fa9c1", "ana", "user", "2023-11-14", "2024-11-13"]
    assert fofoca("token", "revoke", "3fa9c1").code == 0
    assert agent.requests[-1][:2] == ("DELETE", "/v1/tokens/3fa9c1")


def test_create_prints_revoke_hint(fofoca: Callable[..., Any], agent: Any, tmp_path: Path) -> None:
    create_key(tmp_path / "key")
    agent.prepare("POST", "/v1/tokens", TOKEN)
    made = fofoca("token", "create", "ana", "--role", "admin", "--key", str(tmp_path / "key"))
    token = made.out.strip()
    id_ = id_of(made.out.strip())
    assert agent.requests[-1][2]["id"] == id_
    assert token not in str(agent.requests)
    assert made.out == f"{token}\n"
    assert made.err == f"fofoca: To revoke this token, run `fofoca token revoke {id_}`.\n"
    agent.prepare("DELETE", f"/v1/tokens/{id_}", {**TOKEN, "name": ""})
    result = fofoca("token", "revoke", id_)
    assert (result.code, "No node has seen this token" in result.err) == (0, True)


def test_token_can_be_revoked_by_value_and_is_never_echoed(
    fofoca: Callable[..., Any], agent: Any, tmp_path: Path
) -> None:
    create_key(tmp_path / "key")
    token = fofoca("token", "create", "ana", "--key", str(tmp_path / "key")).out.strip()
    path = f"/v1/tokens/{id_of(token)}"
    agent.prepare("DELETE", path, ApiProblem(401, {"detail": "the token has expired"}), TOKEN)
    assert fofoca("token", "revoke", token).code == 0
    assert [request[:2] for request in agent.requests[-2:]] == [("DELETE", path)] * 2
    for args in (("token", "revoke", token[:30]), ("job", token), ("token", token), (token,), ("wait", f"x{token}")):
        result = fofoca(*args)
        assert result.code == 2
        assert not any(part in result.out + result.err for part in (token[:12], token[5:15], token[-10:])), result.err


def test_revoke_lists_workloads_that_keep_running(fofoca: Callable[..., Any], agent: Any) -> None:
    workloads = {"schedules": ["tick"], "services": ["web"], "sites": [], "jobs": [1001], "more_jobs": True}
    agent.prepare("DELETE", "/v1/tokens/3fa9c1", {**TOKEN, "workloads": workloads})
    printed = fofoca("token", "revoke", "3fa9c1").err
    assert "  schedules: tick\n  services: web\n  jobs: 1001 and more\n" in printed
    assert "`fofoca user suspend ana`" in printed

"""Tests for the errors of `fofoca volume ls`."""

from typing import Any

import pytest


@pytest.mark.parametrize(
    ("role", "owner", "refused"),
    [("user", "bo", True), ("user", "ana", False), ("operator", "bo", False), ("admin", "bo", False)],
)
def test_only_operators_list_another_users_volumes(
    fofoca: Any, agent: Any, role: str, owner: str, refused: bool
) -> None:
    agent.prepare("GET", "/v1/version", {"user": "ana", "role": role})
    agent.prepare("GET", "/v1/volumes", [])
    result = fofoca("volume", "ls", "--owner", owner)
    assert (result.code, "Only operators can list" in result.err) == (2 if refused else 0, refused)

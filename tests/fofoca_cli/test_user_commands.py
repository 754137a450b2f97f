"""Tests for `fofoca user`."""

from collections.abc import Callable
from typing import Any

import pytest


@pytest.mark.parametrize("services", [[], ["web"]])
def test_suspending_a_user_without_workloads_warns_of_a_misspelled_name(
    fofoca: Callable[..., Any], agent: Any, services: list[str]
) -> None:
    document = {"name": "bbo", "suspended": True, "suspended_by": "root", "suspended_unix_s": 1.0}
    agent.prepare("POST", "/v1/users/bbo/suspend", {**document, "workloads": {"services": services}})
    result = fofoca("user", "suspend", "bbo")
    assert (result.code, "fofoca user resume bbo" in result.err) == (0, not services)

"""Only an operator's explicit choice lets regular users run plain processes, and never as root."""

import os

import pytest

from node.agent.plain_processes import restriction
from node.config.agent import from_tables


@pytest.mark.parametrize(
    ("uid", "kind", "runtime", "reason"),
    [
        (0, "auto", "lxc", ""),
        (0, "process", "process", "as root"),
        (1000, "auto", "process", 'set runtime.kind = "process"'),
        (1000, "process", "process", ""),
    ],
)
def test_regular_users_need_containers_or_the_operators_choice(monkeypatch, uid, kind, runtime, reason):
    monkeypatch.setattr(os, "geteuid", lambda: uid)
    text = restriction(from_tables({"runtime": {"kind": kind}}), runtime)
    assert reason in text
    assert bool(text) == bool(reason)

"""Fixtures that give each test module a real lab and remove it afterwards, even if a test fails."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, lab_leftovers


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    """Attach each agent's state and log to a failure report, because the failure may be rare and hard to reproduce."""
    report = yield
    agents = getattr(item, "funcargs", {}).get("agents")
    if report.failed and report.when == "call" and isinstance(agents, Agents):
        report.sections.append(("the agents", agents.describe()))
    return report


@pytest.fixture(scope="module")
def lab_name() -> Iterator[str]:
    """Yield a unique lab name, and remove the lab at the end of the module."""
    name = "t" + os.environ.get("PYTEST_XDIST_WORKER", "main") + str(os.getpid() % 10_000)
    yield name
    CommandLine(name)("lab", "down")
    assert lab_leftovers(name) == []


@pytest.fixture(scope="module")
def fofoca(lab_name: str) -> CommandLine:
    return CommandLine(lab_name)

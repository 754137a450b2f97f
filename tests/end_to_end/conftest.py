"""Fixtures that give each test module a real lab, remove it even if a test fails, and check the host afterwards."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests import host_state, suites
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import CommandLine, lab_leftovers
from tests.end_to_end.host_check import HostCheck, machine_changes

HOST_CHECK = HostCheck()


class SharedLabDirectory(pytest.Package):
    """A directory whose files share a lab through a fixture with the scope `package`.

    Test directories have no __init__.py. pytest would therefore keep such a fixture, and its idle lab, until the end of
    the session.
    """

    def setup(self) -> None:
        """Skip the import of __init__.py."""


def pytest_collect_directory(path: Path, parent: pytest.Collector) -> SharedLabDirectory | None:
    is_shared = f"{suites.name_of(path)}/" in suites.SHARED_LABS
    return SharedLabDirectory.from_parent(parent, path=path) if is_shared else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Configure the command line before any fixture starts a lab."""
    name = suites.name_of(item.path)
    CommandLine.high_availability = not name.startswith(suites.WITHOUT_HIGH_AVAILABILITY)
    CommandLine.host_check = HOST_CHECK
    HOST_CHECK.ignore = suites.NODE_CHANGES.get(name, "")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown() -> Iterator[None]:
    """Restore the defaults, which the tests of other directories use."""
    try:
        return (yield)
    finally:
        CommandLine.high_availability = False
        CommandLine.host_check = None


@pytest.fixture(scope="module", autouse=True)
def _check_host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Fail if the machine or a lab node has changed during the module, or if the module has left anything behind."""
    before = host_state.snapshot()
    shared_labs = set(HOST_CHECK.labs)
    yield
    changes = HOST_CHECK.take_node_changes()
    for lab in HOST_CHECK.labs - shared_labs:
        changes += [f"left by lab {lab}: {line}" for line in lab_leftovers(lab)]
    HOST_CHECK.labs = shared_labs
    changes += machine_changes(before, host_state.snapshot(), os.getpid(), tmp_path_factory.getbasetemp())
    assert not changes, "\n".join(["The host has changed. See tests/end_to_end/host_check.py.", *changes])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item, call: pytest.CallInfo[None]) -> Iterator[None]:
    """Attach the agents' states and logs to a failure report, because the failure may be rare and hard to reproduce."""
    report = yield
    if report.failed and report.when == "call":
        if isinstance(agents := getattr(item, "funcargs", {}).get("agents"), Agents):
            report.sections.append(("the agents", agents.describe()))
        if call.excinfo and isinstance(error := call.excinfo.value, subprocess.TimeoutExpired):
            report.sections.append(("stderr of the command", os.fsdecode(error.stderr or b"")))
        report.sections += [(f"lab {lab}", CommandLine(lab).describe()) for lab in sorted(HOST_CHECK.labs)]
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

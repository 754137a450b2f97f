"""Tests for pidfds, with Python's built-in functions and without them, as in builds for older systems."""

import importlib
import os
import select
import signal
import subprocess
from collections.abc import Iterator
from types import ModuleType

import pytest

from node.host import pidfds


@pytest.fixture(params=["own", "missing"])
def calls(request: pytest.FixtureRequest) -> Iterator[ModuleType]:
    with pytest.MonkeyPatch.context() as patch:
        if request.param == "missing":
            patch.delattr(os, "pidfd_open", raising=False)
            patch.delattr(signal, "pidfd_send_signal", raising=False)
        yield importlib.reload(pidfds)
    importlib.reload(pidfds)


def test_pidfd_signals_process_and_reports_its_exit(calls: ModuleType) -> None:
    process = subprocess.Popen(["sleep", "60"])
    pidfd = calls.open_pidfd(process.pid)
    try:
        assert not os.get_inheritable(pidfd)
        assert select.select([pidfd], [], [], 0)[0] == []
        calls.send_signal(pidfd, signal.SIGTERM)
        assert select.select([pidfd], [], [], 10)[0] == [pidfd]
        assert process.wait() == -signal.SIGTERM
        with pytest.raises(ProcessLookupError):
            calls.send_signal(pidfd, signal.SIGTERM)
        with pytest.raises(ProcessLookupError):
            calls.open_pidfd(process.pid)
    finally:
        process.kill()
        process.wait()
        os.close(pidfd)

"""`lab down` ends every process of a lab without namespaces, where the kernel does not do that."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from fofoca_cli.lab import cleanup, control, layout, state, status
from fofoca_cli.lab.errors import LabFailure
from fofoca_cli.lab.hosts import LabPlan
from node.host import privileges
from tests.end_to_end.command_line import CommandLine, eventually

SCRIPT = 'trap "" TERM HUP; (cd /; setsid env -i sleep 600 & echo $! >"$0.new"); mv "$0.new" "$0"; exec sleep 600'


class PlainLab:
    """A lab whose processes are recorded independently of the cleanup under test."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.processes: list[psutil.Process] = []

    def start_daemon(self, node: state.LabNode) -> psutil.Process:
        """Start a task on a node, and return the daemon that the task starts."""
        pid_file = self._directory / node.name
        CommandLine(layout.lab_name()).submit("--constraint", f"node={node.name}", "--", "sh", "-c", SCRIPT, pid_file)
        eventually("the daemon runs", pid_file.exists)
        host = psutil.Process(node.keeper_pid)
        self.processes += [host, *host.children(recursive=True)]
        return psutil.Process(int(pid_file.read_text()))

    def running(self) -> list[psutil.Process]:
        return [process for process in self.processes if process.is_running() and state.start_ticks(process.pid)]


@pytest.fixture
def lab(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[PlainLab]:
    monkeypatch.setenv("FOFOCA_LAB", f"plain{os.getpid()}")
    monkeypatch.setattr(privileges, "probe", lambda: privileges.REGULAR_USER)
    plain_lab = PlainLab(tmp_path)
    yield plain_lab
    for process in plain_lab.running():
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    control.down(print)


def test_down_ends_tasks_and_daemons_whichever_ancestors_were_killed(lab: PlainLab) -> None:
    n1, n2, n3 = control.up(LabPlan(nodes=3, image=False), print).nodes
    daemons = [lab.start_daemon(node) for node in (n1, n2, n3)]
    supervisor = daemons[0].parent()
    supervisor.kill()
    psutil.Process(n2.keeper_pid).kill()
    control.kill_agent(n3.name)
    psutil.Process(n3.keeper_pid).kill()
    eventually("the host processes have exited", lambda: not state.is_on(n2) and not state.is_on(n3))
    assert {f"process {daemon.pid}" for daemon in daemons} <= set(cleanup.leftovers())

    with subprocess.Popen(["tail", "-f", n1.config, n1.data]) as users_program:
        try:
            control.down(print)
            assert users_program.poll() is None
        finally:
            users_program.kill()

    assert lab.running() == []


def test_down_fails_if_a_process_cannot_be_killed(lab: PlainLab) -> None:
    control.up(LabPlan(nodes=1, image=False), print)
    daemon = lab.start_daemon(status.running().nodes[0])
    real_kill = os.kill

    def kill_except_daemon(pid: int, number: int) -> None:
        if pid == daemon.pid:
            raise PermissionError  # as for a program that a task started with sudo
        real_kill(pid, number)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "kill", kill_except_daemon)
        patch.setattr(cleanup, "KILL_TIMEOUT_S", 1.0)
        with pytest.raises(LabFailure) as failure:
            control.down(print)

    assert f"process {daemon.pid}" in failure.value.details

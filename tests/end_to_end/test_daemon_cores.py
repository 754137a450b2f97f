"""`resources.daemon_cores` pins the daemons, including those that an earlier agent started, and no task."""

import os
from pathlib import Path

import psutil
import pytest

from fofoca_cli.lab import state
from tests.end_to_end.command_line import CommandLine, eventually

CORES = os.sched_getaffinity(0)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.lxc,
    pytest.mark.skipif(len(CORES) < 2, reason="needs two CPUs"),
]


def cores_of(process: psutil.Process) -> set[int]:
    return {core for thread in process.threads() for core in os.sched_getaffinity(thread.id)}


def test_daemons_are_pinned_and_tasks_are_not(fofoca: CommandLine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FOFOCA_LAB", fofoca.lab)
    fofoca.ok("lab", "up", "--nodes", 3, "--ha")
    try:
        node = state.load().node("n1")
        config = Path(node.config)
        config.write_text(config.read_text().replace("[resources]\n", f'[resources]\ndaemon_cores = "{max(CORES)}"\n'))
        fofoca.ok("lab", "kill", "n1")
        fofoca.ok("lab", "start", "n1")
        job = int(fofoca.ok("submit", "--constraint", "node=n1", "--", "sleep", 600).out)
        eventually("the task runs", lambda: fofoca("exec", job, "--", "true").code == 0)
        assert int(fofoca.ok("exec", job, "--", "nproc").out) == len(CORES)

        processes = psutil.Process(node.keeper_pid).children(recursive=True)
        cores_by_command = {" ".join(process.cmdline()): cores_of(process) for process in processes}
        assert cores_by_command["sleep 600"] == CORES
        for daemon in ("agent --config", "--data-dir=", "dns.standby"):
            assert [cores for command, cores in cores_by_command.items() if daemon in command][-1] == {max(CORES)}
    finally:
        fofoca.ok("lab", "down")

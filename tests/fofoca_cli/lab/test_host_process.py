"""The first process of a lab node restarts its agent on request."""

import os
import signal
import subprocess
import sys

import psutil

from tests.end_to_end.command_line import eventually

AGENT = """
import time
memory = b"x" * (500 << 20)  # The kernel needs some time to free this.
print("started", flush=True)
time.sleep(600)
"""


def test_agent_can_be_restarted_while_the_killed_one_is_still_exiting(tmp_path):
    log = tmp_path / "log"
    command = [sys.executable, "-m", "fofoca_cli.lab.host_process", "-", tmp_path, log, sys.executable, "-c", AGENT]
    host = psutil.Process(int(subprocess.check_output(command)))
    try:
        eventually("the first agent runs", lambda: "started" in log.read_text())
        (agent,) = host.children()

        with open(f"/proc/{agent.pid}/cmdline", "rb") as command_line:
            host.send_signal(signal.SIGUSR2)
            while _is_readable(command_line):  # `lab kill` waits for the same condition.
                os.sched_yield()
        host.send_signal(signal.SIGUSR1)

        eventually("the second agent runs", lambda: log.read_text().count("started") == 2)
        assert "the agent exited: signal 9" in log.read_text()
    finally:
        host.terminate()


def _is_readable(file) -> bool:
    try:
        return bool(os.pread(file.fileno(), 1, 0))
    except ProcessLookupError:
        return False

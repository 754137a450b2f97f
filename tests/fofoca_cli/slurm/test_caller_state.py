"""Slurm's commands handle closed or full standard streams and a deleted working directory."""

import os
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.waiting import eventually

PROGRAM = "from fofoca_cli.slurm.commands.program import main; main()"


def run_shell(line: str, directory: Path) -> subprocess.CompletedProcess[str]:
    """Run a shell line in which `sbatch` is Fofoca's command. No agent is listening."""
    return subprocess.run(
        ["/bin/sh", "-c", f'sbatch() {{ "$0" -I -c "{PROGRAM}" sbatch "$@"; }}; {line}', sys.executable],
        cwd=directory,
        env={"FOFOCA_LAB_USERS": f"none:unix://{directory}/no-agent"},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


@pytest.mark.parametrize("redirection", [">&-", "2>&-", "<&- >&- 2>&-"])
def test_closed_output_does_not_fail_a_command(redirection: str, tmp_path: Path) -> None:
    result = run_shell(f"sbatch --version {redirection}", tmp_path)
    assert (result.returncode, result.stderr) == (0, "")


def test_closed_input_is_an_empty_script(tmp_path: Path) -> None:
    result = run_shell("sbatch <&-", tmp_path)
    assert result.returncode == 1
    assert result.stderr.startswith("sbatch: error: Batch script is empty")


def test_deleted_working_directory_is_reported(tmp_path: Path) -> None:
    result = run_shell("mkdir old; cd old; rmdir ../old; sbatch --wrap true", tmp_path)
    assert result.returncode == 1
    assert result.stderr.startswith("sbatch: error: The current directory no longer exists.")


@pytest.mark.parametrize("option", ["--version", "--help"])
def test_full_output_is_reported(option: str, tmp_path: Path) -> None:
    result = run_shell(f"sbatch {option} >/dev/full", tmp_path)
    assert result.returncode == 74
    assert result.stderr == "sbatch: error: Cannot write the output: No space left on device.\n"


def test_full_stderr_keeps_the_exit_code(tmp_path: Path) -> None:
    assert run_shell("sbatch --nonsense 2>/dev/full", tmp_path).returncode == 255


@pytest.mark.parametrize(
    ("program", "arguments", "has_terminal", "status"),
    [
        (PROGRAM, ["squeue"], False, -signal.SIGINT),
        ("from fofoca_cli import main; main()", ["job", "ls"], True, -signal.SIGINT),
        ("from fofoca_cli import main; main()", ["job", "ls"], False, 130),
    ],
)
def test_interrupted_command_dies_by_the_signal_unless_fofoca_has_no_terminal(
    program: str, arguments: list[str], has_terminal: bool, status: int, tmp_path: Path
) -> None:
    controller, terminal = os.openpty()
    with socket.socket(socket.AF_UNIX) as silent_agent, open(controller), open(terminal):
        silent_agent.bind(f"{tmp_path}/agent")
        silent_agent.listen()
        silent_agent.settimeout(60)
        process = subprocess.Popen(
            ["/usr/bin/env", "--default-signal", sys.executable, "-I", "-c", program, *arguments],
            env={"FOFOCA_API": f"unix://{tmp_path}/agent"},
            stdin=terminal if has_terminal else subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
        )
        with silent_agent.accept()[0]:
            # Python handles a signal that arrives just before a blocking call only when that call returns.
            status_file = Path(f"/proc/{process.pid}/status")
            eventually("the command waits for the response", lambda: "State:\tS" in status_file.read_text())
            process.send_signal(signal.SIGINT)
            _, errors = process.communicate(timeout=60)
    assert process.returncode == status
    assert b"Traceback" not in errors

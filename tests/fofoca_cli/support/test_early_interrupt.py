"""Ctrl-C while a command imports its modules prints no traceback."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from node.host import public_programs

INTERRUPT_IMPORT = """
import runpy, signal, sys
signal.signal(signal.SIGINT, signal.default_int_handler)
module = sys.argv[1]
sys.argv = sys.argv[2:]
sys.addaudithook(lambda event, args: event == "import" and args[0] == module and signal.raise_signal(signal.SIGINT))
runpy.run_path(sys.argv[0], run_name="__main__")
"""
WORKER = "from fofoca_cli import run_command\nrun_command()\n"


def interrupted(script: Path, module: str) -> tuple[int, str]:
    command = [sys.executable, "-c", INTERRUPT_IMPORT, module, str(script), "job", "ls"]
    result = subprocess.run(command, input="", capture_output=True, text=True, check=False)
    return result.returncode, result.stderr


def test_interrupted_import_is_quiet(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(public_programs, "is_usable_in_jobs", lambda _path: True)
    monkeypatch.setattr(public_programs, "public_python", lambda _library: sys.executable)
    public_programs.write(tmp_path, tmp_path / "modules")
    (tmp_path / "entry").write_text("from _fofoca_main import main\nmain()\n")
    (tmp_path / "worker").write_text(WORKER)
    assert interrupted(tmp_path / "squeue", "node.base.errors") == (-signal.SIGINT, "")
    for script in ("fofoca", "entry"):
        assert interrupted(tmp_path / script, "fofoca_cli.base.running_release") == (130, "")
    assert interrupted(tmp_path / "worker", "fofoca_cli.quick") == (130, "")

"""Other accounts can run Fofoca's programs although root's Python is private."""

import os
import shutil
import subprocess
import sysconfig
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.host import interpreter_copy
from tests.privileges import needs_root_account

ROOT = Path(__file__).parents[3]
WRITE = """
import os, sys
from pathlib import Path
sys.path += sys.argv[2:]
from node.host import public_programs
os.umask(0o077)
public_programs.write(Path(sys.argv[1], "bin"), Path(sys.argv[1], "programs"))
"""


@pytest.fixture
def public_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/var/tmp") as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@pytest.mark.slow
@needs_root_account
def test_other_account_runs_the_commands_of_a_private_python(public_directory: Path) -> None:
    private = public_directory / "private"
    private.mkdir(mode=0o700)
    interpreter_copy.copy_interpreter(private / "python")
    search_path = (ROOT, sysconfig.get_path("purelib"))
    subprocess.run([private / "python/bin/python3", "-I", "-c", WRITE, public_directory, *search_path], check=True)
    shutil.rmtree(private)
    for command in (["fofoca", "version"], ["sinfo", "--version"]):
        subprocess.run(command, executable=public_directory / "bin" / command[0], user=65534, cwd="/", check=True)


def test_shared_build_loads_the_copy_of_libpython(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sysconfig, "get_config_var", {"Py_ENABLE_SHARED": 1}.get)
    program = b"libc.so.6\0/root/.pyenv/versions/3.15.1/lib\0"
    relocated = interpreter_copy._relocated(program, Path("/root/.pyenv/versions/3.15.1"))
    assert relocated.split(b"\0")[1] == b"$ORIGIN/../lib"
    assert (len(relocated), relocated[-4:]) == (len(program), b"lib\0")

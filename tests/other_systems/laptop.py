"""Run the `fofoca` command and Python programs as on a user's own Linux, macOS or Windows machine.

macOS is approximated by macos/sitecustomize.py. Windows is a real Python for Windows under Wine.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from fofoca.functions.payload import PYTHON_VERSION
from tests.downloads import WINDOWS_PYTHON
from tests.waiting import HANG_S

ROOT = Path(__file__).parents[2]
WINDOWS_BUILD = Path(os.environ.get("FOFOCA_TEST_WINDOWS_PYTHON") or WINDOWS_PYTHON.path)
"""A directory with python.exe."""


@dataclass
class Laptop:
    system: str
    interpreter: list[str]
    variables: dict[str, str]

    def command(self, *words: object) -> list[str]:
        return [*self.interpreter, "-c", "import _fofoca_main; _fofoca_main.main()", *map(str, words)]

    def __call__(self, directory: Path, *words: object, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        ran = self._run(directory, self.command(*words), stdin)
        assert b"Traceback" not in ran.stderr, ran.stderr.decode()
        assert b"Unexpected error" not in ran.stderr, ran.stderr.decode()
        return ran

    def ok(self, directory: Path, *words: object, stdin: bytes = b"") -> bytes:
        ran = self(directory, *words, stdin=stdin)
        assert ran.returncode == 0, (words, ran.stderr.decode(), ran.stdout)
        return ran.stdout

    def python(self, directory: Path, program: str) -> list[str]:
        """Run a program from a file, and return the lines of its output."""
        (directory / "program.py").write_text(program)
        ran = self._run(directory, [*self.interpreter, "program.py"], b"")
        assert ran.returncode == 0, ran.stderr.decode(errors="replace")
        return ran.stdout.decode().splitlines()

    def path(self, path: Path | str) -> str:
        """Return a path as this system's users write it."""
        if self.system != "windows":
            return str(path)
        return ("Z:" if os.path.isabs(path) else "") + str(path).replace("/", "\\")

    def _run(self, directory: Path, command: list[str], stdin: bytes) -> subprocess.CompletedProcess[bytes]:
        options = {"cwd": directory, "env": self.variables, "timeout": 3 * HANG_S}
        return subprocess.run(command, input=stdin, capture_output=True, check=False, **options)


@contextmanager
def laptop(system: str, home: Path) -> Iterator[Laptop]:
    variables = {"PATH": os.environ["PATH"], "HOME": str(home), "LANG": "C.UTF-8"}
    if system == "macos":
        variables["PYTHONPATH"] = str(Path(__file__).with_name("macos"))
    if system != "windows":
        yield Laptop(system, [sys.executable], variables)
        return
    if shutil.which("wine") is None or not WINDOWS_BUILD.exists():
        pytest.skip("Wine or Python for Windows is missing; see `make test-windows` in tests/README.md")
    variables |= {"WINEPREFIX": str(home / "wine"), "WINEDEBUG": "-all"}
    variables["WINEDLLOVERRIDES"] = "mscoree,mshtml="  # Wine would download them.
    _install_for_windows(home / "python")
    quiet = {"env": variables, "stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
    (home / "wine").mkdir()
    try:
        # Wine's own processes would otherwise inherit the pipes of the first command, and keep them open.
        subprocess.run(["wineserver", "--persistent"], check=True, **quiet)
        subprocess.run(["wine", "wineboot"], check=True, **quiet)
        yield Laptop(system, ["wine", str(home / "python/python.exe")], variables)
    finally:
        subprocess.run(["wineserver", "--kill"], check=False, **quiet)
        subprocess.run(["wineserver", "--wait"], check=False, **quiet)


def _install_for_windows(python: Path) -> None:
    shutil.copytree(WINDOWS_BUILD, python)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    target = python / "Lib/site-packages"
    install = [Path(sys.executable).with_name("uv"), "pip", "install", "--quiet", f"--python={sys.executable}"]
    install += ["--python-platform=windows", f"--python-version={PYTHON_VERSION}", f"--target={target}"]
    # Later builds of cryptography need a library that Wine 8 lacks.
    subprocess.run([*install, *project["project"]["dependencies"], "cryptography<43"], check=True)
    for package in ("cluster", "fofoca", "fofoca_cli", "node", "scheduler", "sim"):
        shutil.copytree(ROOT / package, target / package)
    shutil.copy(ROOT / "_fofoca_main.py", target)

"""An installation of one release, with its own interpreter, commands and lab, that runs users' programs."""

import os
import pwd
import shutil
import signal
import stat
import subprocess
import sys
import sysconfig
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from tests.waiting import HANG_S

CONCURRENT_PROGRAMS = 4
PROGRAM_TIMEOUT_S = 2 * HANG_S
SHARED_LAB = ("--nodes", "2", "--cpu", "8", "--memory", "8G")


class Effects(NamedTuple):
    """What a program has done. `files` has the mode and the content of each path without a hidden component."""

    code: int
    output: list[str]
    errors: str
    files: dict[str, tuple[str, bytes]]


class Installation:
    """A virtual environment with a release's code and this environment's dependencies.

    Unlike PYTHONPATH, it also applies to jobs, and to commands that start Python in isolated mode.
    """

    def __init__(self, code: Path, directory: Path, lab: str, account: str) -> None:
        self._bin = directory / "bin"
        self._account = account
        self._home = Path(pwd.getpwnam(account).pw_dir)
        self._environment = {
            "PATH": f"{self._bin}:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": str(directory / "root"),
            "LANG": "C.UTF-8",
            "FOFOCA_LAB": lab,
            "ACCOUNT": account,
        }
        interpreter = os.path.realpath(sys.executable)  # A link may lead through /root.
        subprocess.run([interpreter, "-m", "venv", "--without-pip", directory], check=True)
        (packages,) = directory.glob("lib/*/site-packages")
        (packages / "release.pth").write_text(f"{code}\n{sysconfig.get_path('purelib')}\n")
        self._add_command("fofoca", f"#!{self._bin}/python\nfrom _fofoca_main import main\nraise SystemExit(main())\n")
        self._add_command("as_user", '#!/bin/sh\nexec fofoca lab exec n1 -- runuser -u "$ACCOUNT" -- "$@"\n')
        self.output_of("fofoca", "slurm", "install", str(self._bin))

    def _add_command(self, name: str, text: str) -> None:
        (self._bin / name).write_text(text)
        (self._bin / name).chmod(0o755)

    def output_of(self, *command: str) -> str:
        """Run a command as root, and return its output. It must succeed."""
        done = subprocess.run(command, env=self._environment, cwd="/", capture_output=True, text=True, check=False)
        assert done.returncode == 0, f"{command}: {done.stderr}"
        return done.stdout

    def run_all(self, programs: list[Path]) -> dict[Path, Effects]:
        """Run the users' programs concurrently in one lab, and then each operator's program alone."""
        effects = {}
        if shared := [program for program in programs if program.parent.name == "user"]:
            try:
                self.output_of("fofoca", "lab", "up", *SHARED_LAB)
                with ThreadPoolExecutor(CONCURRENT_PROGRAMS) as pool:
                    effects = dict(zip(shared, pool.map(lambda path: self._run(path, "as_user"), shared), strict=True))
            finally:
                self.output_of("fofoca", "lab", "down")
        for program in sorted(set(programs) - set(shared)):
            try:
                effects[program] = self._run(program)
            finally:
                self.output_of("fofoca", "lab", "down")
        return effects

    def _run(self, program: Path, *prefix: str) -> Effects:
        directory = self._home / program.stem
        directory.mkdir()
        shutil.chown(directory, self._account, self._account)
        copy = shutil.copy(program, self._home)
        interpreter = ["python"] if program.suffix == ".py" else ["bash", "-eu", "-o", "pipefail"]
        output = directory.with_suffix(".out")
        errors = directory.with_suffix(".err")
        # A lab's processes would keep pipes open after the program has exited.
        with output.open("w") as stdout, errors.open("w") as stderr:
            process = subprocess.Popen(
                [*prefix, *interpreter, copy], cwd=directory, env=self._environment, umask=0o022,
                stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr, start_new_session=True,
            )  # fmt: skip
        with suppress(subprocess.TimeoutExpired):  # The exit code reports the kill.
            process.wait(PROGRAM_TIMEOUT_S)
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
        return Effects(process.wait(), output.read_text().splitlines(), errors.read_text(), _files_below(directory))


def _files_below(directory: Path) -> dict[str, tuple[str, bytes]]:
    files = {}
    for path in directory.rglob("*"):
        name = path.relative_to(directory)
        if not any(part.startswith(".") for part in name.parts):
            files[str(name)] = (stat.filemode(path.lstat().st_mode), path.read_bytes() if path.is_file() else b"")
    return files

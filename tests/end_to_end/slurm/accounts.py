"""Local user accounts for tests, and helpers that run commands as those users on a lab's first node."""

import json
import pwd
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.end_to_end.command_line import CommandLine, CommandResult

SMALL = ("--cpu", "100m", "--memory", "64M")


@dataclass(frozen=True)
class User:
    """A local user account that was created for tests."""

    name: str
    fofoca: CommandLine
    commands: str = ""
    """The directory with the Slurm-compatible commands."""
    node: str = "n1"

    @property
    def home(self) -> Path:
        return Path(pwd.getpwnam(self.name).pw_dir)

    @property
    def uid(self) -> int:
        return pwd.getpwnam(self.name).pw_uid

    def write(self, name: str, text: str, mode: int = 0o644) -> Path:
        path = self.home / name
        path.write_text(text)
        path.chmod(mode)
        shutil.chown(path, self.name, self.name)
        return path

    def __call__(self, *words: object) -> CommandResult:
        """Run `fofoca` in the user's home directory."""
        return self.shell('exec fofoca "$@"', *words)

    def shell(self, line: str, *words: object) -> CommandResult:
        """Run a shell command in the user's home directory, with the Slurm-compatible commands on PATH."""
        return self.fofoca(*self._command_as_user(line), *words)

    def start(self, line: str, output: Path) -> subprocess.Popen[str]:
        """Start a shell command in the background and write its stdout to `output`."""
        return self.fofoca.start(*self._command_as_user(line), output=output)

    def _command_as_user(self, line: str) -> tuple[str, ...]:
        shell = ("sh", "-c", f'PATH="{self.commands}:$PATH"; cd && {line}', "sh")
        return ("lab", "exec", self.node, "--", "runuser", "-u", self.name, "--", "env", f"HOME={self.home}", *shell)

    def run(self, script: str, *options: str) -> CommandResult:
        """Run a script as a job, and return its output and exit code."""
        self.write("job.sh", f"#!/bin/bash\n{script}\n")
        return self("run", "--quiet", *SMALL, *options, "job.sh")


@contextmanager
def temporary_account(name: str) -> Iterator[str]:
    """Create a local account and yield its name. Afterwards, remove it with its home and its temporary files."""
    try:
        # Tests replace the uid in a command's output, so it must differ from job IDs and amounts such as 1000.
        subprocess.run(["useradd", "--key=UID_MIN=4100", "--create-home", "--shell=/bin/sh", name], check=True)
        Path(pwd.getpwnam(name).pw_dir).chmod(0o700)
        yield name
    finally:
        find_owned = ["find", "/tmp", "/dev/shm", "-mindepth", "1", "-maxdepth", "1", "-user", name]
        subprocess.run([*find_owned, "-exec", "rm", "-rf", "{}", "+"], capture_output=True, check=False)
        subprocess.run(["userdel", "--remove", name], capture_output=True, check=False)


def enter_node(user: User) -> list[str]:
    """Return the prefix that runs a command as root in the mount and PID namespaces of n1's agent."""
    record = json.loads(Path(f"/run/fofoca-lab-{user.fofoca.lab}/lab.json").read_text())["nodes"][0]
    return ["nsenter", "-t", str(record["keeper_pid"]), "-m", "-p"]

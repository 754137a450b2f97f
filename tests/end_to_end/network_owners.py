"""Owners and servers for tests of container networking in a lab."""

import json
import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.factory import lxc_problems
from tests.end_to_end.command_line import FOFOCA, CommandLine, eventually
from tests.end_to_end.forked_commands import launcher
from tests.waiting import HANG_S

NETWORK_MARKS = [
    pytest.mark.slow,
    pytest.mark.lxc,
    pytest.mark.root,
    pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems())),
]
SMALL = ("--image", "busybox", "--cpu", "50m", "--memory", "24M")
SERVE = "while :; do echo served | nc -l -p 80; done"


class Owners:
    """A lab with two nodes and two users."""

    def __init__(self, lab: CommandLine) -> None:
        self.lab = lab
        lab.ok("lab", "up", "--nodes", 2)
        eventually("both nodes are alive", lambda: [n["state"] for n in lab.nodes().values()] == ["alive", "alive"])
        self.ann, self.bob = (self._user(name) for name in ("ann", "bob"))

    def _user(self, name: str) -> CommandLine:
        state = Path("/run") / f"fofoca-lab-{self.lab.lab}"
        token = self.lab.ok("token", "create", "--user", name, "--key", state / "cluster.key").out.strip()
        return CommandLine(self.lab.lab, {"FOFOCA_TOKEN": token})

    def run(self, user: str, node: str, line: str, *options: str) -> int:
        """Submit a task that runs a shell command on a node."""
        return self.in_lab(
            "submit", *SMALL, "--constraint", f"node={node}", *options, "--", "sh", "-c", line, user=user
        )

    def in_lab(self, *words: str, user: str) -> int:
        done = self.command(*words, user=user)
        assert done.returncode == 0, done.stderr
        return int(done.stdout)

    def command(self, *words: str, user: str) -> subprocess.CompletedProcess[str]:
        """Run `fofoca` as the user."""
        environment = {"ann": self.ann, "bob": self.bob}[user].full_environment()
        return launcher.run([FOFOCA, *words], input="", env=environment, capture_output=True, text=True, timeout=HANG_S)

    def wait_until_running(self, job: int, user: str = "ann") -> dict[str, object]:
        """Wait until a job's only task runs and has an address, and return the task."""

        def running() -> dict[str, object] | None:
            task = json.loads(self.command("job", str(job), "--json", user=user).stdout)["tasks"][0]
            return task if task["state"] == "running" and task["addresses"] else None

        task: dict[str, object] = eventually(f"job {job} runs", running)
        return task

    def outcome(self, user: str, node: str, line: str, *options: str) -> int:
        """Run a short task and return its exit code."""
        print(line)
        job = self.run(user, node, line, *options)
        self.command("wait", str(job), user=user)
        (task,) = json.loads(self.command("job", str(job), "--json", user=user).stdout)["tasks"]
        return int(task["exit_code"])

    def output(self, job: int, user: str) -> str:
        return self.command("logs", str(job), user=user).stdout

    def host(self, node: str, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command in a node's network namespace, as the host."""
        inside = ["ip", "netns", "exec", f"fofoca-{self.lab.lab}-{node}", *words]
        return subprocess.run(inside, capture_output=True, text=True, timeout=20, check=False)

"""Helpers that run the `fofoca` command as a user would, and that list the leftovers of a test's lab."""

import json
import os
import signal
import subprocess
import sys
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, ClassVar

from tests.end_to_end.forked_commands import launcher
from tests.end_to_end.host_check import HostCheck
from tests.waiting import HANG_S, TIMEOUT_FACTOR
from tests.waiting import eventually as eventually

FOFOCA = str(Path(sys.executable).with_name("fofoca"))
COMMAND_TIMEOUT_S = HANG_S
BUSYBOX_LAB = {"FOFOCA_LAB_SHARED_FILES": "0", "FOFOCA_LAB_IMAGE": "busybox"}
"""Most tests examine containers, so their labs run commands in busybox instead of the test's directory."""
DEFAULT_LAB = dict.fromkeys(BUSYBOX_LAB, "")
"""The environment for a lab as a user starts it."""


@dataclass(frozen=True)
class CommandResult:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str

    @property
    def json(self) -> Any:
        return json.loads(self.out)


@dataclass
class CommandLine:
    """Runs `fofoca` against a dedicated lab."""

    lab: str
    environment: dict[str, str] = field(default_factory=dict)
    high_availability: ClassVar[bool] = False
    """Whether labs of three or more nodes are highly available. conftest.py sets this for each test."""
    host_check: ClassVar[HostCheck | None] = None
    """The check that is informed when lab nodes start and stop. conftest.py sets this for each test."""

    def __call__(self, *words: object, stdin: str = "", timeout_s: float = COMMAND_TIMEOUT_S) -> CommandResult:
        if self.host_check and words[:1] == ("lab",) and ("down" in words[:2] or "--host" in words):
            self.host_check.compare_nodes(self.lab)
        done = launcher.run(
            [FOFOCA, *map(str, words)], input=stdin, capture_output=True, text=True, timeout=timeout_s * TIMEOUT_FACTOR,
            env=self.full_environment(),
        )  # fmt: skip
        assert "Traceback" not in done.stderr, done.stderr
        if self.host_check and words[:2] in (("lab", "up"), ("lab", "start")):
            self.host_check.watch_nodes(self.lab)
        return CommandResult(done.returncode, done.stdout, done.stderr)

    def start(self, *words: object, output: Path | None = None, stdin: int | None = None) -> subprocess.Popen[str]:
        """Start the command in the background. Pass an `output` file if its stdout could fill a pipe."""
        with output.open("wb") if output is not None else nullcontext(subprocess.PIPE) as out:
            return subprocess.Popen(
                [FOFOCA, *map(str, words)], stdin=stdin, stdout=out, stderr=subprocess.PIPE, text=True,
                env=self.full_environment(), start_new_session=True,
            )  # fmt: skip

    def ok(self, *words: object, **options: Any) -> CommandResult:
        ran = self(*words, **options)
        assert ran.code == 0, f"{' '.join(map(str, words))}: {ran.code} {ran.err} {ran.out}"
        return ran

    def describe(self) -> str:
        """Return the lab's latest events and log lines. This never raises, because the lab may be broken or gone."""

        def output(*words: str) -> str:
            command = ["timeout", "20", FOFOCA, *words]
            return subprocess.run(
                command, capture_output=True, text=True, env=self.full_environment(), check=False
            ).stdout

        names = [node["name"] for node in json.loads(output("lab", "status", "--json") or "{}").get("nodes", ())]
        logs = [f"--- {name}\n{output('lab', 'log', name, '--lines', '20')}" for name in names[:5]]
        return "".join([*logs, "--- events\n", output("events", "--limit", "30")]) if logs else ""

    def submit(self, *words: object) -> int:
        ran = self.ok("submit", *words)
        assert ran.out.strip().isdigit(), ran.out
        assert ran.out.endswith("\n")
        return int(ran.out)

    def job(self, job_id: int) -> dict[str, Any]:
        response: dict[str, Any] = self.ok("job", job_id, "--json").json
        return response

    def task(self, job_id: int, index: int = 0) -> dict[str, Any]:
        return next(task for task in self.job(job_id)["tasks"] if task["index"] == index)

    def nodes(self, via_node: str | None = None) -> dict[str, dict[str, Any]]:
        where = ["--node-api", via_node] if via_node else []
        return {node["name"]: node for node in self.ok("nodes", "--json", *where).json}

    def full_environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("FOFOCA_")}
        if "FOFOCA_COMMAND_SERVER" in os.environ:
            inherited["FOFOCA_COMMAND_SERVER"] = os.environ["FOFOCA_COMMAND_SERVER"]
        ha_setting = "" if self.high_availability else "0"
        return {**inherited, **BUSYBOX_LAB, "FOFOCA_LAB": self.lab, "FOFOCA_LAB_HA": ha_setting, **self.environment}


def stop(process: subprocess.Popen[str]) -> None:
    """Kill the process group if the process is still running, and reap the process."""
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
    process.communicate(timeout=10)


def files_below(top: Path) -> list[Path]:
    """Return all files under a directory. Unlike `Path.rglob`, skip entries that disappear during the walk."""
    return [Path(directory) / name for directory, _, names in os.walk(top) for name in names]


def lab_leftovers(lab: str) -> list[str]:
    """Return the resources that a lab has left on this machine."""
    from fofoca_cli.lab import cleanup

    before = os.environ.get("FOFOCA_LAB")
    os.environ["FOFOCA_LAB"] = lab
    try:
        return list(cleanup.leftovers())
    finally:
        if before is None:
            del os.environ["FOFOCA_LAB"]
        else:
            os.environ["FOFOCA_LAB"] = before

"""Run one Compose file on a Docker engine or on a lab, and collect each program's output and exit code.

`make test-references` starts Podman, which serves Docker's API, and records its results in reference/answers.json.
tests/end_to_end/test_docker_conformance.py compares a lab with that file.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import yaml

from tests.end_to_end.docker.compose_files import record_compose_reference
from tests.end_to_end.docker.images import archives
from tests.references import Answers, normalize, read_parts, write_reference
from tests.waiting import remaining

HERE = Path(__file__).with_name("reference")
ANSWERS = HERE / "answers.json"
TIMEOUT_S = 120.0
SMALL = {"mem_limit": "64m", "deploy": {"resources": {"reservations": {"cpus": "0.01", "memory": "16M"}}}}
"""Small requests, because a lab reserves the resources that a service requests."""
SERVER = "web"
"""A service that only responds to other services and has no case of its own."""
FILE = {
    "name": "asked",
    "volumes": {name: {} for name in ("fresh", "fresh2", "freshly", "seeded", "outer")},
    "secrets": {"word": {"file": "./app.conf"}},
    "configs": {"conf": {"file": "./app.conf"}},
}
_VOLATILE_PATTERNS = (
    (r"(?m)^(FOFOCA_\w+|PYTHONUNBUFFERED|container|TERM)=.*\n", ""),  # Podman sets TERM even without a terminal
    (r"[ \t]+(?=\n|$)", ""),
)


class Engine(Protocol):
    """Runs a Compose file. Services are identified by their names in that file."""

    def up(self, file: Path) -> None: ...

    def logs(self) -> Mapping[str, str]:
        """Return the output of each service's first container."""

    def codes(self) -> Mapping[str, int]:
        """Return the exit codes of the services that have exited."""

    def stop(self) -> None: ...


def run_cases(engine: Engine, directory: Path) -> Answers:
    """Run all cases and return the normalized output of each.

    For a service without commands, the result is the service's own output and exit code.
    """
    shutil.copytree(HERE / "project", directory)
    parts = read_parts(HERE / "questions.txt")
    questions = {name: text.split("\n")[:-1] for name, (_, text) in parts.items()}
    questions = {name: [line for line in lines if line] for name, lines in questions.items()}
    services = {name: _service(fields, questions[name]) for name, (fields, _) in parts.items()}
    (directory / "compose.yaml").write_text(yaml.safe_dump({**FILE, "services": services}, sort_keys=False))
    engine.up(directory / "compose.yaml")
    _wait(engine, questions)
    engine.stop()
    logs = _logs(engine)
    codes = engine.codes()
    answers = {}
    for name, commands in questions.items():
        text = logs.get(name, "")
        if commands:
            answers |= {f"{name}: {line}": answer for line, answer in zip(commands, _split(text), strict=True)}
        elif name != SERVER:
            answers[name] = normalize(f"{text}=> {codes.get(name)}", _VOLATILE_PATTERNS)
    return answers


def _logs(engine: Engine) -> dict[str, str]:
    """Return the logs without the carriage returns that terminals add, which Compose does not show."""
    return {name: text.replace("\r\n", "\n") for name, text in engine.logs().items()}


def _service(fields: str, questions: list[str]) -> dict[str, Any]:
    command = {"command": ["ask", *(line.replace("$", "$$") for line in questions)]} if questions else {}
    return {"image": "base", **SMALL, **command, **(yaml.safe_load(fields or "{}"))}


def _wait(engine: Engine, questions: Mapping[str, list[str]]) -> None:
    """Wait until all commands have run, and every other service has exited or printed that it is ready to be
    stopped.
    """

    def unanswered() -> list[str]:
        logs = _logs(engine)
        codes = engine.codes()
        return [
            name
            for name, commands in questions.items()
            if not re.search(r"(?m)^=== end$" if commands else r"(?m)^ready$", logs.get(name, ""))
            and name not in codes
            and name != SERVER
        ]

    if missing := remaining(unanswered, TIMEOUT_S):
        raise TimeoutError(f"not answered: {', '.join(missing)}")


def _split(log: str) -> Iterator[str]:
    """Yield each command's output followed by its exit code, with the values that differ between runs replaced."""
    head, *answers = re.split(r"(?m)^=== (?:question|end)\n", log)
    hostname, _, address = head.removeprefix("=== ").strip().partition(" ")
    host_patterns = ((re.escape(hostname or "-"), "HOSTNAME"), (re.escape(address or "-"), "ADDRESS"))
    for answer in answers[:-1]:
        yield normalize(answer, (*host_patterns, *_VOLATILE_PATTERNS))


class Docker:
    """A Docker engine behind a socket, driven by `docker-compose` and `podman`."""

    def __init__(self, environment: Mapping[str, str], podman: list[str]) -> None:
        self._podman = podman
        self._stopped = threading.Event()
        self._environment = {**os.environ, **environment}
        self._compose = ["docker-compose"]
        self._not_started: dict[str, int] = {}

    def up(self, file: Path) -> None:
        self._compose += ["--file", f"{file}"]
        self._run_compose("create")
        services = list(yaml.safe_load(file.read_text())["services"])
        checked = [name for name in services if "check" in name]
        threading.Thread(target=self._check_health, args=(checked,), daemon=True).start()
        with ThreadPoolExecutor(4) as pool:  # separately, so that one failure does not block the rest
            list(pool.map(self._start, services))

    def _start(self, service: str) -> None:
        started = subprocess.run(
            [*self._compose, "start", service], env=self._environment, check=False, capture_output=True, text=True
        )
        if started.returncode:  # use the exit code of `docker run`
            self._not_started[service] = 127 if re.search("not found|no such file", started.stderr) else 126

    def logs(self) -> Mapping[str, str]:
        lines = self._run_compose("logs", "--no-color").splitlines()
        texts: dict[str, str] = {}
        for line in lines:
            name, _, text = line.partition(" | ")
            name = name.strip().removesuffix("-1")
            texts[name] = f"{texts.get(name, '')}{text}\n"
        return texts

    def _check_health(self, services: list[str]) -> None:
        """Run the health checks, which Podman leaves to systemd to schedule.

        Podman refuses the command for a container that has no check or has not started.
        """
        while not self._stopped.wait(1.0):
            for name in services:
                command = [*self._podman, "healthcheck", "run", f"{FILE['name']}-{name}-1"]
                subprocess.run(command, env=self._environment, check=False, capture_output=True)

    def codes(self) -> Mapping[str, int]:
        containers = map(json.loads, self._run_compose("ps", "--all", "--format", "json").splitlines())
        ended = {
            container["Service"]: container["ExitCode"] for container in containers if container["State"] == "exited"
        }
        return {**ended, **self._not_started}

    def stop(self) -> None:
        self._stopped.set()
        self._run_compose("stop")

    def _run_compose(self, *words: str) -> str:
        return subprocess.run(
            [*self._compose, *words], env=self._environment, check=True, capture_output=True, text=True
        ).stdout


def main() -> None:
    """Start a real engine, record its results as the reference, and shut it down. Also record Compose's results."""
    directory = Path(tempfile.mkdtemp(prefix="fofoca-docker.", dir="/tmp"))  # Podman rejects long paths
    top = directory / "engine"
    try:
        record_compose_reference(directory / "files")
        up = subprocess.run([HERE / "podman.sh", "up", top], check=True, stdout=subprocess.PIPE, text=True)
        name, _, value = up.stdout.strip().partition("=")
        podman = ["podman", "--root", f"{top}/root", "--runroot", f"{top}/run"]
        for _, archive in archives(directory):
            subprocess.run([*podman, "load", "--quiet", "--input", archive], check=True, stdout=subprocess.DEVNULL)
        version = subprocess.check_output(["podman", "--version"], text=True).strip()
        write_reference(
            ANSWERS,
            version,
            run_cases(Docker({name: value, "CONTAINERS_CONF": f"{top}/containers.conf"}, podman), directory / "asked"),
        )
    finally:
        subprocess.run([HERE / "podman.sh", "down", top], check=False)
        shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    sys.exit(main())

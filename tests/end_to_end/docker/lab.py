"""An engine that runs the Docker conformance cases on a lab."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from fofoca.transport.agents import AgentAddress, Agents
from fofoca_cli.lab.state import Lab
from node.base.errors import ApiProblem
from tests.end_to_end.command_line import CommandLine, eventually
from tests.end_to_end.docker.images import archives


class LabEngine:
    """Deploys services with the command line, and reads their many logs directly from an agent."""

    def __init__(self, fofoca: CommandLine, lab: Lab) -> None:
        self._fofoca = fofoca
        self._agents = Agents([AgentAddress("n1", socket_path=lab.nodes[0].api_socket)], lab.token)
        self._jobs: dict[str, int] = {}

    def import_images(self, directory: Path) -> None:
        for name, archive in archives(directory):
            self._fofoca.ok("image", "import", name, archive)
            archive.unlink()

    def up(self, file: Path) -> None:
        self._fofoca.ok("service", "deploy", "--file", file, "--detach")

    def logs(self) -> Mapping[str, str]:
        jobs = sorted(self._agents.get("/v1/jobs").json(), key=lambda job: float(job["submitted_unix_s"]))
        self._jobs = {str(job["name"]).removeprefix("asked-"): job["id"] for job in jobs}
        return {name: self._log(job) for name, job in self._jobs.items()}

    def _log(self, job: int) -> str:
        with suppress(ApiProblem):  # the job has not started
            return self._agents.get(f"/v1/jobs/{job}/logs", attempt="1", alone=1).body.decode()
        return ""

    def codes(self) -> Mapping[str, int]:
        """Return the exit codes of the first attempts, because a lab restarts services that fail."""
        return {name: code for name, job in self._jobs.items() if (code := self._code(job)) is not None}

    def _code(self, job: int) -> int | None:
        (task,) = self._agents.get(f"/v1/jobs/{job}").json()["tasks"]
        result = next(iter(task["previous"]), task)["result"] or {}
        return 128 + result["signal"] if result.get("signal") else result.get("exit_code")

    def stop(self) -> None:
        """Remove all services, and wait for the exit codes of those that were running."""
        running = {name for name, job in self._jobs.items() if self._state(job) == "running"}
        self._fofoca.ok("service", "rm", *self._jobs)
        eventually("all have ended", lambda: running <= self.codes().keys())

    def _state(self, job: int) -> str:
        return str(self._agents.get(f"/v1/jobs/{job}").json()["state"])

"""Fetch the steps of jobs for Slurm's commands, and warn about every job whose steps are incomplete."""

from collections.abc import Sequence

from fofoca.documents import TaskStepsDocument
from fofoca.routes import API
from fofoca.warning_kinds import as_advice, as_delay
from fofoca_cli.slurm.agent_client import HOME_UNREACHABLE, AgentClient, warn
from fofoca_cli.slurm.jobs import ListedJob
from node.base.errors import ApiProblem


class StepFetcher:
    """Returns the steps of a job. It sends one request for each job that was listed without them."""

    def __init__(self, agent: AgentClient) -> None:
        self._agent = agent
        self._job_id = 0
        self._reports: Sequence[TaskStepsDocument] = ()
        self._unresponsive: set[str] = set()
        """The nodes that did not respond. Each further request to one would cost a timeout."""

    def __call__(self, job: ListedJob) -> Sequence[TaskStepsDocument]:
        if not job["asked"].get("directory") or not job.get("started_unix_s"):
            return ()
        if job["id"] != self._job_id:
            self._job_id = job["id"]
            self._reports = job["steps"] if "steps" in job else self._fetch(job)
            if any(map(_lacks_steps, self._reports)):
                warn(
                    as_advice(
                        f"job {job['id']} had more steps than are stored: its steps and "
                        "DerivedExitCode omit the earliest"
                    )
                )
        return self._reports

    def _fetch(self, job: ListedJob) -> Sequence[TaskStepsDocument]:
        nodes = {task["node"] for task in job["listed"] if task["node"]}
        if job["home"] in self._unresponsive:
            nodes = {job["home"]}
        if nodes and nodes <= self._unresponsive:
            _warn_missing(",".join(sorted(nodes)), job)
            return ()
        try:
            reports = self._agent.get_once(API.list_job_steps(job["id"]))
        except ApiProblem as problem:
            if problem.type == HOME_UNREACHABLE:
                self._unresponsive.add(job["home"])
            if problem.status != 404:
                warn(as_advice(f"cannot fetch the steps of job {job['id']}: {problem}"))
            return ()
        if missing := self._agent.missing:
            self._unresponsive.update(missing.split(","))
            _warn_missing(missing, job)
        return reports


def _lacks_steps(report: TaskStepsDocument) -> bool:
    """Return whether the node has overwritten a task's earliest steps. Steps are numbered from 0."""
    steps = report["steps"]
    return bool(steps) and steps[-1]["id"] >= len(steps)


def _warn_missing(nodes: str, job: ListedJob) -> None:
    warn(as_delay(f"no response from {nodes}: some steps of job {job['id']} may be missing"))

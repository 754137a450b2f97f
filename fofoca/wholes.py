"""Read the documents of a whole, which is a job with its reruns, or a workflow. The home node combines the runs."""

from collections.abc import Mapping
from typing import Any

from fofoca.api import QueryValue
from fofoca.documents import EventDocument, JobDocument, NamedJobsDocument, TaskDocument
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import WarningText, as_advice

CLOCK_SKEW_MAX_S = 60.0
OLD_NODE = as_advice("a node runs release 0.10, so reruns were not included. Repeat this with the ID of each rerun")


def run_of(job: JobDocument, task: TaskDocument) -> int:
    """Return the ID of the job that has a task's newest run."""
    return task.get("run", job["id"])


def get_whole(agents: Agents, job_id: int) -> JobDocument:
    """Return all that a rerun covers: a job with its runs, or the workflow that it belongs to. This call blocks."""
    job = agents.get_job(job_id, count=1, reruns=1).json()
    workflow = job["asked"].get("workflow", "")
    has_id = workflow.isdecimal() and int(workflow) < job_id
    return agents.get_job(int(workflow), count=1, reruns=1).json() if has_id else job


def ids_of(accepted: NamedJobsDocument) -> list[int]:
    """Return the IDs that select the wholes of accepted jobs."""
    whole = accepted.get("workflow") or accepted.get("id")
    return [whole] if whole else list(accepted["jobs"].values())


def missing_runs(job: JobDocument) -> list[WarningText]:
    """Return a warning if a response to `reruns=1` has only one run, although another could change the result."""
    if "runs" in job or (job["state"] in ("pending", "running", "succeeded") and not job["asked"].get("array")):
        return []
    text = f"reruns of job {job['id']} are not included, because its home node is unreachable or runs release 0.10"
    return [as_advice(text)]


def refuses_whole(problem: Mapping[str, Any]) -> bool:
    """Return whether a problem document is the response of release 0.10 to an action on a whole."""
    return problem.get("field") in ("reruns", "whole")


class RunEvents:
    """Selects the events of a whole among those of its owner, because a request can name only one job."""

    def __init__(self, job: JobDocument) -> None:
        self.id = job["id"]
        self._owner = job["owner"]
        self._since_unix_s = min(run["submitted_unix_s"] for run in job["runs"]) - CLOCK_SKEW_MAX_S
        self._runs: set[int] = set()
        self._others: set[int] = set()
        self.update(job)

    def update(self, job: JobDocument) -> None:
        self._runs = {run["id"] for run in job.get("runs", ())} or self._runs

    def query(self, since: float | None, *, follows: bool) -> dict[str, QueryValue]:
        """Return the parameters of a request. One that `follows` the events must also cover later reruns."""
        if len(self._runs) == 1 and not follows:
            return {"job": min(self._runs), "since": since}
        return {"owner": self._owner, "since": max(since or 0.0, self._since_unix_s)}

    def may_be_rerun(self, event: EventDocument) -> bool:
        """Return whether an event is the first of a newer job. The caller must then call `update`."""
        job_id = event.get("job") or 0
        is_new = job_id > max(self._runs) and job_id not in self._others
        if is_new:
            self._others.add(job_id)
        return is_new

    def __contains__(self, event: EventDocument) -> bool:
        return event.get("job") in self._runs

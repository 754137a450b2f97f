"""scontrol top: move a pending job ahead of its owner's other pending jobs."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from node.base.notation.task_ranges import parse_job
from node.slurm.agent_client import AgentClient
from node.slurm.associations import AccountTree
from node.slurm.jobs import ListedJob, lines
from node.slurm.options.job_selection import JobSelector, ResolvedIds
from node.slurm.options.option_parser import OptionError
from scheduler.model.ranges import subtract_ranges


def top(words: Sequence[str]) -> int:
    """Put the listed jobs first, in the given order, among the jobs with the same owner, account, partition and QOS.

    As in Slurm, the other jobs get a higher nice value, so no job overtakes those of other users.
    """
    named = [parse_job(word) for word in ",".join(words).split(",") if word]
    if not named:
        raise OptionError("error: too few arguments for keyword:top")
    agent = AgentClient()
    wanted = [_whole_job(agent, selector) for selector in named]
    point_s = AccountTree(agent.list_settings()).fields("ranking", "default").get("priority_s", 3600.0)
    if not point_s:
        raise OptionError("error: Cannot reorder jobs: the cluster's ranking ignores priorities.")
    queue = agent.queued_jobs()
    jobs = {job["id"]: job for job in agent.jobs(state="pending,running", tasks="live") if job["id"] in queue}
    if missing := [job for job in wanted if job not in jobs]:
        print(f"Job is no longer pending execution, or is not eligible yet, for job {missing[0]}", file=sys.stderr)
        return 1
    scores = {job: queue[job]["waiting_s"] + queue[job]["priority_s"] for job in jobs}
    priorities = {job: listed["asked"].get("priority", 0) for job, listed in jobs.items()}
    lowered: dict[int, int] = {}
    for position, first in enumerate(wanted):
        others = [job for job in jobs if job not in wanted[: position + 1] and _group(jobs[job]) == _group(jobs[first])]
        # The same change for all of them preserves their order.
        if others and (lead_s := max(scores[job] for job in others) - scores[first]) >= 0:
            points = int(lead_s // point_s) + 1
            for job in others:
                scores[job] -= points * point_s
                lowered[job] = lowered.get(job, priorities[job]) - points
    for job, priority in lowered.items():
        agent.update_job(job, {"priority": priority})
    return 0


def _whole_job(agent: AgentClient, named: JobSelector) -> int:
    """Return the ID of a job's current run. Raises OptionError if only some of its pending elements are named."""
    jobs = agent.jobs(ids=named[0], reruns=1, state="pending,running", tasks="live")
    job_id, elements = ResolvedIds(jobs).current_runs(named)[0]
    pending = (line for job in jobs if job["id"] == job_id for line in lines(job) if line.state == "PENDING")
    if elements and any(subtract_ranges(line.elements, elements) for line in pending):
        raise OptionError(
            f"error: Cannot move single elements of array {job_id}, because they share one priority. "
            f"Run `scontrol top {job_id}` to move all of them."
        )
    return job_id


def _group(job: ListedJob) -> tuple[object, ...]:
    spec = job["asked"]
    return job["owner"], spec.get("account"), spec.get("partition"), spec.get("qos")

"""scontrol top: move a pending job ahead of its owner's other pending jobs."""

import sys
from collections.abc import Sequence

from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.associations import AccountTree
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import ListedJob
from fofoca_cli.slurm.options.job_selection import JobSelector, ResolvedIds
from fofoca_cli.slurm.options.option_parser import OptionError
from node.base.notation.task_ranges import parse_job
from scheduler.model.ranges import subtract_ranges


def top(words: Sequence[str]) -> int:
    """Put the listed jobs first, in the given order, among the jobs with the same owner, account, partition and QOS.

    As in Slurm, the other jobs get a higher nice value, so no job overtakes those of other users.
    """
    selectors = [parse_job(word) for word in ",".join(words).split(",") if word]
    if not selectors:
        raise OptionError("error: too few arguments for keyword:top")
    agent = AgentClient()
    top_jobs = [_whole_job(agent, selector) for selector in selectors]
    point_s = AccountTree(agent.list_settings()).fields("ranking", "default").get("priority_s", 3600.0)
    if not point_s:
        raise OptionError("error: Cannot reorder jobs: the cluster's ranking ignores priorities.")
    queue = agent.queued_jobs()
    jobs = {job["id"]: job for job in agent.jobs(state="pending,running", tasks="live") if job["id"] in queue}
    if missing := [job for job in top_jobs if job not in jobs]:
        print(f"Job is no longer pending execution, or is not eligible yet, for job {missing[0]}", file=sys.stderr)
        return 1
    scores = {job: queue[job]["waiting_s"] + queue[job]["priority_s"] for job in jobs}
    priorities = {job: listed["asked"].get("priority", 0) for job, listed in jobs.items()}
    new_priorities: dict[int, int] = {}
    for position, top_job in enumerate(top_jobs):
        competitors = [
            job for job in jobs if job not in top_jobs[: position + 1] and _group(jobs[job]) == _group(jobs[top_job])
        ]
        if not competitors:
            continue
        lead_s = max(scores[job] for job in competitors) - scores[top_job]
        if lead_s >= 0:
            # The same change for all of them preserves their order.
            points = int(lead_s // point_s) + 1
            for job in competitors:
                scores[job] -= points * point_s
                new_priorities[job] = new_priorities.get(job, priorities[job]) - points
    for job, priority in new_priorities.items():
        agent.update_job(job, {"priority": priority})
    return 0


def _whole_job(agent: AgentClient, selector: JobSelector) -> int:
    """Return the ID of a job's current run. Raises OptionError if only some of its pending elements are named."""
    requested_id, _ = selector
    jobs = agent.jobs(ids=requested_id, reruns=1, state="pending,running", tasks="live")
    job_id, elements = ResolvedIds(jobs).current_runs(selector)[0]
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

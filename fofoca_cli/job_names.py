"""Resolve a job's name, or `last`, to its ID."""

import sys
import time
from typing import Any

from fofoca.documents import JobSummaryDocument
from fofoca.transport.agents import Agents, ApiResponse
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE, CommandError
from scheduler.model.formatting import abbreviate_list
from scheduler.model.workflow_id import workflow_id

LAST = "last"
JOBS_PER_PAGE = 200
LISTED_MAX = 5
FAILOVER_S_MAX = 60.0
RETRY_S = 1.0
UNFINISHED = "pending,running"


class NoSuchJob(CommandError):
    """The caller has no job of a name."""


def resolve(agents: Agents, name: str, *, only_reads: bool, whole: bool = False) -> int:
    """Return the ID of the caller's job. Raises NoSuchJob, or CommandError if the name is ambiguous.

    A command that changes a job never guesses. One that only reads gets the newest job of that name. For a command
    that acts on a `whole`, the runs of a job count as one, and `last` selects the workflow of the newest job.
    """
    owner = agents.get_identity().json()["user"]
    missing = set[str]()
    workflows = dict[int, int]()
    seen = dict[int, int]()
    deadline = time.monotonic() + FAILOVER_S_MAX

    def newest(**filters: Any) -> list[int]:
        matches: list[int] = []
        while True:
            response = _list_jobs(agents, deadline, owner=owner, **filters)
            missing.update(filter(None, response.missing.split(",")))
            for job in response.json():
                identity = job.get("rerun_of", job["id"]) if whole else job["id"]
                # The instances of a service have its name, and nobody submitted them.
                if job["asked"].get("kind") != "service" and seen.setdefault(identity, job["id"]) not in matches:
                    matches.append(seen[identity])
                    workflows[job["id"]] = workflow_id(job["asked"].get("workflow", ""), job["id"])
            filters["after"] = response.headers.get("x-next-after")
            if len(matches) > 1 or not filters["after"]:  # Two jobs prove that a name is ambiguous.
                return matches

    ids = [] if only_reads else newest(name=name, state=UNFINISHED)
    if not ids:
        ids = newest(name=name)
    if name == LAST:
        ids = list(dict.fromkeys(newest()[:1] + ids))
    if missing and not (only_reads and ids):
        nodes = abbreviate_list(sorted(missing), LISTED_MAX)
        raise CommandError(
            f"Cannot tell which job {name!r} is: {nodes} did not respond. Use its ID.", TEMPORARY_FAILURE
        )
    if not ids:
        subject = "no job" if name == LAST else f"no job named {name!r}"
        raise NoSuchJob(f"You have {subject}. Run `fofoca job ls`, or `fofoca service ls` for services.")
    if len(ids) > 1:
        listed = abbreviate_list(list(map(str, ids)), LISTED_MAX)
        if not only_reads:
            raise CommandError(f"{name!r} could mean several jobs: {listed}. Use an ID.")
        print(f"fofoca: {name!r} could mean the jobs {listed}. Using {ids[0]}.", file=sys.stderr)
    is_last_workflow = whole and name == LAST and workflows[ids[0]]
    return workflows[ids[0]] if is_last_workflow else ids[0]


def _list_jobs(agents: Agents, deadline: float, **filters: Any) -> ApiResponse[list[JobSummaryDocument]]:
    """Return a page of the newest jobs. With high availability, wait for those of a home node that has just failed."""
    while True:
        response = agents.list_jobs(order="newest", limit=JOBS_PER_PAGE, **filters)
        if not response.missing or time.monotonic() >= deadline:
            return response
        cluster = agents.get_cluster().json()
        if not cluster["protected"] or set(response.missing.split(",")) <= set(cluster["unprotected"]):
            return response
        time.sleep(RETRY_S)

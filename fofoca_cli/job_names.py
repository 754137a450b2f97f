"""Resolve a job's name, or `last`, to its ID."""

import sys
from typing import Any

from fofoca.transport.agents import Agents
from fofoca_cli.support.exit_codes import TEMPORARY_FAILURE, CommandError
from scheduler.model.formatting import abbreviate_list

LAST = "last"
JOBS_PER_PAGE = 200
LISTED_MAX = 5
UNFINISHED = "pending,running"


class NoSuchJob(CommandError):
    """The caller has no job of a name."""


def resolve(agents: Agents, name: str, *, only_reads: bool) -> int:
    """Return the ID of the caller's job. Raises NoSuchJob, or CommandError if the name is ambiguous.

    A command that changes a job never guesses. One that only reads gets the newest job of that name.
    """
    owner = agents.get_identity().json()["user"]
    missing = set[str]()

    def newest(**filters: Any) -> list[int]:
        matches: list[int] = []
        while True:
            response = agents.list_jobs(owner=owner, order="newest", limit=JOBS_PER_PAGE, **filters)
            missing.update(filter(None, response.missing.split(",")))
            # The instances of a service have its name, and nobody submitted them.
            matches += [job["id"] for job in response.json() if job["asked"].get("kind") != "service"]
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
    return ids[0]

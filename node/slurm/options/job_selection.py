"""Select jobs by the filters of squeue, sacct and scancel, and by the IDs of jobs and array elements."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import TypeVar

from node.base.notation.host_lists import expand_hosts
from node.base.notation.task_ranges import format_ranges
from node.slurm.agent_client import AgentClient
from node.slurm.jobs import UNFINISHED, JobRow, ListedJob, lines
from node.slurm.options.option_parser import ParsedOptions
from scheduler.model.ranges import Ranges, intersect_ranges, union_ranges

JobSelector = tuple[int, Ranges]
"""A job ID and the selected array elements, or () for all elements."""
Selector = TypeVar("Selector", JobSelector, tuple[int, Ranges, str])
_USER_NAME = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,31}")

FILTERS: Mapping[str, Callable[[JobRow, Collection[str]], bool]] = {
    "user uid": lambda line, users: line.job["owner"] in users or str(line.asked.get("uid")) in users,
    "name jobname": lambda line, names: line.name in names,
    "partition": lambda line, names: any(name in names for name in line.partition.split(",")),
    "account accounts": lambda line, names: (line.asked.get("account") or "root") in names,
    "reservation": lambda line, names: line.asked.get("reservation", "") in names,
    "qos": lambda line, names: line.qos in names,
    "wckey wckeys": lambda _line, _names: False,  # jobs never have a wckey
    "licenses": lambda line, names: any(each.partition(":")[0] in line.asked.get("licences", {}) for each in names),
    "nodelist": lambda line, names: not {*expand_hosts(",".join(names))}.isdisjoint(line.nodes),
}
"""The filters, keyed by the names of their options."""


def filters(parsed: ParsedOptions, *, empty_counts: bool = False) -> dict[str, list[str]]:
    """Return the filters that were given, each with its values.

    As in Slurm, a filter without values selects all jobs. With `empty_counts` it selects none, so that an empty
    variable in a script cannot cancel every job.
    """
    given = {names: [name for name in names.split() if name in parsed] for names in FILTERS}
    words = {
        names: [word for name in option_names for word in parsed.each(name)]
        for names, option_names in given.items()
        if option_names
    }
    return {names: each for names, each in words.items() if each or empty_counts}


def by_job(named: Iterable[Selector]) -> dict[int, list[Selector]]:
    """Group selectors by their job ID, so that the cost of matching a row does not grow with their number."""
    groups: dict[int, list[Selector]] = {}
    for each in named:
        groups.setdefault(each[0], []).append(each)
    return groups


def is_selected(line: JobRow, wanted: Mapping[str, Collection[str]], named: Mapping[int, list[JobSelector]]) -> bool:
    """Return whether a row passes all filters and, if any jobs were named, belongs to one of them."""
    if not wanted and not named:
        return True
    return all(FILTERS[names](line, words) for names, words in wanted.items()) and (
        not named or any(matches_selector(line, *each) for each in named.get(line.job["id"], ()))
    )


def narrowed(line: JobRow, named: Mapping[int, list[JobSelector]]) -> JobRow:
    """Return a row of elements that have never run with only those that were named."""
    if not line.waiting:
        return line
    selections = [elements for _, elements in named.get(line.job["id"], ())]
    if not (selections and all(selections)):
        return line
    chosen = intersect_ranges(line.elements, union_ranges(each for elements in selections for each in elements))
    if len(chosen) == 1 and chosen[0][0] == chosen[0][1]:
        return line.replace(waiting="", index=chosen[0][0])
    return line.replace(waiting=format_ranges(chosen)) if chosen else line


def matches_selector(line: JobRow, job: int, elements: Ranges) -> bool:
    """Return whether a row belongs to `job` and, if `elements` is not empty, includes one of them."""
    return line.job["id"] == job and (not elements or bool(intersect_ranges(line.elements, elements)))


def resolve_element_ids(jobs: Iterable[ListedJob], named: Sequence[JobSelector]) -> list[JobSelector]:
    """Replace each array element's own job ID in `named` with the array's ID and the element's index."""
    unresolved = {job for job, _ in named} - {job["id"] for job in jobs}
    listed = ((job["id"], task) for job in jobs for task in job["listed"]) if unresolved else ()
    elements = {
        task["job_id"]: (job, ((task["index"],) * 2,)) for job, task in listed if task.get("job_id") in unresolved
    }
    return [elements.get(job, (job, ranges)) for job, ranges in named]


def unfinished_reruns(jobs: Iterable[ListedJob], named: Sequence[JobSelector]) -> list[JobSelector]:
    """Return the unfinished parts of reruns that continue the named jobs or elements."""
    selectors = by_job(named)
    reruns: list[JobSelector] = []
    for job in jobs:
        for _, wanted in selectors.get(job["asked"].get("original_job", 0), ()):
            rows = [line for line in lines(job) if line.state in UNFINISHED]
            elements = union_ranges(*(line.elements for line in rows))
            if wanted:
                elements = intersect_ranges(elements, wanted)
            if rows and (elements or not wanted):
                reruns.append((job["id"], elements))
    return reruns


def with_reruns(agent: AgentClient, jobs: Sequence[ListedJob], named: Sequence[JobSelector]) -> list[JobSelector]:
    """Return the named jobs and elements, followed by the unfinished parts of their reruns.

    `jobs` is a list that was requested with their IDs and `reruns`.
    """
    named = resolve_element_ids(jobs, named)
    originals = {job["asked"].get("original_job", 0) for job in jobs} - {0}
    known = originals | {job["id"] for job in jobs}
    if originals and any(job not in known for job, _ in named):
        # A finished element's own ID is only in the complete list of its first run.
        named = resolve_element_ids(agent.jobs(ids=",".join(map(str, sorted(originals))), tasks="all"), named)
    return [*named, *unfinished_reruns(jobs, named)]


def api_selector(job: int, elements: Ranges) -> str:
    """Return a job or array elements in the API's notation."""
    return f"{job}.{format_ranges(elements)}" if elements else str(job)


def only_owner(users: Sequence[str]) -> dict[str, str]:
    """Return the query with which the server applies a filter by users. It accepts one name, and no numeric ID."""
    return {"owner": users[0]} if len(users) == 1 and _USER_NAME.fullmatch(users[0]) else {}


def one_row_per_element(line: JobRow) -> Iterable[JobRow]:
    """Expand a row of pending array elements, for `--array`."""
    if not line.waiting:
        return (line,)
    return (line.replace(waiting="", index=index) for first, last in line.elements for index in range(first, last + 1))

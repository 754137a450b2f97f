"""Select jobs by the filters of squeue, sacct and scancel, and by the IDs of jobs and array elements."""

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from fofoca.documents import JobAliasDocument
from fofoca_cli.slurm.agent_client import AgentClient
from fofoca_cli.slurm.job_listing import lines
from fofoca_cli.slurm.jobs import UNFINISHED, JobRow, ListedJob
from fofoca_cli.slurm.options.option_parser import ParsedOptions
from node.base.notation.host_lists import expand_hosts
from node.base.notation.task_ranges import format_ranges
from scheduler.model.ranges import Ranges, intersect_ranges, union_ranges

JobSelector = tuple[int, Ranges]
"""A job ID and the selected array elements, or () for all elements."""
_USER_NAME = re.compile(r"[A-Za-z][A-Za-z0-9._-]{0,31}")

FILTERS: Mapping[str, Callable[[JobRow, Collection[str]], bool]] = {
    "user uid": lambda line, users: line.job["owner"] in users or str(line.asked.get("uid")) in users,
    "name jobname": lambda line, names: line.name in names,
    "partition": lambda line, names: any(name in names for name in line.partition.split(",")),
    "account accounts": lambda line, names: (line.asked.get("account") or "root") in names,
    "reservation": lambda line, names: line.asked.get("reservation", "") in names,
    "qos": lambda line, names: line.qos in names,
    "licenses": lambda line, names: any(
        licence.partition(":")[0] in line.asked.get("licences", {}) for licence in names
    ),
    "nodelist": lambda line, names: not {*expand_hosts(",".join(names))}.isdisjoint(line.nodes),
}
"""The filters, keyed by the names of their options."""


def filters(parsed: ParsedOptions, *, empty_counts: bool = False) -> dict[str, list[str]]:
    """Return the filters that were given, each with its values.

    As in Slurm, a filter without values selects all jobs. With `empty_counts` it selects none, so that an empty
    variable in a script cannot cancel every job.
    """
    active_filters = {}
    for names in FILTERS:
        option_names = [name for name in names.split() if name in parsed]
        values = [word for name in option_names for word in parsed.each(name)]
        if option_names and (values or empty_counts):
            active_filters[names] = values
    return active_filters


def split_job_list(words: Iterable[str]) -> list[str]:
    """Split job lists such as `1001,2001_[1,3]` into individual IDs."""
    return re.findall(r"(?:[^,\s\[]|\[[^\]]*\]?)+", " ".join(words))


def named_jobs(parsed: ParsedOptions) -> list[str]:
    """Return the IDs in all `--jobs` options."""
    return split_job_list(parsed.lists.get("jobs", ()))


def by_job[Selector: (JobSelector, tuple[int, Ranges, str])](
    selectors: Iterable[Selector],
) -> dict[int, list[Selector]]:
    """Group selectors by their job ID, so that the cost of matching a row does not grow with their number."""
    groups: dict[int, list[Selector]] = {}
    for selector in selectors:
        groups.setdefault(selector[0], []).append(selector)
    return groups


def is_selected(
    line: JobRow, wanted: Mapping[str, Collection[str]], selectors: Mapping[int, list[JobSelector]]
) -> bool:
    """Return whether a row passes all filters and, if any jobs were named, belongs to one of them."""
    if not wanted and not selectors:
        return True
    if not all(FILTERS[names](line, words) for names, words in wanted.items()):
        return False
    return not selectors or any(matches_selector(line, *selector) for selector in selectors.get(line.job["id"], ()))


def narrowed(line: JobRow, selectors: Mapping[int, list[JobSelector]]) -> JobRow:
    """Return a row of elements that have never run with only those that were named."""
    if not selectors or not line.waiting:
        return line
    selections = [elements for _, elements in selectors.get(line.job["id"], ())]
    if not (selections and all(selections)):
        return line
    chosen = intersect_ranges(
        line.elements, union_ranges(index_range for elements in selections for index_range in elements)
    )
    if len(chosen) == 1:
        first, last = chosen[0]
        if first == last:
            return line.only_element(first)
    return line.replace(waiting=format_ranges(chosen)) if chosen else line


def matches_selector(line: JobRow, job: int, elements: Ranges) -> bool:
    """Return whether a row belongs to `job` and, if `elements` is not empty, includes one of them."""
    return line.job["id"] == job and (not elements or bool(intersect_ranges(line.elements, elements)))


class ResolvedIds:
    """The jobs and elements that IDs select, as their home nodes reported in a list that was requested with `ids`."""

    def __init__(self, jobs: Iterable[ListedJob]) -> None:
        self._elements: dict[int, JobSelector] = {}
        self._reruns: dict[int, list[tuple[ListedJob, Ranges]]] = {}
        for job in jobs:
            for alias in job.get("aliases") or _listed_aliases(job):
                index = alias["task"]
                elements: Ranges = () if index is None else ((index, index),)
                if alias["is_inherited"]:
                    self._reruns.setdefault(alias["id"], []).append((job, elements))
                else:
                    self._elements[alias["id"]] = (job["id"], elements)

    def own_run(self, selector: JobSelector) -> JobSelector:
        """Return the array and the index for an element's ID. Any other selector is returned unchanged."""
        job, elements = selector
        return selector if elements else self._elements.get(job, selector)

    def unfinished_reruns(self, selector: JobSelector) -> list[JobSelector]:
        """Return the unfinished parts of the reruns that continue a job or its elements."""
        reruns: list[JobSelector] = []
        for job, wanted in self._reruns_of(selector):
            rows = [line for line in lines(job) if line.state in UNFINISHED]
            elements = union_ranges(*(line.elements for line in rows))
            if wanted:
                elements = intersect_ranges(elements, wanted)
            if rows and (elements or not wanted):
                reruns.append((job["id"], elements))
        return reruns

    def current_runs(self, *selectors: JobSelector) -> list[JobSelector]:
        """Return the unfinished reruns of each selector, followed by its own run. In Slurm, they are the same job."""
        return [run for selector in selectors for run in (*self.unfinished_reruns(selector), self.own_run(selector))]

    def all_runs(self, selector: JobSelector) -> list[JobSelector]:
        """Return a selector's own run, followed by all its reruns."""
        return [self.own_run(selector), *((job["id"], elements) for job, elements in self._reruns_of(selector))]

    def _reruns_of(self, selector: JobSelector) -> Iterator[tuple[ListedJob, Ranges]]:
        job_id, wanted = selector
        for job, elements in self._reruns.get(job_id, ()):
            if not (elements and wanted):  # An element's ID takes no index.
                yield job, elements or wanted


def _listed_aliases(job: ListedJob) -> Iterator[JobAliasDocument]:
    """Yield the IDs that a row itself contains, for a home node that is unreachable."""
    original = job["asked"].get("original_job")
    if original:
        yield {"id": original, "task": None, "is_inherited": True}
    for task in job.get("listed", ()):
        if task.get("job_id", job["id"]) != job["id"]:
            yield {"id": task["job_id"], "task": task["index"], "is_inherited": False}
        if task.get("original_job_id", original) != original:
            yield {"id": task["original_job_id"], "task": task["index"], "is_inherited": True}


def current_runs(agent: AgentClient, *selectors: JobSelector) -> list[JobSelector]:
    """Request the `ResolvedIds.current_runs` of jobs from their home nodes."""
    ids = ",".join(str(job) for job, _ in selectors)
    return ResolvedIds(agent.jobs(ids=ids, reruns=1, state="pending,running", tasks="live")).current_runs(*selectors)


def current_task(agent: AgentClient, selector: JobSelector) -> tuple[int, int]:
    """Return the job ID and the index of the task that has the steps of a job or an element."""
    wanted_id, wanted_elements = selector
    jobs = agent.jobs(ids=wanted_id, reruns=1, state="pending,running", tasks="live")
    if not wanted_elements:  # Steps belong to one element, so an array's ID stands for the element that has this ID.
        for line in (line for job in jobs for line in lines(job)):
            if line.index is not None and line.nodes and wanted_id in (line.number, line.slurm_job_id):
                return line.job["id"], line.index
    job, elements = ResolvedIds(jobs).current_runs(selector)[0]
    has_components = any("script_components" in listed["asked"] for listed in jobs)
    return job, elements[0][0] if elements and not has_components else 0


def api_selector(job: int, elements: Ranges) -> str:
    """Return a job or array elements in the API's notation."""
    return f"{job}.{format_ranges(elements)}" if elements else str(job)


def only_owner(users: Sequence[str]) -> dict[str, str]:
    """Return the query with which the server applies a filter by users. It accepts one name, and no numeric ID."""
    if len(users) == 1 and _USER_NAME.fullmatch(users[0]):
        return {"owner": users[0]}
    return {}


def one_row_per_element(line: JobRow) -> Iterable[JobRow]:
    """Expand a row of pending array elements, for `--array`."""
    if not line.waiting:
        return (line,)
    indices = (index for first, last in line.elements for index in range(first, last + 1))
    if line.held:  # As in Slurm, an element that was held individually has its own ID.
        return map(line.only_element, indices)
    return (line.replace(waiting="", index=index) for index in indices)

"""Fetch all tasks of a job page by page. A node returns at most 10,000 tasks per request."""

from collections.abc import Callable, Iterator

from fofoca.documents import JobDocument, TaskDocument
from fofoca.ranks import is_gang_array
lazy from fofoca.transport.agents import Agents

TASKS_PER_PAGE = 10_000


def fetch_full_job(agents: Agents, selector: int | str, reruns: int | None = None) -> JobDocument:
    """Return a job with all of its selected tasks."""
    job = agents.get_job(selector, reruns=reruns).json()
    return with_all_tasks(job, lambda first: agents.get_job(selector, first=first, reruns=reruns).json())


def fetch_all_ranks(agents: Agents, selector: int | str, reruns: int | None = None) -> JobDocument:
    """Return a job with all of its selected tasks, including every member in an array of gangs."""
    job = fetch_full_job(agents, selector, reruns)
    if is_gang_array(job):
        pages = tasks_from(0, lambda first: agents.get_job(selector, first=first, ranks=1, reruns=reruns).json())
        job["tasks"] = list(pages)
    return job


def is_open_ended(job: JobDocument) -> bool:
    """Return whether a job can gain tasks with each start, as a range of nodes or an array of gangs does."""
    flexible = job.get("asked", {}).get("flexible") or {}
    return is_gang_array(job) or "nodes_max" in flexible


def with_all_tasks(job: JobDocument, fetch_page: Callable[[int], JobDocument]) -> JobDocument:
    """Return `job` with its remaining tasks added. `fetch_page(n)` returns the job with its tasks from position `n`."""
    tasks = list(job["tasks"])
    if len(tasks) >= TASKS_PER_PAGE:
        tasks += tasks_from(len(tasks), fetch_page)
    return {**job, "tasks": tasks}


def tasks_from(first: int, fetch_page: Callable[[int], JobDocument]) -> Iterator[TaskDocument]:
    """Yield a job's tasks, starting at position `first`."""
    while page := fetch_page(first)["tasks"]:
        yield from page
        first += len(page)
        if len(page) < TASKS_PER_PAGE:
            return

"""Cancel, hold or release any number of jobs, with a result for each."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

from fofoca.api import Request
from fofoca.routes import API
from node.base.errors import ApiProblem

JOBS_PER_REQUEST = 1_000

Action = Literal["cancel", "hold", "release"]
Send = Callable[[Request[Any]], Any]
"""Sends a request and returns its JSON. Raises ApiProblem."""
JobResult = str | ApiProblem
"""A job's new state, or the reason why the action failed."""


def change_jobs(send: Send, action: Action, selectors: Sequence[str], *, reruns: bool = False) -> Iterator[JobResult]:
    """Yield the result for each job, in order. With `reruns`, the action also applies to a job's unfinished reruns."""
    if len(selectors) == 1 and not reruns:
        yield _change_one(send, action, selectors[0])
        return
    for first in range(0, len(selectors), JOBS_PER_REQUEST):
        jobs = list(selectors[first : first + JOBS_PER_REQUEST])
        for result in send(API.change_jobs({"action": action, "jobs": jobs, "reruns": reruns})):
            failure = result.get("problem")
            yield result["state"] if failure is None else ApiProblem(failure["status"], failure)


def _change_one(send: Send, action: Action, selector: str) -> JobResult:
    try:
        document = send(API.cancel_job(selector) if action == "cancel" else API.control_job(selector, action))
    except ApiProblem as problem:
        return problem
    return str(document.get("state", "")) if document else ""

"""Cancel, hold or release any number of jobs, with a result for each."""

from collections.abc import Callable, Iterator, Sequence
from itertools import batched, compress
from typing import Any, Literal

from fofoca.api import Request
from fofoca.documents import JobActionBody
from fofoca.routes import API
from fofoca.wholes import OLD_NODE, refuses_whole
from fofoca_cli.support.risk_prompt import print_warning
from node.base.errors import ApiProblem

JOBS_PER_REQUEST = 1_000

Action = Literal["cancel", "hold", "release"]
Send = Callable[[Request[Any]], Any]
"""Sends a request and returns its JSON. Raises ApiProblem."""
JobResult = str | ApiProblem
"""A job's new state, or the reason why the action failed."""


def change_jobs(send: Send, action: Action, selectors: Sequence[str], *, reruns: bool = False) -> Iterator[JobResult]:
    """Yield the result for each job, in order. With `reruns`, the action also applies to a job's requeues."""
    if len(selectors) == 1 and not reruns:
        yield _change_one(send, action, selectors[0])
        return
    for batch in batched(selectors, JOBS_PER_REQUEST, strict=False):
        yield from _change_many(send, {"action": action, "jobs": list(batch), "reruns": reruns})


def change_wholes(send: Send, action: Action, selectors: Sequence[str]) -> Iterator[JobResult]:
    """Like `change_jobs`, but the action applies to all runs of each job or workflow."""
    for batch in batched(selectors, JOBS_PER_REQUEST, strict=False):
        try:
            if len(batch) == 1:
                results = [_change_one(send, action, batch[0], reruns=1)]
            else:
                results = list(_change_many(send, {"action": action, "jobs": list(batch), "whole": True}))
        except ApiProblem as problem:
            if not refuses_whole(problem.document):
                raise
            results = [problem] * len(batch)
        is_refused = [isinstance(result, ApiProblem) and refuses_whole(result.document) for result in results]
        if any(is_refused):
            print_warning(OLD_NODE)
        repeated = change_jobs(send, action, list(compress(batch, is_refused)))
        yield from (next(repeated) if again else result for again, result in zip(is_refused, results, strict=True))


def _change_many(send: Send, body: JobActionBody) -> Iterator[JobResult]:
    for result in send(API.change_jobs(body)):
        failure = result.get("problem")
        yield result["state"] if failure is None else ApiProblem(failure["status"], failure)


def _change_one(send: Send, action: Action, selector: str, reruns: int | None = None) -> JobResult:
    request: Request[Any]
    if action == "cancel":
        request = API.cancel_job(selector, reruns=reruns)
    else:
        request = API.control_job(selector, action, reruns=reruns)
    try:
        document = send(request)
    except ApiProblem as problem:
        return problem
    return str(document.get("state", "")) if document else ""

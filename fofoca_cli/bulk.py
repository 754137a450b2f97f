"""Apply a command to several targets, and continue with the rest when one fails."""

import sys
from collections.abc import Callable, Iterable, Sequence
from typing import cast

import click

from fofoca.api import Request
from fofoca.transport.agents import Agents
from fofoca_cli.arguments import JobTasks
from fofoca_cli.support.exit_codes import TASK_FAILED
from fofoca_cli.support.job_actions import Action, JobResult, change_jobs, change_wholes
from node.base.errors import ApiProblem, is_outcome_unknown
from node.base.plain_text import printable

UNAUTHORIZED = 401
CONFLICT = 409


def for_each[T](targets: Iterable[T], action: Callable[[T], object]) -> None:
    """Call `action` on each target and report failures. `action` returns False if it has already reported that there
    was nothing to do.

    An authentication error aborts at once. Otherwise the exit code is that of an unknown outcome, then that of the
    first error that is not a conflict, or 1 if targets were only in the wrong state.
    """
    first_problem: ApiProblem | None = None
    failed = False
    for target in targets:
        try:
            if action(target) is False:
                failed = True
        except ApiProblem as problem:
            if problem.status == UNAUTHORIZED:
                raise
            is_wrong_state = problem.status == CONFLICT and problem.code != "limit-exceeded"
            if first_problem is not None and is_outcome_unknown(problem):
                print(f"fofoca: {printable(str(first_problem))}", file=sys.stderr)
                first_problem = None
            if first_problem is None and not is_wrong_state:
                first_problem = problem
            else:
                print(f"fofoca: {printable(str(problem))}", file=sys.stderr)
            failed = True
    if first_problem is not None:
        raise first_problem
    if failed:
        raise click.exceptions.Exit(TASK_FAILED)


def change_each(
    agents: Agents,
    action: Action,
    jobs: Sequence[JobTasks],
    on_result: Callable[[JobTasks, JobResult], object],
    reruns: int | None = None,
) -> None:
    """Cancel, hold or release jobs in bulk. `on_result` reports a failure like the action of `for_each`."""

    def send[T](request: Request[T]) -> T:
        return cast("T", agents.request(request.method, request.target, request.body).json())

    results = (change_wholes if reruns else change_jobs)(send, action, [str(job.selector) for job in jobs])
    for_each(zip(jobs, results, strict=True), lambda pair: on_result(*pair))


def raise_if_failed(_job: JobTasks, result: JobResult) -> None:
    if isinstance(result, ApiProblem):
        raise result

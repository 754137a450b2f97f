"""Apply a command to several targets, and continue with the rest when one fails."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from typing import TypeVar

import click

from node.base.errors import ApiProblem
from node.base.plain_text import printable
from node.command_support.exit_codes import TASK_FAILED

UNAUTHORIZED, CONFLICT = 401, 409
T = TypeVar("T")


def for_each(targets: Iterable[T], action: Callable[[T], object]) -> None:
    """Call `action` on each target and report failures. `action` returns False if it has already reported that there
    was nothing to do.

    An authentication error aborts at once. Otherwise the exit code is that of the first error that is not a conflict,
    or 1 if targets were only in the wrong state.
    """
    first_problem: ApiProblem | None = None
    failed = False
    for target in targets:
        try:
            failed = action(target) is False or failed
        except ApiProblem as problem:
            if problem.status == UNAUTHORIZED:
                raise
            if first_problem is None and (problem.status != CONFLICT or problem.code == "limit-exceeded"):
                first_problem = problem
            else:
                print(f"fofoca: {printable(str(problem))}", file=sys.stderr)
            failed = True
    if first_problem is not None:
        raise first_problem
    if failed:
        raise click.exceptions.Exit(TASK_FAILED)

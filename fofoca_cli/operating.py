"""Start operations and print their output."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import msgspec

from cluster.operations import CANCELLED, Line, LineKind
from fofoca.api import Request
from fofoca.documents import OperationDocument, ServiceDocument
from fofoca.routes import API
from fofoca.transport.agents import Agents
from fofoca_cli import lab_urls, output
from fofoca_cli.progress import progress_line
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INTERRUPTED, TASK_FAILED, TEMPORARY_FAILURE, CommandError
from fofoca_cli.support.risk_prompt import TERMINAL
from fofoca_cli.support.waiting import RETRY_S, is_retryable
from fofoca_cli.volume_transfer import PROGRESS_S
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.plain_text import printable
from node.operations.program import FAILED, Activity, Pause, Program, call
from node.operations.services import follow, require_deployed, summary

WAIT_S = 2


def operate(request: Request[OperationDocument]) -> None:
    """Start an operation and follow it. Raises CommandError if it fails, and ApiProblem if it is refused."""
    require_success(await_operation(evaluate(call(request))))


def await_operation(operation: OperationDocument) -> OperationDocument:
    """Follow an operation that this command started. Raises CommandError if the command cannot follow it to its end."""
    try:
        return follow_operation(operation)
    except KeyboardInterrupt:
        raise CommandError(f"Interrupted. {_how_to_return(operation)}", INTERRUPTED) from None
    except AgentUnreachable as error:
        raise CommandError(f"{error} {_how_to_return(operation)}", TEMPORARY_FAILURE) from None


def _how_to_return(operation: OperationDocument) -> str:
    return (
        f"The {operation['kind']} continues. Follow it with `fofoca operation logs -f {operation['id']}`, or stop it "
        f"with `fofoca operation cancel {operation['id']}`."
    )


def follow_operation(operation: OperationDocument) -> OperationDocument:
    """Print an operation's output until it has finished, and return it."""

    def program(latest: OperationDocument) -> Program[OperationDocument]:
        after = 0
        while True:
            for line in msgspec.convert(latest["lines"], list[Line]):
                yield line
                after = line.number
            if latest["finished_unix_s"] is not None:
                return latest
            yield Activity(latest["activity"])
            latest = yield from call(API.get_operation(latest["id"], after=after, wait_s=WAIT_S))

    return evaluate(program(operation), has_responded=True)


def require_success(operation: OperationDocument) -> None:
    error = operation["error"]
    if error is not None:
        with _failure_as_exit_code():
            raise ApiProblem.of(error["status"], error)


def wait_for_service(
    status: ServiceDocument, owner: str | None, *, detach: bool = False, as_json: bool = False
) -> None:
    """Wait until a changed service has settled, and print it. Raises CommandError unless it is healthy."""
    version = status["version"]
    if not detach:
        status = evaluate(follow(status, version, owner), has_responded=True)
    if as_json:
        output.print_json(status)
    else:
        print(printable(summary(status)))
    if not detach:
        with _failure_as_exit_code():
            require_deployed(status, version)
        if not as_json:
            lab_urls.print_urls(status)


def evaluate[T](program: Program[T], *, has_responded: bool = False) -> T:
    """Perform the effects of a program over HTTP, and return its result. Raises ApiProblem or CommandError.

    Queries are retried while an agent restarts, once one has responded.
    """
    resume: Callable[[], Any] = partial(program.send, None)
    agents = connect.agents()
    responded_s = time.monotonic() if has_responded else None
    activity = ""
    with _failure_as_exit_code(), progress_line(PROGRESS_S) as show:
        while True:
            try:
                effect = resume()
            except StopIteration as stop:
                value: T = stop.value
                return value
            resume = partial(program.send, None)
            if isinstance(effect, Request):
                try:
                    resume = partial(program.send, _with_retries(agents, effect, responded_s))
                    responded_s = time.monotonic()
                except ApiProblem as error:
                    resume = partial(program.throw, error)
            elif isinstance(effect, Pause):
                time.sleep(effect.seconds)
                resume = partial(program.send, time.monotonic())
            elif isinstance(effect, Activity):
                if effect.text != activity:
                    activity = effect.text
                    show(activity)
            else:
                if activity:
                    activity = ""
                    show(activity)
                print_line(effect)


def _with_retries(agents: Agents, request: Request, responded_s: float | None) -> object:
    while True:
        try:
            return agents.request(request.method, request.target, request.body).json()
        except (AgentUnreachable, ApiProblem) as error:
            if request.method != "GET" or responded_s is None or not is_retryable(error, responded_s):
                raise
        time.sleep(RETRY_S)


def print_line(line: Line) -> None:
    if line.kind is LineKind.RESULT:
        print(printable(line.text), flush=True)
    elif line.kind is LineKind.PROGRESS:
        print(f"fofoca: {printable(line.text)}", file=sys.stderr, flush=True)
    else:
        output.print_warnings({"warnings": [line.text]})
        TERMINAL.printed.add(line.text)


@contextmanager
def _failure_as_exit_code() -> Iterator[None]:
    try:
        yield
    except ApiProblem as error:
        if error.code not in (FAILED, CANCELLED):
            raise
        raise CommandError(str(error), TASK_FAILED) from None

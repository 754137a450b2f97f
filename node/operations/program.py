"""Programs are generators that yield their I/O as effects. This module defines the effects, steps and plans."""

from abc import abstractmethod
from collections.abc import Callable, Generator, Sequence
from typing import Any, ClassVar, NamedTuple

import msgspec

from cluster.operations import Line, LineKind, Rule, When
from fofoca.api import Request
from fofoca.documents import ServiceDocument
from fofoca.routes import API
from node.base.errors import ApiProblem, UserSuspended
from scheduler.model.job_warning import WarningText

FAILED = "operation-failed"
TEMPORARY = "try-again"
"""The codes of a step that did not reach its goal, and of a temporary error."""
PATIENCE_S = 600.0
"""How long a step is retried while a node is unreachable or a volume is locked."""
RETRY_S = 2.0
Memo = dict[str, Any]
"""The results that the steps of an operation store for later steps."""
Definition = dict[str, Any]
"""The body of a job or a service, which an operation passes on as the user sent it."""


class Pause(NamedTuple):
    """Wait. The program receives the time of a monotonic clock."""

    seconds: float


class Activity(NamedTuple):
    """Show a text that changes too often to be stored, such as the progress of a transfer."""

    text: str


Effect = Request | Pause | Activity | Line
type Program[T] = Generator[Effect, Any, T]


class Step(msgspec.Struct, frozen=True, kw_only=True, tag=True, omit_defaults=True):
    """One step of an operation. It must be safe to repeat. The names of subclasses are part of the stored format."""

    when: When = When.SUCCESS
    owner: str | None = None
    """The owner of the service or volume, or None for the caller."""
    is_exclusive: ClassVar[bool] = False

    @property
    @abstractmethod
    def title(self) -> str:
        """What the step does, as a phrase that can follow "Cannot"."""

    @property
    def rule(self) -> Rule:
        return Rule(self.title, self.when, self.is_exclusive or self.when is When.ALWAYS)

    @abstractmethod
    def perform(self, memo: Memo) -> Program[None]:
        """Perform the step. It can add results for later steps to `memo`. Raises ApiProblem."""


class Plan(NamedTuple):
    """A checked request. `services` and `nodes` name what its steps change. The first step has no condition."""

    steps: Sequence[Step]
    services: Sequence[str] = ()
    nodes: Sequence[str] = ()
    project: str = ""
    """The project that the steps deploy or roll back."""


def call[T](request: Request[T]) -> Program[T]:
    """Send an API request, and return its decoded response. Raises ApiProblem."""
    response: T = yield request
    return response


def result(text: str) -> Line:
    return Line(LineKind.RESULT, text)


def progress(text: str) -> Line:
    return Line(LineKind.PROGRESS, text)


def warning(text: WarningText) -> Line:
    return Line(LineKind.WARNING, text)


def warnings_of(response: ServiceDocument) -> Program[None]:
    for text in response.get("warnings", ()):
        yield warning(WarningText(text))  # The agent has decided its kind.


def problem(detail: str, code: str = "not-possible", status: int = 409, **members: Any) -> ApiProblem:
    """Return an error in the form of the API's own errors."""
    kind, title = ("not-found", "Not found") if status == 404 else ("not-possible", "Conflict with the current state")
    document = {"type": f"urn:fofoca:problem:{kind}", "code": code, "title": title, "status": status, "detail": detail}
    return ApiProblem.of(status, document | members)


def reworded(error: ApiProblem, detail: str, **members: Any) -> ApiProblem:
    return ApiProblem.of(error.status, error.document | {"detail": detail, **members})


def is_temporary(error: ApiProblem) -> bool:
    return error.status in (502, 503, 504) or error.code == TEMPORARY


def patiently[T](attempt: Callable[[], Program[T]], *, forever: bool = False) -> Program[T]:
    """Run a program, and repeat it after temporary errors. Raises the last ApiProblem after `PATIENCE_S`."""
    first_retry_s = None
    reported = ""
    while True:
        try:
            return (yield from attempt())
        except ApiProblem as error:
            awaits_reinstatement = forever and error.code == UserSuspended.error_code
            if not is_temporary(error) and not awaits_reinstatement:
                raise
            if str(error) != reported:
                reported = str(error)
                yield progress(f"Retrying: {reported}")
            now_s = yield Pause(RETRY_S)
            if first_retry_s is None:
                first_retry_s = now_s
            if now_s - first_retry_s > PATIENCE_S and not forever:
                raise


def perform(step: Step, memo: Memo) -> Program[None]:
    """Perform a step with retries. A step that undoes or cleans up never gives up, because a workload may be down."""
    return patiently(lambda: step.perform(memo), forever=step.when is not When.SUCCESS)


def unless_missing[T](request: Request[T]) -> Program[T | None]:
    """Send a request. Return None if its object does not exist, as after an earlier attempt of a removal."""
    try:
        return (yield from call(request))
    except ApiProblem as error:
        if error.status != 404:
            raise
        return None


def user_name(owner: str | None) -> Program[str]:
    """Return the owner, or by default the caller. Without a name, an operator's lists would include all users."""
    if owner:
        return owner
    identity = yield from call(API.get_identity())
    return str(identity["user"])

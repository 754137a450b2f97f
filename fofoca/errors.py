"""The exceptions that the client raises. Each message is one line that can be shown to a user.

ClientError
├── InvalidArgument       an argument or setting is invalid, and nothing was sent
├── AgentUnreachable      no response, so the outcome of the request is unknown
│   └── NoAgent           no node accepted the connection, so nothing was sent
├── ApiProblem            a node rejected the request
│   ├── InvalidRequest    400, 413, 422
│   ├── PermissionDenied  401, 403
│   ├── NotFound          404
│   ├── Conflict          409
│   ├── Unavailable       429, 502, 503, 504, 507
│   └── OutcomeUnknown    504 with the code outcome-unknown: a change may or may not have taken effect
├── SubmissionUnknown     a submission may or may not have created a job
├── WaitTimeout           a job did not finish in time, and continues to run
├── ArchiveError          local files cannot be packed or extracted (archives.py)
├── IncompleteResults     output or files are missing, or differ from those of a local run
├── WorkflowError         a workflow file is invalid (workflows.py)
├── RemoteError           a function raised an exception that cannot be pickled
└── JobFailed             a job finished without succeeding
    ├── DependencyFailed  a call did not run, because a future among its arguments failed
    ├── OutOfMemory       a call was killed at its memory limit
    └── PythonMismatch    the task's Python version differs from the client's
"""

from collections.abc import Sequence
from typing import Any
lazy from pathlib import Path

from fofoca.redaction import shorten

OUTCOME_UNKNOWN = "outcome-unknown"


class ClientError(Exception):
    """The base class of all errors that the client raises."""

    def __reduce__(self) -> tuple[Any, ...]:
        # The default calls the constructor with the message, which fails for subclasses that take other arguments.
        return type(self).__new__, (type(self),), {**self.__dict__, "args": self.args}


class InvalidArgument(ClientError):
    """An argument or setting is invalid. `expected` describes the valid values in complete sentences."""

    def __init__(self, field: str, value: object, expected: str) -> None:
        super().__init__(f"{field}: {shorten(value)} is not valid. {expected}")
        self.field = field
        self.value = value
        self.expected = expected


class AgentUnreachable(ClientError):
    """No agent responded at an address. `method` is that of the request, if one was sent."""

    def __init__(self, url: str, reason: str, method: str = "GET") -> None:
        self.may_have_changed = method not in ("GET", "HEAD")
        doubt = " The request may or may not have taken effect." if self.may_have_changed else ""
        super().__init__(f"Cannot reach an agent at {url}: {reason.removesuffix('.')}.{doubt}")
        self.url = url

    @property
    def is_unresponsive(self) -> bool:
        """Whether an agent accepted the connection but then did not respond."""
        return not isinstance(self, NoAgent)


class NoAgent(AgentUnreachable):
    """No agent accepted the connection, so nothing was sent."""


class ApiProblem(ClientError):
    """A node responded with a problem document (RFC 9457)."""

    def __init__(self, status: int, document: dict[str, Any]) -> None:
        super().__init__(str(document.get("detail") or document.get("title") or f"HTTP status {status}"))
        self.status = status
        self.document = document

    @staticmethod
    def of(status: int, document: dict[str, Any]) -> ApiProblem:
        """Return an instance of the subclass for this HTTP status."""
        if document.get("code") == OUTCOME_UNKNOWN:
            return OutcomeUnknown(status, document)
        return _PROBLEMS.get(status, ApiProblem)(status, document)

    @property
    def type(self) -> str:
        """The problem's type, such as `urn:fofoca:problem:invalid-value`."""
        return str(self.document.get("type", "about:blank"))

    @property
    def code(self) -> str:
        """The problem's most specific stable identifier, such as `unknown-job`. It defaults to the end of `type`."""
        return str(self.document.get("code") or self.type.rpartition(":")[2])


class InvalidRequest(ApiProblem):
    """The request has an invalid value or exceeds a limit."""


class PermissionDenied(ApiProblem):
    """The token is missing or invalid, or its user may not perform the operation."""


class NotFound(ApiProblem):
    """The object does not exist, or the user may not see it."""


class Conflict(ApiProblem):
    """The object's current state does not allow the operation."""


class Unavailable(ApiProblem):
    """The node is overloaded, or needs another node that is unreachable. The request may succeed later."""


class OutcomeUnknown(ApiProblem):
    """The node could not confirm a change, so it may or may not take effect. Check the result before repeating it."""


class SubmissionUnknown(ClientError):
    """The node that received a submission did not confirm or reject it. It created either one job or none."""

    def __init__(self, home: str, reason: str) -> None:
        super().__init__(
            f"Node {home} did not confirm the submission, so the job may or may not exist. {reason.rstrip('.')}. "
            "List your jobs when that node is back, before you submit again."
        )
        self.home = home


class WaitTimeout(ClientError, TimeoutError):
    """A job did not finish within the timeout. The job continues to run."""


class JobFailed(ClientError):
    """A job finished without succeeding. `job_id` identifies it, and `state` is its final state."""

    def __init__(self, job_id: int, state: str, reason: str) -> None:
        subject = f"Job {job_id}" if job_id else "A call without a job"
        outcome = "finished" if state == "succeeded" else f"did not succeed (state: {state})"
        super().__init__(f"{subject} {outcome}. {reason}".rstrip())
        self.job_id = job_id
        self.state = state


class DependencyFailed(JobFailed):
    """A call did not run, because a future among its arguments did not succeed. `job_id` is that future's job."""


class OutOfMemory(JobFailed):
    """A call was killed, because its task reached its memory limit."""


class PythonMismatch(JobFailed):
    """A call did not run, because the task's Python version differs from the client's."""


class ResultLost(ClientError):
    """A call has succeeded, but its result was released, or the cluster no longer has it."""


class IncompleteResults(ClientError):
    """Some output or files are missing, or differ from those of a local run. `paths` has the files that arrived."""

    exit_code = 74

    def __init__(self, message: str, paths: Sequence[Path] = ()) -> None:
        super().__init__(message)
        self.paths = list(paths)


class UnsafeCall(ClientError):
    """A call was refused or has failed, because its result could differ from that of a local call."""


class RemoteError(ClientError):
    """A function raised an exception that cannot be pickled. `__cause__` has the traceback."""


class RemoteTraceback(Exception):
    """The traceback of an exception in a task, as text. It is the `__cause__` of the re-raised exception."""


class ClusterWarning(UserWarning):
    """A request succeeded with a caveat, such as a job that no node can run."""


_PROBLEMS: dict[int, type[ApiProblem]] = {
    **dict.fromkeys((400, 413, 422), InvalidRequest),
    **dict.fromkeys((401, 403), PermissionDenied),
    404: NotFound,
    409: Conflict,
    **dict.fromkeys((429, 502, 503, 504, 507), Unavailable),
}

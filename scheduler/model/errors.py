"""The scheduler's exceptions, caused by the caller, by a peer or by a bug.

If the state machine raises one of these exceptions, its state is unchanged.
"""

from scheduler.model.reasons import Limit


class SchedulerError(Exception):
    """Base class of the scheduler's exceptions. The message is suitable for users.

    `error_code` is the stable identifier that the API returns as `code`. The argument `code` overrides the class's.
    """

    error_code = "internal"

    def __init__(self, *args: object, code: str = "", limit: Limit | None = None) -> None:
        super().__init__(*args)
        self.limit = limit
        """The limit that refused the request, if one did."""
        if code:
            self.error_code = code


class InvalidSpec(SchedulerError):
    """The caller passed an invalid value. `expected` explains the valid values in complete sentences."""

    error_code = "invalid-value"

    def __init__(self, field: str, value: object, expected: str, *, code: str = "") -> None:
        super().__init__(f"{field}: {value!r} is not valid. {expected}", code=code)
        self.field = field
        self.value = value
        self.expected = expected


class Overloaded(SchedulerError):
    """A limit has been reached, for now. The message names the limit and a remedy."""

    error_code = "busy"


class OwnerOverloaded(Overloaded):
    """A per-user limit has been reached. The user can retry after some of their work has finished."""

    error_code = "user-limit"


class UnknownJob(SchedulerError):
    """The job does not exist at this home."""

    error_code = "unknown-job"


class UnknownSite(SchedulerError):
    """The site does not exist on this node."""

    error_code = "unknown-site"


class UnknownService(SchedulerError):
    """The user has no service with this name."""

    error_code = "unknown-service"


class UnknownSchedule(SchedulerError):
    """The user has no schedule with this name."""

    error_code = "unknown-schedule"


class OperationNotAllowed(SchedulerError):
    """The operation is not allowed in the object's current state, or not for this caller."""

    error_code = "not-possible"


class LimitExceeded(OperationNotAllowed):
    """The job exceeds a limit of its user, account or QOS."""

    error_code = "limit-exceeded"


class OwnerSuspended(OperationNotAllowed):
    """The work belongs to a user whom an operator has suspended."""

    error_code = "user-suspended"


class JobBusy(OperationNotAllowed):
    """The job cannot be updated while its tasks start or another update is in progress. The caller can retry."""

    error_code = "job-busy"


class UpdateRefused(OperationNotAllowed):
    """A node that runs tasks of the job refused an update, or did not respond to it."""

    def __init__(self, message: str, node: str) -> None:
        super().__init__(message)
        self.node = node


class OperatorRequired(SchedulerError):
    """The operation requires operator privileges."""

    error_code = "not-permitted"


class ForeignJob(SchedulerError):
    """The job's home is another node."""

    error_code = "not-the-home"


class IllegalTransition(SchedulerError):
    """The lifecycle table has no such transition. This indicates a bug or a stale actor."""


class BadMessage(SchedulerError):
    """A peer sent bytes that are not a valid scheduler message."""

"""The exception hierarchy of the `node` package.

Each message is a single line that can be shown to a user. It states what failed, why, and what to do next.
Messages can be reworded, so code branches on the class or on `error_code`. That code is stable. The API returns it as
`code`, and `PeerRefused` carries it from another node.

    NodeError
    ├── CallerError              the request is wrong; nothing was changed
    │   ├── InvalidValue         has the field, the value and a description of valid values
    │   │   ├── InvalidConfig    an invalid value in a configuration file
    │   │   │   └── IdentityTaken  a live node has this node's name or data directory
    │   │   └── UnknownImage     the field is always `image`
    │   ├── NotFound             the object does not exist or is not visible to the caller
    │   │   └── UnknownSite      no node has a site with this key
    │   ├── Conflict             the object's state or owner prevents it: WouldWait, MissingImage
    │   ├── NotPermitted         the caller is authenticated but not authorized
    │   ├── BadToken             MalformedToken, ForgedToken, RevokedToken, ExpiredToken
    │   └── TooLarge             a documented limit is exceeded
    ├── PeerError                another node or the network failed
    │   ├── PeerUnreachable      no response: HomeUnreachable, HostUnreachable, PeerNotContacted
    │   └── PeerRefused          the node rejected the call
    ├── OutcomeUnknown           a write may or may not have taken effect
    ├── Busy                     this node is temporarily at a limit; retry later
    ├── DiskFull                 this node's disk is full; another node may have space
    └── LedgerUnreachable        this node cannot reach its ledger; another node may work

An API client raises the ClientError hierarchy of `fofoca.errors`, whose most common classes are re-exported here.
The scheduler has a separate hierarchy in `scheduler.model.errors`. node/api/framework/problems.py maps both to HTTP
responses.
"""

from collections.abc import Sequence

from fofoca.errors import OUTCOME_UNKNOWN
from fofoca.errors import AgentUnreachable as AgentUnreachable
from fofoca.errors import ApiProblem as ApiProblem
from fofoca.errors import ClientError as ClientError
from fofoca.errors import NoAgent as NoAgent
from fofoca.redaction import shorten as shorten

UNCHECKED_TAG = "cannot check the tag of"
"""The start of the warning that a deployment uses the running or last known image of a tag."""
KEEP_IMAGE = "keep"
"""The `pins` of a service whose tag could not be checked when its deployment was planned."""


class NodeError(Exception):
    """The base class of the errors in the `node` package. `code` overrides the class's `error_code`."""

    error_code = "internal"

    def __init__(self, *args: object, code: str = "") -> None:
        super().__init__(*args)
        if code:
            self.error_code = code


class CallerError(NodeError):
    """The caller's request is wrong. Nothing was changed."""

    error_code = "refused"


class InvalidValue(CallerError):
    """A field has an invalid value. `expected` describes the valid values in one or more complete sentences."""

    error_code = "invalid-value"

    def __init__(self, field: str, value: object, expected: str, *, code: str = "") -> None:
        super().__init__(f"{field}: {shorten(value)} is not valid. {expected}", code=code)
        self.field = field
        self.value = value
        self.expected = expected

    def for_field(self, field: str) -> InvalidValue:
        """Return this error with another name for its field, and with the same error code."""
        return InvalidValue(field, self.value, self.expected, code=self.error_code)


class InvalidConfig(InvalidValue):
    """A configuration setting has an invalid value."""


class IdentityTaken(InvalidConfig):
    """Another live node has this node's name, or this node's data directory is a copy of a live node's.

    This node must not start.
    """


class UnknownImage(InvalidValue):
    """A job or request refers to an image that no node in the cluster has."""

    error_code = "unknown-image"

    def __init__(
        self, image: str, expected: str = "No node has this image. Run `fofoca image ls` to list the images."
    ) -> None:
        super().__init__("image", image, expected)


class NotFound(CallerError):
    """The object does not exist, or the caller is not allowed to see it."""

    error_code = "not-found"


class UnknownSite(NotFound):
    """No node has a site with this key."""

    error_code = "unknown-site"


class Conflict(CallerError):
    """The operation is not possible in the object's current state, or the object belongs to another user."""

    error_code = "not-possible"


class WouldWait(Conflict):
    """A job cannot start immediately, and its owner requested that it not be queued."""

    error_code = "would-wait"

    def __init__(self, warnings: Sequence[str]) -> None:
        super().__init__("; ".join(warnings))
        self.warnings = tuple(warnings)


class VolumeUnavailable(Conflict):
    """This node cannot provide a task's volume. The task waits, and the attempt does not count as a failure."""

    error_code = "volume-unavailable"


class MissingImage(Conflict):
    """The cluster does not have a required image. An operator must add it."""

    error_code = "missing-image"


class NotPermitted(CallerError):
    """The caller is authenticated but not authorized to perform the operation."""

    error_code = "not-permitted"


class KeysNotInSync(CallerError):
    """A key command cannot run yet, because the nodes have different keys or cannot save them."""

    error_code = "keys-not-settled"


class DecryptionFailed(Exception):
    """A message from another node could not be decrypted and authenticated with this cluster's keys."""

    error_code = "bad-seal"


class TlsNeeded(CallerError):
    """A request arrived in plain text, which the node does not accept from its sender."""

    error_code = "tls-needed"


class BadToken(CallerError):
    """A token is not valid."""

    error_code = "bad-token"


class MalformedToken(BadToken):
    """The text does not have the format of a token."""


class ForgedToken(BadToken):
    """The token was not signed with this cluster's key."""


class RevokedToken(BadToken):
    """The token has been revoked."""

    error_code = "revoked-token"


class UserSuspended(BadToken):
    """An operator has suspended the caller, so neither their tokens nor their local account are accepted."""

    error_code = "user-suspended"


class ExpiredToken(BadToken):
    """The token has expired."""

    error_code = "expired-token"


class TooLarge(CallerError):
    """A request exceeds a documented limit."""

    error_code = "too-large"


class PeerError(NodeError):
    """A call failed because of another node or the network."""

    def __init__(self, node: str, reason: str, code: str = "") -> None:
        super().__init__(f"node {node}: {reason}", code=code)
        self.node = node
        self.why = reason


class PeerUnreachable(PeerError):
    """A node did not respond. The call may or may not have been executed."""

    error_code = "node-unreachable"


class PeerNotContacted(PeerUnreachable):
    """A call was not executed, because the node accepted no connection or received the call too late."""


class HostUnreachable(PeerUnreachable):
    """A request needs an unreachable host itself, for which a failover agent is no substitute."""


class HomeUnreachable(PeerUnreachable):
    """A job's home node did not respond.

    `task_summary` describes the job's tasks as other nodes report them.
    """

    def __init__(self, node: str, job: int, reason: str, task_summary: str = "") -> None:
        text = (
            f"{reason.rstrip('.')}. Job {job}, if it exists, belongs to that node. It is unavailable until the node is "
            "back, or until a failover in a highly available cluster"
        )
        super().__init__(node, f"{text} ({task_summary})" if task_summary else text)
        self._arguments = node, job, reason

    def for_job(self, job: int) -> HomeUnreachable:
        """Return the same error for another job of that node."""
        node, _, reason = self._arguments
        return HomeUnreachable(node, job, reason)

    def with_task_summary(self, task_summary: str) -> HomeUnreachable:
        """Return a copy of the error that includes other nodes' reports on the job. Pass "" if there are none."""
        return HomeUnreachable(*self._arguments, task_summary or "none of its tasks is running on another node")


class PeerRefused(PeerError):
    """A node responded and rejected the call. `error_code` is the code of the error on that node, if it sent one."""

    error_code = "node-refused"


class OutcomeUnknown(NodeError):
    """A write was not confirmed, so it may or may not take effect. Only an idempotent write is safe to repeat."""

    error_code = OUTCOME_UNKNOWN


class PeerOutcomeUnknown(PeerUnreachable, OutcomeUnknown):
    """Another node did not confirm a change, which may or may not have taken effect."""

    error_code = OutcomeUnknown.error_code


class Busy(NodeError):
    """This node has temporarily reached a limit. The caller should retry later."""

    error_code = "busy"


class LedgerUnreachable(NodeError):
    """This node cannot reach its ledger. Nothing was changed, unless the message states otherwise."""

    error_code = "ledger-away"


class Starting(NodeError):
    """This node cannot serve requests yet. Nothing was changed."""

    error_code = "starting"


class DiskFull(NodeError):
    """This node's disk is full. Nothing was changed, unless the message states otherwise."""

    error_code = "disk-full"


def is_outcome_unknown(error: BaseException) -> bool:
    """Return whether an error, or an error that it rewords, reports a write that may or may not have taken effect."""
    cause: BaseException | None = error
    seen: set[int] = set()  # An error can be its own cause.
    while cause is not None and id(cause) not in seen:
        seen.add(id(cause))
        if isinstance(cause, OutcomeUnknown) or (isinstance(cause, ApiProblem) and cause.code == OUTCOME_UNKNOWN):
            return True
        cause = cause.__cause__ or cause.__context__
    return False


def first_message(error: BaseException) -> str:
    """Return the first non-empty message in an exception chain. TLS errors often have one only in their cause."""
    cause = first_leaf(error)
    while not str(cause) and (earlier := cause.__cause__ or cause.__context__):
        cause = first_leaf(earlier)
    return str(cause) or type(error).__name__


def first_leaf(error: BaseException) -> BaseException:
    """Return the first exception in a nested exception group, or `error` itself if it is not a group."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error

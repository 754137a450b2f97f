"""The node's errors, drawn in one place. Every text is one line fit for a user's eyes: what, why, what to do next.

    NodeError
    ├── CallerError              the caller's fault; nothing was changed
    │   ├── InvalidValue         names the field, the value and what would be right
    │   │   ├── InvalidConfig    the same, of a configuration file
    │   │   │   └── IdentityTaken  a living node has this one's name, or its data directory
    │   │   └── UnknownImage     the field is always `image`
    │   ├── NotFound             no such thing, or not one this caller may know of
    │   │   └── UnknownSite      no node keeps a site of this key
    │   ├── NotNow               can't be done to this thing in its state, or to another's; WouldWait, MissingImage
    │   ├── NotPermitted         known caller, but not theirs to do
    │   ├── BadToken             MalformedToken, ForgedToken, ExpiredToken
    │   └── TooLarge             over a documented bound
    ├── PeerError                another node's fault, or the network's
    │   ├── PeerUnreachable      no answer: the call may or may not have been carried out; HomeAway
    │   └── PeerRefused          answered, and said no
    ├── Busy                     a bound of this node is reached for now; trying later is right
    ├── DiskFull                 no room on this node's disk; another node may have some
    ├── LedgerAway               this node's ledger is out of reach; another node's may not be
    └── ClientError              seen from a client of a node: AgentUnreachable, ApiProblem

The scheduler has a tree of its own (`scheduler.model.errors`); node/api/framework/problems.py maps both to HTTP.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from node.base.plain_text import redact_tokens

SHOWN_LENGTH_MAX = 80
"""Characters of a value."""


class NodeError(Exception):
    """The root of the node's errors."""


class CallerError(NodeError):
    """The caller made a mistake; nothing was changed."""


class InvalidValue(CallerError):
    """A value that can't be taken: names the field, the value and what would be right."""

    def __init__(self, field: str, value: object, expected: str) -> None:
        super().__init__(f"{field}: {shorten(value)} is not valid. {expected}")
        self.field = field
        self.value = value
        self.expected = expected


class InvalidConfig(InvalidValue):
    """A configuration that can't be taken."""


class IdentityTaken(InvalidConfig):
    """Another living node has this one's name, or is the one whose data directory was copied: it must not start."""


class UnknownImage(InvalidValue):
    """A job or a request names an image that no node of the cluster has."""

    def __init__(
        self, image: str, expected: str = "No node has this image. Run `fofoca image ls` to list the images."
    ) -> None:
        super().__init__("image", image, expected)


class NotFound(CallerError):
    """No such thing, or not one this caller may know of."""


class UnknownSite(NotFound):
    """No node keeps a site of this key."""


class Conflict(CallerError):
    """The thing's state does not allow it, or it belongs to somebody else."""


class WouldWait(Conflict):
    """A job that could not start now, submitted by an owner who does not want it to wait."""

    def __init__(self, warnings: Sequence[str]) -> None:
        super().__init__("; ".join(warnings))
        self.warnings = tuple(warnings)


class VolumeUnavailable(Conflict):
    """This node cannot provide a task's volume. The task waits, and the attempt does not count as a failure."""


class MissingImage(Conflict):
    """The cluster lacks the image of what would run; its operators have to add it."""


class NotPermitted(CallerError):
    """The caller is known, but may not do this."""


class KeysNotInSync(CallerError):
    """Nodes don't have the same keys, or can't save them: the order has to wait."""


class DecryptionFailed(Exception):
    """What came from another node is not of this cluster."""


class BadToken(CallerError):
    """A token that is not valid."""


class MalformedToken(BadToken):
    """Not a token at all."""


class ForgedToken(BadToken):
    """Not signed under this cluster's key."""


class RevokedToken(BadToken):
    """The token was valid, and has been revoked."""


class UserSuspended(BadToken):
    """An operator has suspended the caller, so neither their tokens nor their local account are accepted."""


class ExpiredToken(BadToken):
    """The token was valid, and has expired."""


class TooLarge(CallerError):
    """Over a documented bound."""


class PeerError(NodeError):
    """Another node's fault, or the network's."""

    def __init__(self, node: str, reason: str) -> None:
        super().__init__(f"node {node}: {reason}")
        self.node = node
        self.why = reason


class PeerUnreachable(PeerError):
    """No answer: the call may or may not have been carried out."""


class HomeUnreachable(PeerUnreachable):
    """The only node that knows a job does not answer. `seen`: what other nodes have of the job."""

    def __init__(self, node: str, job: int, reason: str, task_summary: str = "") -> None:
        text = (
            f"{reason}. Job {job}, if it exists, is stored only on that node and is unavailable until the node is back"
        )
        super().__init__(node, f"{text} ({task_summary})" if task_summary else text)
        self._arguments = node, job, reason

    def with_task_summary(self, task_summary: str) -> HomeUnreachable:
        """Return the error, with what other nodes know of the job; "" if they know nothing."""
        return HomeUnreachable(*self._arguments, task_summary or "none of its tasks is running on another node")


class PeerRefused(PeerError):
    """The node answered, and said no."""


class Busy(NodeError):
    """A bound of this node is reached for now; trying again later is right."""


class LedgerUnreachable(NodeError):
    """This node's ledger is out of reach: nothing was changed, unless the text says otherwise."""


class DiskFull(NodeError):
    """No room on this node's disk: nothing was changed, unless the text says otherwise."""


class ClientError(NodeError):
    """What a client of a node sees."""


class AgentUnreachable(ClientError):
    """No agent answers at this address."""

    def __init__(self, url: str, reason: str) -> None:
        super().__init__(f"Cannot reach an agent at {url}: {reason.removesuffix('.')}.")
        self.url = url

    @property
    def is_unresponsive(self) -> bool:
        """Whether an agent is there: it took the connection, and then gave no answer."""
        return not isinstance(self, NoAgent)


class NoAgent(AgentUnreachable):
    """No agent accepted the connection, so nothing was sent."""


class ApiProblem(ClientError):
    """A node answered with a problem document (RFC 9457)."""

    def __init__(self, status: int, document: dict[str, Any]) -> None:
        super().__init__(str(document.get("detail") or document.get("title") or f"HTTP status {status}"))
        self.status = status
        self.document = document

    @property
    def type(self) -> str:
        """The problem's type, such as `urn:fofoca:problem:invalid-value`."""
        return str(self.document.get("type", "about:blank"))


def shorten(value: object, *, quoted: bool = False) -> str:
    """Return the value as in Python's repr, cut in the middle to fit a line, because the end of a path matters most.

    `quoted`: the text is already as it should be shown.
    """
    text = redact_tokens(str(value) if quoted else repr(value))
    if len(text) <= SHOWN_LENGTH_MAX:
        return text
    head = (SHOWN_LENGTH_MAX - 3) // 2
    return f"{text[:head]}...{text[head + 3 - SHOWN_LENGTH_MAX :]}"

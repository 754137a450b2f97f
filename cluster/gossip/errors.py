"""Errors of the gossip layer, classified by cause: the caller, a peer or an internal bug.

A call that raises one of them has changed nothing.
"""


class ClusterError(Exception):
    """Base class of the gossip layer's errors. The message is suitable for users."""


class InvalidConfig(ClusterError):
    """The caller passed an invalid setting. The error carries the field, the value and the requirement."""

    def __init__(self, field: str, value: object, expected: str) -> None:
        super().__init__(f"{field}: {value!r} is not valid. {expected}")
        self.field = field
        self.value = value
        self.expected = expected


class InvalidState(ClusterError):
    """The caller passed a state key or value that cannot be gossiped, or too much state."""


class InvalidKey(ClusterError):
    """The caller passed a malformed key, or the ID of a key that is not in the key ring."""


class NotRunning(ClusterError):
    """The caller used a state machine that was not started, was started twice, or has left the cluster."""


class IllegalTransition(ClusterError):
    """An internal bug: the transition is not in the table of member states."""


class BadPacket(ClusterError):
    """A peer sent bytes that are not a valid packet for this cluster.

    `reason` is one of "short", "version", "key", "forged", "replayed", "expired", "malformed" and "too-long".
    """

    def __init__(self, reason: str, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}" if detail else reason)
        self.reason = reason

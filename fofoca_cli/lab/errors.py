"""Errors of lab operations, with messages for users."""

from collections.abc import Sequence

from node.base.errors import NodeError


class LabFailure(NodeError):
    """A lab operation failed. `details` holds additional lines, such as the end of a log."""

    exit_code = 1

    def __init__(self, message: str, details: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.details = tuple(details)


class LabMisuse(LabFailure):
    """The request is invalid, for example because no lab is running or the node does not exist."""

    exit_code = 2


class LabBusy(LabFailure):
    """Another command holds the lab's lock."""

"""This host's copy of the cluster version, which the agent needs before it opens its ledger or joins gossip."""

from pathlib import Path

from cluster.gossip.config import GREETING_PROTOCOL
from cluster.version import UNDECIDED
from node.base.errors import NodeError
from node.host.durable_file import write_durably
from scheduler.model.cluster_version import CURRENT, PREVIOUS, ActiveVersion

FILE_NAME = "cluster-version"
LAST_VERSION_WITHOUT_FILE = 4
HOLD_FILE_NAME = "hold-version"
"""An operator creates this file to hold the version while the agent is stopped."""


class UnsupportedVersion(NodeError):
    """This agent's release cannot run with this data directory or in this cluster."""


class LocalVersion:
    """The version in a data directory. `has_data` means that an agent of some release has used the directory.

    The constructor raises UnsupportedVersion if the file is unreadable or a newer release wrote it.
    """

    def __init__(self, directory: Path, *, has_data: bool) -> None:
        self._path = directory / FILE_NAME
        self.hold_file = directory / HOLD_FILE_NAME
        stored = self._read()
        self.is_stored = stored is not None
        without_file = LAST_VERSION_WITHOUT_FILE if has_data else UNDECIDED
        self.number = without_file if stored is None else stored
        self.active = ActiveVersion(max(self.number, PREVIOUS))
        """The version that the other components use. It is never below the previous version."""

    def _read(self) -> int | None:
        try:
            number = int(self._path.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            return None
        except (OSError, ValueError) as error:
            reason = error.strerror if isinstance(error, OSError) else "it does not contain a number"
            raise UnsupportedVersion(
                f"Cannot read {self._path}: {reason}. Delete the file, and the agent will use its cluster's version."
            ) from None
        if number > CURRENT:
            raise UnsupportedVersion(
                f"Cannot use {self._path.parent}: its cluster has version {number}, and this release supports versions "
                f"up to {CURRENT}. Install the release that the other hosts run."
            )
        return number

    def is_below(self, number: int) -> bool:
        """Return whether the directory belongs to a cluster of a lower version. That of a new host does not."""
        return self.number != UNDECIDED and self.number < number

    @property
    def protocol_min(self) -> int:
        """The lowest gossip protocol that this agent announces, from which peers derive its active version."""
        if self.number == UNDECIDED:
            return GREETING_PROTOCOL
        return self.number

    def write(self, number: int) -> None:
        """Store a version without activating it. This call blocks. Raises OSError on failure."""
        write_durably(self._path, b"%d\n" % number)

    def activate(self, number: int) -> None:
        self.number = number
        self.is_stored = True
        self.active.rise_to(number)

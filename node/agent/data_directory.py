"""The paths of the data directory, which holds everything that must outlive an agent.

Owns names and permissions of the top level only; what lies in a folder belongs to the module that is named there.
"""

from __future__ import annotations

import os
import stat
from pathlib import Path

from node.base.host.errors import HostError

# Searchable, not listable: a container's mapped root must reach its own overlay below. What is secret lies in
# folders and files that are closed themselves.
_TRAVERSABLE_MODE = 0o711
_PRIVATE_MODE = 0o700


class DataDirectory:
    """One agent's data directory; two agents never share one (the ledger's lock sees to it)."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ledger = root / "ledger.db"
        """The ledger's file (node.ledger.sqlite.ledger); its lock and log lie beside it."""
        self.ledger_spare = root / "ledger.spare"
        """Room set aside for the ledger (node.ledger.sqlite.space_reserve)."""
        self.ledger_witness = root / "ledger.witness"
        """The file that shows whether the ledger is the one last written here (node.ledger.witness)."""
        self.ledger_copy = root / "ledger.copy"
        """A backup that is being made (node.ledger.backups)."""
        self.homes = root / "homes"
        """All homes ever heard of (node.driver.home_registry)."""
        self.events = root / "events.db"
        """This node's events (node.peers.events.log)."""
        self.load = root / "load"
        """How full this node and its cluster were (node.driver.load_history)."""
        self.notices = root / "notices"
        """Notifications not sent yet (node.agent.notify.notifier)."""
        self.user_volumes = root / "volumes"
        """Users' own volumes (node.containers.volumes.user_volumes)."""
        self.volume_registry = root / "volume-nodes"
        """On which node each own volume of the cluster lies (node.containers.volumes.registry)."""
        self.volume_quotas = root / "volume-rooms"
        """How much room operators give them (node.containers.volumes.quotas)."""
        self.tokens = root / "tokens"
        """Tokens that were shown or revoked (node.peers.token_registry)."""
        self.suspensions = root / "suspensions"
        """The list of suspended users (node.peers.suspensions)."""
        self.images = root / "images"
        """The image store (node.images)."""
        self.containers = root / "containers"
        """One folder a container (node.runtime)."""
        self.boot = root / "boot"
        """The boot of the host that the other files belong to (node.base.host.boot)."""
        self.run = root / "run"
        """Sockets and other things that a reboot may clear."""

    @property
    def was_used(self) -> bool:
        """Whether an agent has worked here: then there is a ledger, or it is lost."""
        return self.boot.exists()

    def prepare(self) -> None:
        """Create what is missing and close what is private.

        Raises HostError if the directory is a link, belongs to another user, or cannot be written.
        """
        for path, mode in (
            (self.root, _TRAVERSABLE_MODE),
            (self.images, _PRIVATE_MODE),
            (self.containers, _TRAVERSABLE_MODE),
            (self.run, _PRIVATE_MODE),
        ):
            _prepare_directory(path, mode)


def _prepare_directory(path: Path, mode: int) -> None:
    try:
        path.mkdir(mode=mode, parents=True, exist_ok=True)
        status = path.lstat()
    except OSError as error:
        raise HostError(
            f"Cannot create the data directory {path}: {error.strerror}. "
            "Set node.data_dir to a path that this user can write."
        ) from error
    if not stat.S_ISDIR(status.st_mode):
        raise HostError(
            f"The data directory {path} is not a directory. Symbolic links are not followed, so use the real path."
        )
    if status.st_uid != os.geteuid():
        raise HostError(
            f"The data directory {path} belongs to uid {status.st_uid}, but the agent runs as uid {os.geteuid()}. "
            "Change its owner, or run the agent as that user."
        )
    if stat.S_IMODE(status.st_mode) != mode:
        path.chmod(mode)

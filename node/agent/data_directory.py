"""The layout of the data directory, which holds all state that must survive an agent restart.

This module defines only the names and permissions of the top level. The module named with each path manages its
contents.
"""

import os
import stat
from pathlib import Path

from node.host.errors import HostError

# The directory can be traversed but not listed, because a container's mapped root user must reach its overlay below it.
# Files and directories with secrets have restrictive modes of their own.
_TRAVERSABLE_MODE = 0o711
_PRIVATE_MODE = 0o700


class DataDirectory:
    """One agent's data directory. The ledger's lock prevents two agents from sharing it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.ledger = root / "ledger.db"
        """The ledger's database (node.ledger.sqlite.ledger). Its lock file and write-ahead log are next to it."""
        self.ledger_spare = root / "ledger.spare"
        """Disk space reserved for the ledger (node.ledger.sqlite.space_reserve)."""
        self.ledger_witness = root / "ledger.witness"
        """Evidence that the ledger is the one that was last written here (node.ledger.witness)."""
        self.ledger_copy = root / "ledger.copy"
        """A backup in progress (node.ledger.backups)."""
        self.objects = root / "objects.db"
        """This node's replica of the cluster objects (node.store.cache_file)."""
        self.history = root / "history"
        """This node's segments of the job archive (node.history.segments)."""
        self.homes = root / "homes"
        """Every home node that this node has ever seen (node.driver.home_registry)."""
        self.events = root / "events.db"
        """This node's events (node.peers.events.log)."""
        self.load = root / "load"
        """The load history of this node and the cluster (node.driver.load_history)."""
        self.hourly_usage = root / "hours.db"
        """The hourly usage of users and sites on this node (node.driver.hourly_file)."""
        self.notices = root / "notices"
        """Notifications that have not been sent yet (node.agent.notify.notifier)."""
        self.user_volumes = root / "volumes"
        """Volumes created by users (node.volumes.user_volumes)."""
        self.backups = root / "backups"
        """The backup repositories of other nodes' volumes (node.features.backup.volumes.repositories)."""
        self.ingress = root / "ingress"
        """The files of the managed Caddy (node.features.ingress.caddy_process)."""
        self.tokens = root / "tokens"
        """Tokens that were used or revoked (node.store.token_registry)."""
        self.images = root / "images"
        """The image store (node.images)."""
        self.files = root / "files"
        """Users' uploads and artifacts (node.files.store)."""
        self.layers = root / "extracted"
        """The extracted uploads that tasks share (node.files.layers)."""
        self.work = root / "work"
        """The work directories of tasks (node.containers.allocations.work_directories)."""
        self.containers = root / "containers"
        """One directory per container (node.containers.runtime)."""
        self.host_id = root / "host-id"
        """The random ID of this host (node.agent.host_id)."""
        self.boot = root / "boot"
        """The id of the host boot in which the other files were last written (node.host.boot)."""
        self.run = root / "run"
        """Sockets and other files that need not survive a reboot."""
        self.interventions = self.run / "interventions"
        """The uncommitted reasons for stopping or freezing containers (node.driver.interventions)."""

    @property
    def host_volumes(self) -> Path:
        """The last known state of the host volumes (node.volumes.host_volumes)."""
        return self.root / "host_volumes.json"

    @property
    def task_usage(self) -> Path:
        """The CPU and memory use of recent tasks over time (node.driver.task_history)."""
        return self.root / "task-usage"

    @property
    def strictness(self) -> Path:
        """Whether this host had lenient defaults before its upgrade (node.agent.strictness)."""
        return self.root / "strictness"

    @property
    def snapshots(self) -> Path:
        """Automatic backups of the cluster's state (node.features.backup.snapshot_directory)."""
        return self.root / "snapshots"

    @property
    def was_used(self) -> bool:
        """Whether an agent has run in this directory. If so, a missing ledger means that the ledger was lost."""
        return self.boot.exists()

    def prepare(self) -> None:
        """Create missing directories, and restrict the permissions of the private ones.

        Raises HostError if a directory is a symbolic link, belongs to another user, or is not writable.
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

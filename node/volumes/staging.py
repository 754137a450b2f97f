"""The hidden directories beside a user's volumes that hold incomplete or deleted copies.

They are in the owner's directory, so that they count towards the owner's quota and can be renamed into place.
"""

import ctypes
import os
import secrets
import subprocess
import time
from pathlib import Path

from node.host.durable_file import sync_directory
from node.host.mounts.directory_quota import rename_in_place
from node.volumes.registry import UserVolume

CREATING = ".creating-"
"""The prefix of a volume that a transfer has registered and not yet filled. The volume's name follows."""
PARTIAL = ".partial-"
"""The prefix of any other incomplete copy. The volume's name follows."""
RECEIVED = ".received-"
"""The prefix of a complete copy from another node. It becomes the volume when that node commits the move."""
CLONE = ".clone-"
"""The prefix of a copy that an interrupted backup of release 0.10 or older has left."""
REMOVED = ".removed-"
INSTANCE = ".instance-"
"""The prefix of a service instance's private volume (see `instance_volumes.py`)."""
PENDING = ".fofoca-pending-import"
"""The directory inside a volume that `archive_worker.py` uses during an import into that volume."""
RECEIVED_S = 86_400.0
"""How long a node stores a copy whose move was never committed."""
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2


def received_path(root: Path, entry: UserVolume) -> Path:
    """Return the path of the copy that becomes the volume once `entry` is in the registry."""
    return root / entry.owner / f"{RECEIVED}{entry.version}-{entry.id}"


def is_expired(path: Path) -> bool:
    """Return whether a hidden directory holds a deleted volume, or the copy of an abandoned move."""
    if path.name.startswith(RECEIVED):
        return time.time() - path.stat().st_ctime > RECEIVED_S
    return path.name.startswith((REMOVED, CLONE))


def install(staged: Path, path: Path) -> None:
    """Move a directory to `path` atomically and durably. A directory that was at `path` is then at `staged`."""
    if not path.exists():
        rename_in_place(staged, path.name)
    else:
        libc = ctypes.CDLL(None, use_errno=True)
        if libc.renameat2(_AT_FDCWD, bytes(staged), _AT_FDCWD, bytes(path), _RENAME_EXCHANGE) != 0:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    sync_directory(path.parent)


def set_aside(path: Path) -> Path:
    """Rename a directory, if it exists, so that it is deleted even if the agent exits first. Return the new path."""
    trash = path.with_name(f"{REMOVED}{secrets.token_hex(8)}")
    if path.exists():
        rename_in_place(path, trash.name)
    return trash


def delete(path: Path) -> None:
    """Delete a directory tree of any depth, if it exists. This call blocks. Raises OSError on failure."""
    if path.exists():
        result = subprocess.run(["rm", "-rf", "--", str(path)], capture_output=True, check=False)
        if result.returncode:
            raise OSError(f"cannot delete {path}: {result.stderr[:300].decode(errors='replace')}")

"""The directory with one host's snapshots of the cluster's state. All calls block, and can raise OSError.

`NAME.backup` is a cluster backup, and `NAME.json` describes it. The file `key` has the keys of all snapshots that the
directory has ever held, one per line. The directory is therefore enough for a restore, also after a key rotation.
"""

import hashlib
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.snapshots import Snapshot
from node.features.backup import archive
from node.host.durable_file import read_text_or_empty, write_durably
from node.host.set_aside import set_aside

KEY_FILE = "key"
PIECE_BYTES = 1 << 20


class SnapshotDirectory:
    def __init__(self, root: Path) -> None:
        self.root = root
        self._incoming = root / "incoming"

    def path(self, snapshot: Snapshot) -> Path:
        return self.root / f"{snapshot.name}.backup"

    def scan(self) -> list[Snapshot]:
        """Return the snapshots whose files exist and have the right size."""
        snapshots = []
        for description in sorted(self.root.glob("*.json")):
            with suppress(FileNotFoundError, msgspec.DecodeError):
                snapshot = msgspec.json.decode(description.read_bytes(), type=Snapshot)
                if self.path(snapshot).stat().st_size == snapshot.size_bytes:
                    snapshots.append(snapshot)
        return snapshots

    def space(self) -> tuple[int, int]:
        """Return the size and the free space of the file system, in bytes."""
        space = os.statvfs(self.root if self.root.exists() else self.root.parent)
        return space.f_blocks * space.f_frsize, space.f_bavail * space.f_frsize

    def keys(self) -> list[str]:
        return read_text_or_empty(self.root / KEY_FILE).split()

    def key_of(self, header: bytes) -> bytes:
        """Return the key of the snapshot that starts with `header`. Raises BackupError if this directory lacks it."""
        for line in self.keys():
            with suppress(ValueError):
                if archive.is_key_of(header, key := bytes.fromhex(line)):
                    return key
        raise archive.BackupError(
            f"The key of this snapshot is not in {self.root / KEY_FILE}. "
            f"Copy the file `{KEY_FILE}` there from the directory in which the snapshot was stored."
        )

    def add_key(self, key: str) -> None:
        self.root.mkdir(mode=0o700, exist_ok=True)
        self.root.chmod(0o700)
        keys = self.keys()
        if key not in keys:
            write_durably(self.root / KEY_FILE, "".join(f"{each}\n" for each in (*keys, key)).encode(), 0o600)

    def read(self, snapshot: Snapshot, offset: int) -> bytes:
        with self.path(snapshot).open("rb") as file:
            file.seek(offset)
            return file.read(PIECE_BYTES)

    def verify(self, snapshot: Snapshot) -> bool:
        """Return whether a snapshot is intact. A damaged one is moved aside, so that it is replaced."""
        is_intact = _digest(self.path(snapshot)) == snapshot.digest
        if not is_intact:
            set_aside(self.path(snapshot), "it does not match its digest")
            self.remove(snapshot)
        return is_intact

    def remove(self, snapshot: Snapshot) -> None:
        self.path(snapshot).unlink(missing_ok=True)
        self.path(snapshot).with_suffix(".json").unlink(missing_ok=True)

    # --- The one file that is being written. Call `add_key` first.

    def append(self, piece: bytes) -> None:
        with open(self._incoming, "ab", opener=lambda path, flags: os.open(path, flags, 0o600)) as file:
            file.write(piece)

    def measure(self) -> tuple[int, str]:
        """Return the size and the digest of the new file."""
        return self._incoming.stat().st_size, _digest(self._incoming)

    def commit(self, snapshot: Snapshot) -> None:
        with self._incoming.open("rb") as file:
            os.fsync(file.fileno())
        self._incoming.replace(self.path(snapshot))
        write_durably(self.path(snapshot).with_suffix(".json"), msgspec.json.encode(snapshot), 0o600)

    def discard(self) -> None:
        if self._incoming.exists():
            self._incoming.unlink()


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()

"""One node's archives, stored by owner and digest as OWNER/HEX.

Each owner has a separate directory, so knowing a digest gives no access to another user's data. A file's modification
time is the time of its last use, from which it expires. A read-only file is expendable, so it may be evicted. An
executable one is a result that its owner has not downloaded, so it does not expire.
"""

import hashlib
import heapq
import os
import shutil
import stat
import time
from collections import Counter
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote, unquote

import trio

from fofoca.archives import CHUNK_BYTES, DIGEST_PREFIX, NEVER_UNIX_S
from node.base.errors import DiskFull, InvalidValue, TooLarge
from node.host.durable_file import sync_directory
from scheduler.model.formatting import format_size
from scheduler.model.spec.transfers import DIGEST, DIGEST_EXPECTED

BLOCK_BYTES = 4096
"""The minimum charge for an archive, so that the quota also limits the number of archives."""
MAINTENANCE_INTERVAL_S = 3600.0
NAMED_ARCHIVES_MAX = 3
SPACE_CHECK_BYTES = 16 << 20
_OWNER_PREFIX = "user-"


def archive_path(root: Path, owner: str, digest: str) -> Path:
    """Return the location of an archive in the store `root`. Raises InvalidValue if the digest is malformed."""
    if not DIGEST.fullmatch(digest):
        raise InvalidValue("digest", digest, DIGEST_EXPECTED)
    return root / f"{_OWNER_PREFIX}{quote(owner, safe='')}" / digest.removeprefix(DIGEST_PREFIX)


class FileStore:
    """The archives on this node. The constructor blocks.

    `require_space` must raise DiskFull if the disk is too full for new data.
    """

    def __init__(
        self, root: Path, quota_bytes: int, keep_s: float, require_space: Callable[[], None] = lambda: None
    ) -> None:
        self.quota_bytes = quota_bytes
        self.keep_s = keep_s
        self.maintenance_interval_s = min(MAINTENANCE_INTERVAL_S, keep_s / 4)
        self.in_use = trio.Event()
        """Set as soon as the store has held an archive."""
        self.evict: Callable[[str], Awaitable[None]] | None = None
        """Removes expendable archives of an owner who exceeds the quota."""
        self._root = root
        self._incoming = root / "incoming"
        self._require_space = require_space
        self._sizes: dict[str, dict[str, int]] = {}
        self._expendable: set[tuple[str, str]] = set()
        self._awaiting_download: set[tuple[str, str]] = set()
        self._charged: Counter[str] = Counter()
        """The bytes that count against each owner's quota, including transfers in progress."""
        shutil.rmtree(self._incoming, ignore_errors=True)
        for path in root.glob(f"{_OWNER_PREFIX}*/*"):
            digest = DIGEST_PREFIX + path.name
            if DIGEST.fullmatch(digest):
                owner = unquote(path.parent.name.removeprefix(_OWNER_PREFIX))
                status = path.stat()
                self._register(owner, digest, status.st_size)
                if not status.st_mode & stat.S_IWUSR:
                    self._expendable.add((owner, digest))
                if status.st_mode & stat.S_IXUSR:
                    self._awaiting_download.add((owner, digest))

    def has_space(self) -> bool:
        """Return whether the disk has enough free space for new data."""
        try:
            self._require_space()
        except DiskFull:
            return False
        return True

    def owners(self) -> list[str]:
        return list(self._sizes)

    def sizes(self, owner: str) -> dict[str, int]:
        """Return the size of each of an owner's archives, by digest."""
        return dict(self._sizes.get(owner, {}))

    def size(self, owner: str, digest: str) -> int | None:
        """Return an archive's size, or None if this node does not have it."""
        return self._sizes.get(owner, {}).get(digest)

    def path(self, owner: str, digest: str) -> Path:
        """Return the location of an archive. Raises InvalidValue if the digest is malformed."""
        return archive_path(self._root, owner, digest)

    def used_unix_s(self, owner: str, digest: str) -> float:
        """Return the time of an archive's last use, or 0 if this node does not have it."""
        try:
            return self.path(owner, digest).stat().st_mtime
        except FileNotFoundError:
            return 0.0

    def expires_unix_s(self, owner: str, digest: str) -> float:
        used_unix_s = self.used_unix_s(owner, digest)
        if used_unix_s and (owner, digest) in self._awaiting_download:
            return NEVER_UNIX_S
        return used_unix_s and used_unix_s + self.keep_s

    def await_download(self, owner: str, digest: str) -> None:
        """Keep an archive from expiring until `mark_downloaded` or `mark_expendable` is called."""
        with suppress(FileNotFoundError):
            self.path(owner, digest).chmod(stat.S_IRWXU)
            self._awaiting_download.add((owner, digest))
            self._expendable.discard((owner, digest))

    def mark_downloaded(self, owner: str, digest: str) -> None:
        """Begin the expiry period of a result."""
        if (owner, digest) in self._awaiting_download:
            self.renew(owner, digest)
            self._awaiting_download.discard((owner, digest))
            with suppress(FileNotFoundError):
                self.path(owner, digest).chmod(stat.S_IRUSR | stat.S_IWUSR)

    def is_obsolete(self, expires_unix_s: float) -> bool:
        """Return whether a running node would have deleted a copy by now. Users may have removed such an archive."""
        return expires_unix_s < time.time() - self.maintenance_interval_s

    def renew(self, owner: str, digest: str) -> None:
        """Restart the expiry period of an archive, if this node has it."""
        try:
            os.utime(self.path(owner, digest))
        except FileNotFoundError:
            self.remove(owner, digest)

    def shorten(self, owner: str, digest: str, expires_unix_s: float) -> None:
        """Make an archive expire no later than `expires_unix_s`."""
        if expires_unix_s < self.expires_unix_s(owner, digest):
            used_unix_s = max(1.0, expires_unix_s - self.keep_s)
            os.utime(self.path(owner, digest), (used_unix_s, used_unix_s))

    def mark_expendable(self, owner: str, digest: str) -> None:
        self.mark_downloaded(owner, digest)
        with suppress(FileNotFoundError):
            self.path(owner, digest).chmod(stat.S_IRUSR)
            self._expendable.add((owner, digest))

    def retain(self, owner: str, digest: str) -> None:
        """Undo `mark_expendable`, because the archive has a new use."""
        if (owner, digest) in self._expendable:
            self._expendable.discard((owner, digest))
            with suppress(FileNotFoundError):
                self.path(owner, digest).chmod(stat.S_IRUSR | stat.S_IWUSR)

    def is_expendable(self, owner: str, digest: str) -> bool:
        return (owner, digest) in self._expendable

    def expendable(self, owner: str) -> list[str]:
        """Return an owner's expendable archives, with the least recently used one first."""
        digests = [digest for digest in self._sizes.get(owner, ()) if (owner, digest) in self._expendable]
        return sorted(digests, key=lambda digest: self.expires_unix_s(owner, digest))

    def excess_bytes(self, owner: str) -> int:
        """Return the amount by which an owner exceeds the quota. It is negative below the quota."""
        return self._charged[owner] - self.quota_bytes

    def remove(self, owner: str, digest: str) -> None:
        """Delete an archive, if this node has it. Readers that have opened it are not disturbed."""
        size_bytes = self._sizes.get(owner, {}).pop(digest, None)
        self._expendable.discard((owner, digest))
        self._awaiting_download.discard((owner, digest))
        if size_bytes is not None:
            self._charged[owner] -= max(size_bytes, BLOCK_BYTES)
            self.path(owner, digest).unlink(missing_ok=True)

    async def remove_expired(self) -> None:
        for owner in self.owners():
            for digest in self.sizes(owner):
                if self.expires_unix_s(owner, digest) <= time.time():
                    self.remove(owner, digest)
                await trio.lowlevel.checkpoint()

    async def add(self, owner: str, chunks: AsyncIterable[bytes], expected: str = "") -> str:
        """Store an archive durably and return its digest. If this raises, nothing is stored.

        Raises InvalidValue if the digest differs from `expected`, TooLarge if the owner's quota is exceeded, and
        DiskFull or OSError if the disk cannot take the data.
        """
        self._require_space()
        self._root.mkdir(mode=0o700, exist_ok=True)
        self._incoming.mkdir(exist_ok=True)
        temporary = self._incoming / os.urandom(12).hex()
        checksum = hashlib.sha256()
        size_bytes = 0
        try:
            with temporary.open("xb") as file:
                async for chunk in _joined(chunks):
                    size_bytes += len(chunk)
                    self._charged[owner] += len(chunk)
                    await self._check_quota(owner)
                    if size_bytes % SPACE_CHECK_BYTES < len(chunk):  # true once per SPACE_CHECK_BYTES
                        self._require_space()
                    await trio.to_thread.run_sync(_append, file, checksum.update, chunk)
                digest = DIGEST_PREFIX + checksum.hexdigest()
                if expected not in ("", digest):
                    raise InvalidValue(
                        "digest", expected, f"The content has the digest {digest}. A file may have changed meanwhile."
                    )
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(_commit, file, temporary, self.path(owner, digest))
                    self._register(owner, digest, size_bytes)
                    self._expendable.discard((owner, digest))
                    if (owner, digest) in self._awaiting_download:  # The new file has replaced the marked one.
                        self.await_download(owner, digest)
            return digest
        finally:
            self._charged[owner] -= size_bytes
            with suppress(FileNotFoundError):
                temporary.unlink()

    async def _check_quota(self, owner: str) -> None:
        if self.excess_bytes(owner) > 0 and self.evict is not None:
            await self.evict(owner)
        if self.excess_bytes(owner) > 0:
            raise TooLarge(
                f"The uploads and artifacts of {owner} would exceed the quota of {format_size(self.quota_bytes)} per "
                f"node (files.quota_bytes). {self._advice(owner)}"
            )

    def _advice(self, owner: str) -> str:
        sizes = self.sizes(owner)
        results = [digest for digest in sizes if (owner, digest) in self._awaiting_download]
        largest = heapq.nlargest(NAMED_ARCHIVES_MAX, results or sizes, key=sizes.__getitem__)
        command = " ".join(["fofoca file rm", *(digest.removeprefix(DIGEST_PREFIX)[:12] for digest in largest)])
        advice = f"`fofoca file ls` lists them, and `{command}` removes the largest." if sizes else "Store less data."
        total = format_size(sum(sizes[digest] for digest in results))
        return f"Results that you have not downloaded never expire, and use {total}. {advice}" if results else advice

    def _register(self, owner: str, digest: str, size_bytes: int) -> None:
        if self.size(owner, digest) is None:
            self._sizes.setdefault(owner, {})[digest] = size_bytes
            self._charged[owner] += max(size_bytes, BLOCK_BYTES)
            self.in_use.set()


async def _joined(chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Join the small reads of a socket, because each write costs a switch to a thread."""
    buffer = bytearray()
    async for chunk in chunks:
        buffer += chunk
        if len(buffer) >= CHUNK_BYTES:
            yield bytes(buffer)
            buffer.clear()
    if buffer:
        yield bytes(buffer)


def _append(file: BinaryIO, add_to_checksum: Callable[[bytes], None], chunk: bytes) -> None:
    add_to_checksum(chunk)
    try:
        file.write(chunk)
        file.flush()
    except OSError as error:
        raise DiskFull(f"Cannot store the files on this node: {error.strerror}.") from error


def _commit(file: BinaryIO, temporary: Path, target: Path) -> None:
    os.fsync(file.fileno())
    if not target.parent.exists():
        target.parent.mkdir(exist_ok=True)
        sync_directory(target.parent.parent)
    temporary.replace(target)
    sync_directory(target.parent)

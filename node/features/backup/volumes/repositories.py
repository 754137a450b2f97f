"""The restic repositories that a node stores for the volumes of other nodes.

The files are encrypted by restic, and travel in calls between nodes. No node opens another port for them.
"""

import os
import re
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Literal

import msgspec
import trio

from node.base.errors import Conflict
from node.features.backup.volumes import fingerprints
from node.features.backup.volumes.share import DiskShare
from node.host.durable_file import sync_directory
from node.peers.method import Method, msgpack
from node.peers.rpc import Peers
from node.volumes import staging

TIMEOUT_S = 30.0
CHUNK_BYTES = 2 << 20
"""Smaller chunks cost more CPU time in calls, and larger ones in page faults."""
FREE_BYTES_MIN = 1 << 30
"""The free space below which a node accepts no more data, so that backups cannot fill the disk of its ledger."""
CONFIG = "config"
DIRECTORIES = ("keys", "data", "index", "snapshots", "locks")
NAME = re.compile(rf"{CONFIG}|({'|'.join(DIRECTORIES)})/([0-9a-f]{{64}})?")
_REPOSITORY = re.compile(r"[0-9a-f]{32}")
Action = Literal["size", "list", "read", "write", "delete", "destroy", "sweep", "verify", "audit"]


class FileCall(msgspec.Struct, frozen=True):
    """An action on one file or directory of a repository. A write without data completes the file."""

    repository: str
    action: Action
    name: str
    offset: int = 0
    length: int = 0
    data: bytes = b""


FileResult = int | dict[str, int] | bytes | None
METHOD: Method[FileCall, FileResult] = Method("backups.file", msgpack(FileCall), msgpack(FileResult))
# The action decides the type of the result.
_SIZE: Method[FileCall, int | None] = Method(METHOD.name, METHOD.request, msgpack(int | None))
_NUMBER = Method(METHOD.name, METHOD.request, msgpack(int))
_LIST = Method(METHOD.name, METHOD.request, msgpack(dict[str, int]))
_READ = Method(METHOD.name, METHOD.request, msgpack(bytes))


class RepositoryHost:
    """Serves the repositories in `directory`. `writer_of` returns the only node that may change a repository."""

    def __init__(self, directory: Path, peers: Peers, writer_of: Callable[[str], str], share: DiskShare) -> None:
        self.share = share
        self._directory = directory
        self._writer_of = writer_of
        peers.register(METHOD, self._on_call)

    async def names(self) -> set[str]:
        """Return the names of the complete repositories on this node."""
        configs = await trio.to_thread.run_sync(lambda: list(self._directory.glob(f"*/{CONFIG}")))
        return {config.parent.name for config in configs}

    async def _on_call(self, sender: str, call: FileCall) -> FileResult:
        if not (_REPOSITORY.fullmatch(call.repository) and NAME.fullmatch(call.name)):
            raise Conflict("the name is not that of a repository's file")
        # A host that was given up can still be running, and must not add its outdated data as the newest backup.
        if call.action in ("write", "delete", "sweep", "audit") and self._writer_of(call.repository) != sender:
            raise Conflict(f"the volume is no longer on {sender}")
        try:
            return await self._perform_within_share(call)
        except OSError as error:
            raise Conflict(f"cannot {call.action} a file of the repository: {error.strerror or error}") from None

    async def _perform_within_share(self, call: FileCall) -> FileResult:
        is_covered = self.share.covers(call.repository)
        # The other files are small, and a repository cannot be pruned without writing them.
        if is_covered and call.action == "write" and call.name.startswith("data/") and call.data:
            await self.share.admit(call.repository, len(call.data))
        result = await trio.to_thread.run_sync(self._perform, call)
        if call.action in ("destroy", "sweep") or (call.action == "delete" and call.name.startswith("data/")):
            self.share.forget_size(call.repository)
        if is_covered and call.action == "sweep":
            assert isinstance(result, int)
            room_bytes, _ = await self.share.room()
            return min(result, room_bytes)
        return result

    def _perform(self, call: FileCall) -> FileResult:
        root = self._directory / call.repository
        directory, _, name = call.name.rpartition("/")
        # This is the layout of a local repository, so restic can also read the directory without Fofoca.
        path = root / directory / (name[:2] if directory == "data" else "") / name
        match call.action:
            case "size":
                return path.stat().st_size if path.is_file() else None
            case "list":
                files = path.glob("*/[0-9a-f]*" if directory == "data" else "[0-9a-f]*")
                return {file.name: file.stat().st_size for file in files}
            case "read":
                with path.open("rb") as file:
                    return os.pread(file.fileno(), min(call.length, CHUNK_BYTES), call.offset)
            case "write":
                _write(root, path, call)
            case "delete":
                path.unlink(missing_ok=True)
            case "destroy":
                staging.delete(root)
            case "sweep":
                return _sweep(root)
            case "verify":
                return int(fingerprints.is_intact(path))
            case "audit":
                return int(fingerprints.needs_verification(root))
        if call.action in ("write", "delete") and not call.data and directory not in ("", "locks"):
            fingerprints.record(root, path)
        return None


def _sweep(root: Path) -> int:
    for partial_path in list(root.rglob(".*")):
        partial_path.unlink(missing_ok=True)
    root.parent.mkdir(parents=True, exist_ok=True)
    return shutil.disk_usage(root.parent).free - FREE_BYTES_MIN


def _write(root: Path, path: Path, call: FileCall) -> None:
    is_new_directory = not path.parent.exists()
    path.parent.mkdir(parents=True, exist_ok=True)
    if is_new_directory:
        for ancestor in path.parent.parents:
            if ancestor.is_relative_to(root.parent.parent):
                sync_directory(ancestor)
    if call.name.startswith("data/") and shutil.disk_usage(root).free < FREE_BYTES_MIN:
        raise OSError(f"less than {FREE_BYTES_MIN >> 30} GiB of its disk is free")
    partial_path = path.with_name(f".{path.name}")
    with partial_path.open("r+b" if call.offset else "wb") as file:
        file.seek(call.offset)
        file.write(call.data)
        if not call.data:
            os.fsync(file.fileno())
    if not call.data:
        partial_path.rename(path)
        sync_directory(path.parent)


class RemoteRepository:
    """A repository on a node. The methods raise PeerError or Busy."""

    def __init__(self, peers: Peers, node: str, name: str) -> None:
        self._peers = peers
        self.node = node
        self._name = name

    async def _call[Response](
        self,
        method: Method[FileCall, Response],
        action: Action,
        name: str,
        offset: int = 0,
        length: int = 0,
        data: bytes = b"",
    ) -> Response:
        call = FileCall(self._name, action, name, offset, length, data)
        return await self._peers.call(self.node, method, call, TIMEOUT_S)

    async def size(self, name: str) -> int | None:
        """Return a file's size in bytes, or None if it does not exist."""
        return await self._call(_SIZE, "size", name)

    async def sizes(self, directory: str) -> dict[str, int]:
        return await self._call(_LIST, "list", directory)

    async def read(self, name: str, start: int, end: int) -> AsyncIterator[bytes]:
        offset = start
        while offset < end:
            chunk = await self._call(_READ, "read", name, offset, length=end - offset)
            if not chunk:
                return
            offset += len(chunk)
            yield chunk

    async def write(self, name: str, chunks: AsyncIterator[bytes]) -> None:
        """Store a file atomically and durably."""
        offset = 0
        end = 0
        pending = []
        async for chunk in chunks:
            pending.append(chunk)
            end += len(chunk)
            if end - offset >= CHUNK_BYTES:
                await self._call(METHOD, "write", name, offset, data=b"".join(pending))
                offset = end
                pending.clear()
        if end > offset:
            await self._call(METHOD, "write", name, offset, data=b"".join(pending))
        await self._call(METHOD, "write", name, end)  # A write without data completes the file.

    async def delete(self, name: str) -> None:
        await self._call(METHOD, "delete", name)

    async def destroy(self) -> None:
        await self._call(METHOD, "destroy", CONFIG)

    async def sweep(self) -> int:
        """Delete the files of interrupted writes. Return the free bytes above the reserve, which can be negative."""
        return await self._call(_NUMBER, "sweep", CONFIG)

    async def needs_verification(self) -> bool:
        """Return whether another program may have damaged or deleted a file since the last call."""
        return await self._call(_NUMBER, "audit", CONFIG) == 1

    async def is_intact(self, name: str) -> bool:
        """Return whether a file exists and matches the digest in its name."""
        return await self._call(_NUMBER, "verify", name) == 1

"""Store the state that a volume had during a pause, after its tasks have resumed.

restic cannot merge snapshots, but it takes a file's data from the parent snapshot if the file appears unchanged.
`view_worker.py` therefore builds a tree of copies and placeholders, from which restic makes an ordinary snapshot.
"""

import secrets
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Literal

import trio

from node.base.errors import Conflict
from node.base.processes import Process, start_process
from node.features.backup.volumes.restic import Restic, Summary, summarize
from node.volumes import staging

VIEWS = ".backup-views"
"""The directory of views among those of the owners. It is on the volumes' file system, but outside their quotas."""
WORKER = Path(__file__).with_name("view_worker.py")
_IN_MOUNT = 'mount -o bind,nodev,nosymfollow "$0" "$0" && exec "$@"'


class ViewFailed(Conflict):
    """A view cannot be built or cannot be trusted, so restic must read the frozen volume itself."""


class View:
    """The view of one backup. The methods raise ViewFailed."""

    def __init__(self, worker: Process, directory: Path) -> None:
        self._worker = worker
        self._directory = directory
        self._error = ""

    async def scan(self) -> None:
        """Record the volume's state before the live snapshot. The next step raises any error."""
        with suppress(ViewFailed):
            await self._request("scan")

    async def capture(self) -> int:
        """Copy the changes of the frozen volume, and return their number."""
        return await self._request("capture")

    async def _request(self, step: Literal["scan", "capture", "add_placeholders", "add_copies"]) -> int:
        """Run a method of the worker's `View`, and return its result."""
        worker = self._worker
        assert worker.stdin is not None
        assert worker.stdout is not None
        assert worker.stderr is not None
        with suppress(trio.BrokenResourceError):  # The worker has exited, and its error is raised below.
            await worker.stdin.send_all(f"{step}\n".encode())
        if result := await worker.stdout.receive_some():
            return int(result)
        errors = b"".join([chunk async for chunk in worker.stderr])
        self._error += summarize(errors.decode(errors="replace"))
        raise ViewFailed(self._error or "the process that copies files was killed")

    async def store(self, restic: Restic, live: str) -> str:
        """Store the captured state with the data of the snapshot `live`, and return the new snapshot's ID."""
        parent = ""
        placeholder_count = await self._request("add_placeholders")
        if placeholder_count:
            # This pass compares only sizes and mtimes. A changed file can have both unchanged, so it must be absent.
            summary = await restic.store(self._directory, live, ignores_inodes=True)
            parent = _require_unread(summary, placeholder_count)
        await self._request("add_copies")
        return _require_unread(await restic.store(self._directory, parent), placeholder_count)


def _require_unread(summary: Summary, placeholder_count: int) -> str:
    """Return the snapshot's ID, unless restic has read a placeholder and thus stored zeros."""
    if summary.files_unmodified != placeholder_count:
        raise ViewFailed(f"restic reused {summary.files_unmodified:,} of {placeholder_count:,} unchanged files")
    return summary.snapshot_id


@asynccontextmanager
async def open_view(volume: Path, views: Path, since_unix_s: float, threshold_bytes: int) -> AsyncIterator[View]:
    """Run a worker during the block, and delete its files afterwards. Raises OSError."""
    scratch = views / secrets.token_hex(8)
    mount_prefix = ["unshare", "--mount", "sh", "-c", _IN_MOUNT, str(volume)]
    command = [sys.executable, "-I", "-S", str(WORKER), str(volume), str(scratch), str(int(since_unix_s * 1e9))]
    command.append(str(threshold_bytes))
    pipe = subprocess.PIPE
    worker = await start_process(
        [*mount_prefix, "setpriv", "--pdeathsig", "KILL", *command], stdin=pipe, stdout=pipe, stderr=pipe
    )
    try:
        yield View(worker, scratch / "view")
    finally:
        with trio.CancelScope(shield=True):
            await worker.aclose()
            await trio.to_thread.run_sync(staging.delete, scratch)

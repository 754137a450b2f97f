"""Store the files of a volume as they were at one moment.

The tasks that use a volume are frozen while its final state is read. On a file system that clones files, that takes
one clone. Elsewhere restic first stores the files of the running tasks as a live snapshot, and the pause lasts for
a copy of those that have changed (see `view.py`). If they cannot be copied, restic reads them during the pause.
"""

import fcntl
import os
import secrets
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import trio

from node.base import logs
from node.base.errors import Busy, Conflict
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.runtime import Runtime
from node.features.backup.volumes.pause import Pauses
from node.features.backup.volumes.restic import (
    OUTPUT_BYTES_MAX,
    Restic,
    Summary,
    run_program,
    summarize,
)
from node.features.backup.volumes.view import VIEWS, ViewFailed, open_view
from node.volumes import directories, staging
from node.volumes.registry import UserVolume
from node.volumes.user_volumes import UserVolumes

ACTIVITY = "backed up"
PAUSE_S_MAX = 60.0
BEFORE_S_MAX = 600.0
FREEZE_ATTEMPTS = 3
BEFORE_ATTEMPTS = 5
RETRY_S = 1.0
TASK_EXIT_S_MAX = 30.0
"""The time that a busy host gets to finish a container whose processes have been killed."""
FICLONE = 0x40049409


log = logs.get("backups")


class PauseTooLong(Conflict):
    """A backup has frozen tasks for the longest permitted time, so it must not be retried soon."""


class _CommandKilled(Conflict):
    """The --before command died of SIGKILL, as it does when its task exits."""


class Stored(NamedTuple):
    """A consistent snapshot, the time of its data and the length of its pause."""

    snapshot: str
    unix_s: float
    pause_s: float
    live: str = ""
    """The live snapshot, if the consistent one was made from a view."""


class Capture:
    """Reads the volumes of one node. `require_local` raises Conflict if a volume has left the node.

    Below `threshold_bytes` of free space, the node stops or refuses tasks.
    """

    def __init__(
        self,
        volumes: UserVolumes,
        runtime: Runtime,
        pauses: Pauses,
        require_local: Callable[[str], object],
        threshold_bytes: int = 0,
    ) -> None:
        self._threshold_bytes = threshold_bytes
        self._volumes = volumes
        self._runtime = runtime
        self._pauses = pauses
        self._require_local = require_local
        self._pause_lock = trio.Lock()
        """One pause at a time, because a task can use several volumes."""

    async def run_before(self, entry: UserVolume, command: str) -> None:
        """Run the owner's command in the oldest task that uses the volume. Without a task, the files are at rest.

        If that task exits first, the command runs again in the newest task, which is likely to last longest. If no task
        is left, the backup fails, because the command's files may be incomplete.
        """
        failure: Conflict | None = None
        was_interrupted = False
        for _ in range(BEFORE_ATTEMPTS):
            containers = self._containers(entry)
            if not containers and not was_interrupted:
                return
            if not containers:
                break
            container = containers[-1] if was_interrupted else containers[0]
            try:
                await self._run_in(container, command)
            except ContainerError as error:
                failure = Conflict(f"the --before command cannot run in task {container}: {error}")
                await trio.sleep(RETRY_S)
            except Conflict as error:
                # The command dies before the agent observes the task's exit.
                timeout_s = TASK_EXIT_S_MAX if isinstance(error, _CommandKilled) else RETRY_S
                if not await self._exits_within(container, timeout_s):
                    raise
                failure = Conflict(f"{error}. That task has exited")
                was_interrupted = True
            else:
                return
        assert failure is not None
        raise failure

    async def _exits_within(self, container: str, timeout_s: float) -> bool:
        with trio.move_on_after(timeout_s):
            while self._pauses.may_write(container):  # noqa: ASYNC110
                await trio.sleep(RETRY_S)
        return not self._pauses.may_write(container)

    async def _run_in(self, container: str, command: str) -> None:
        """Run a command in a task. Raises ContainerError if it cannot be entered, and Conflict if the command fails."""
        attach = self._runtime.access.attach_command(container)
        code = 1
        errors = f"it did not finish within {BEFORE_S_MAX:g} s"
        with trio.move_on_after(BEFORE_S_MAX):
            code, _, errors = await run_program(
                [*attach.command, "sh", "-c", command], dict(attach.env), captures=False
            )
        if code:
            error_type = _CommandKilled if code in (128 + signal.SIGKILL, -signal.SIGKILL) else Conflict
            reason = summarize(errors) or f"exit code {code}"
            raise error_type(f"the --before command failed in task {container}: {reason}")

    def _containers(self, entry: UserVolume) -> list[str]:
        """Return the tasks that can change a volume, oldest first."""
        ids = sorted(user.id for user in self._volumes.users(entry.owner, entry.name))
        return [name for name in map(str, ids) if self._pauses.may_write(name)]

    async def store(self, restic: Restic, entry: UserVolume, parent: str) -> Stored:
        """Store a consistent snapshot. Files that are unchanged since the snapshot `parent` may be taken from it."""
        path = self._volumes.directory / entry.key
        views = self._volumes.directory / VIEWS
        if await trio.to_thread.run_sync(_can_clone, path.parent, views):
            clone = views / secrets.token_hex(8)  # In the owner's directory, it would count towards their quota.
            try:
                _, unix_s, pause_s = await self._paused(entry, partial(_clone, path, clone))
                # A clone has new inodes, and a modification time alone does not prove that a file is unchanged.
                summary = await restic.store(clone, parent="")
                return Stored(summary.snapshot_id, unix_s, pause_s)
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(staging.delete, clone)
        return await self._store_without_clone(restic, entry, parent)

    async def _store_without_clone(self, restic: Restic, entry: UserVolume, parent: str) -> Stored:
        path = self._volumes.directory / entry.key
        fingerprint = directories.fingerprint(path)
        since_unix_s = time.time() - 1
        async with open_view(path, self._volumes.directory / VIEWS, since_unix_s, self._threshold_bytes) as view:
            with self._volumes.locked(entry.owner, entry.name, ACTIVITY, exclusive=False):
                code, _, errors = await run_program(["sync", "--file-system", str(path)], {})
                if code:  # A write to a mapped page that is still dirty would not change the file's times.
                    raise Conflict(f"its file system cannot be synced: {summarize(errors)}. Check the node's disk")
                await view.scan()
                live = await restic.store(path, parent, is_live=True)
            try:
                changes, unix_s, pause_s = await self._paused(entry, view.capture)
                if directories.fingerprint(path) != fingerprint:
                    raise Conflict("the volume was replaced during the backup")
                if not changes and not live.has_errors:
                    return Stored(live.snapshot_id, unix_s, pause_s)
                return Stored(await view.store(restic, live.snapshot_id), unix_s, pause_s, live.snapshot_id)
            except ViewFailed as error:
                reason = str(error)
        log.warning("restic must read a volume while its tasks are frozen", volume=entry.key, why=reason)
        read = partial(_store_changes, restic, path, live.snapshot_id, since_unix_s)
        try:
            summary, unix_s, pause_s = await self._paused(entry, read)
        except PauseTooLong as error:
            raise PauseTooLong(f"{reason}, and {error}") from None
        return Stored(summary.snapshot_id, unix_s, pause_s)

    async def _paused[T](self, entry: UserVolume, read: Callable[[], Awaitable[T]]) -> tuple[T, float, float]:
        """Call `read` while nothing can change the volume. Return its result, and the pause's time and duration."""
        async with self._pause_lock:
            with self._volumes.locked(entry.owner, entry.name, ACTIVITY):
                return await self._pause_with_retries(entry, read)

    async def _pause_with_retries[T](
        self, entry: UserVolume, read: Callable[[], Awaitable[T]]
    ) -> tuple[T, float, float]:
        """Repeat a pause during which a task was thawed, for example to stop it at its time limit.

        No task starts on the locked volume. An attempt after which a task has exited therefore need not count.
        """
        failures = 0
        while True:
            containers = self._containers(entry)
            try:
                return await self._pause_once(entry, containers, read)
            except Busy as error:
                await trio.sleep(RETRY_S)
                if len(self._containers(entry)) >= len(containers):
                    failures += 1
                if failures == FREEZE_ATTEMPTS:
                    raise
                log.info("retrying the pause of a backup", volume=entry.key, why=str(error))

    async def _pause_once[T](
        self, entry: UserVolume, containers: list[str], read: Callable[[], Awaitable[T]]
    ) -> tuple[T, float, float]:
        with trio.move_on_after(PAUSE_S_MAX):
            self._require_local(entry.key)
            start_s = trio.current_time()
            async with self._pauses.frozen(containers):
                unix_s = time.time()
                result = await read()
            pause_s = trio.current_time() - start_s if containers else 0.0
            return result, unix_s, pause_s
        raise PauseTooLong(
            f"reading the changed files would pause its tasks for more than {PAUSE_S_MAX:g} s. Store the node's "
            "volumes on btrfs or XFS, which clone files"
        )


def _can_clone(directory: Path, destination: Path) -> bool:
    """Return whether a file of `directory` can be copied to `destination` without copying its data."""
    destination.mkdir(mode=0o700, exist_ok=True)
    with tempfile.TemporaryFile(dir=directory) as source, tempfile.TemporaryFile(dir=destination) as target:
        try:
            fcntl.ioctl(target, FICLONE, source.fileno())
        except OSError as error:
            log.debug("the file system of volumes does not clone files", why=str(error))
            return False
    return True


async def _store_changes(restic: Restic, path: Path, parent: str, since_unix_s: float) -> Summary:
    """Store a frozen volume, and read every file that has changed since its file system was synced.

    restic compares times, but a write to a mapped page sets them only if the page was clean. These files therefore get
    a new ctime before this pass, and another for the next backup.
    """
    find = ["find", str(path), "-xdev", "-type", "f", "-newerct", f"@{since_unix_s:.0f}", "-print0"]
    code, output, _ = await run_program(find, {})
    if code or len(output) >= OUTPUT_BYTES_MAX:
        return await restic.store(path, parent="")

    def renew_ctimes() -> None:
        for name in output.split(b"\0")[:-1]:
            status = os.lstat(name)
            os.utime(name, ns=(status.st_atime_ns, status.st_mtime_ns), follow_symlinks=False)

    await trio.to_thread.run_sync(renew_ctimes)
    try:
        return await restic.store(path, parent)
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(renew_ctimes)


async def _clone(path: Path, clone: Path) -> None:
    await trio.to_thread.run_sync(staging.delete, clone)  # A pause can be repeated.
    code, _, errors = await run_program(["cp", "-aT", "--reflink=auto", "--", str(path), str(clone)], {})
    if code:
        raise Conflict(f"its files cannot be cloned: {summarize(errors)}")

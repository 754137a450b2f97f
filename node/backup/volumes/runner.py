"""Back up the volumes of one node, and restore volumes onto it.

The tasks that use a volume are frozen while its final state is read. On a file system that clones files, that takes
one clone. Elsewhere restic first stores the files of the running tasks, and then reads only those that have changed.
"""

from __future__ import annotations

import fcntl
import os
import tempfile
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio
from msgspec.structs import replace

from cluster.volume_backups import MOVE_FAILED, RETRY_S, BackupPolicy, is_due, retained
from node.backup.volumes.catalogue import BackupCatalogue
from node.backup.volumes.pause import Pauses
from node.backup.volumes.repositories import RemoteRepository
from node.backup.volumes.restic import OUTPUT_BYTES_MAX, TOP, Restic, run_program
from node.base import logs
from node.base.errors import Busy, Conflict, NodeError
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.runtime import Runtime
from node.volumes import staging
from node.volumes.registry import UserVolume
from node.volumes.transfer import Transfer
from node.volumes.transfers import VolumeTransfers
from node.volumes.user_volumes import UserVolumes
from scheduler.model import released_reasons
from scheduler.model.reasons import MOVE_FAILED_CODE

CHECK_S = 2.0
BACKUPS_AT_ONCE = 2
PAUSE_S_MAX, BEFORE_S_MAX, BACKUP_S_MAX = 60.0, 600.0, 86_400.0
FREEZE_ATTEMPTS = 3
FORGET_AT_ONCE = 1_000
FICLONE = 0x40049409

log = logs.get("backups")


class VolumeBackups:
    """The backups and restores of the node `node`."""

    def __init__(
        self, node: str, catalogue: BackupCatalogue, volumes: UserVolumes, transfers: VolumeTransfers,
        runtime: Runtime, set_frozen: Callable[[str, bool], Awaitable[None]],
    ) -> None:  # fmt: skip
        self.catalogue = catalogue
        self._node, self._volumes, self._transfers, self._runtime = node, volumes, transfers, runtime
        self._pauses = Pauses(catalogue.work / "frozen", runtime, set_frozen)
        self._slots = trio.CapacityLimiter(BACKUPS_AT_ONCE)
        self._pause_lock = trio.Lock()
        """One pause at a time, because a task can use several volumes."""
        self._locks: dict[str, trio.Lock] = {}
        self._scheduled: set[str] = set()
        self._restores: dict[str, Transfer] = {}
        self._has_policies = trio.Event()
        catalogue.policies.subscribe(lambda changes: self._has_policies.set() if changes else None)

    async def run(self) -> None:
        """Start the backups that are due, until cancelled."""
        await self._pauses.recover()
        await self._has_policies.wait()
        async with trio.open_nursery() as nursery:
            while True:
                for key, policy in self.catalogue.policies.items():
                    if key not in self._scheduled and (work := self._due_work(key, policy)) is not None:
                        self._scheduled.add(key)
                        nursery.start_soon(self._run_scheduled, key, work)
                await trio.sleep(CHECK_S)

    def _due_work(self, key: str, policy: BackupPolicy) -> Callable[[str], Awaitable[None]] | None:
        if key in self._restores and self._restores[key].finished.is_set():
            del self._restores[key]
            # The error was about the files that the restore has replaced.
            self._record(key, error="", error_code="")
        if key in self._restores or self.catalogue.writer(key) != self._node:
            return None
        status, is_stored = self.catalogue.status(key), self._volumes.registry.node_of(*key.split("/", 1))
        if is_stored and is_due(policy, status, time.time(), is_exposed=self.catalogue.is_exposed(key)):
            return self.back_up
        return self._move_repository if self.catalogue.should_move(key) else None

    async def _move_repository(self, key: str) -> None:
        try:
            async with self._lock(key), self._slots:
                await self.catalogue.open_for_writing(key)
        except (NodeError, OSError) as failure:
            self._record(key, error=f"{MOVE_FAILED}: {failure}", error_code=MOVE_FAILED_CODE)
            await trio.sleep(RETRY_S)
            raise
        status = self.catalogue.status(key)
        if (status.error_code or released_reasons.backup_error_code(status.error)) == MOVE_FAILED_CODE:
            self._record(key, error="", error_code="")

    def _lock(self, key: str) -> trio.Lock:
        return self._locks.setdefault(key, trio.Lock())

    async def _run_scheduled(self, key: str, work: Callable[[str], Awaitable[None]]) -> None:
        try:
            await work(key)
        except (NodeError, OSError) as error:
            log.warning("cannot back up a volume", volume=key, why=str(error))
        except Exception:
            log.exception("a backup failed with an internal error", volume=key)
            await trio.sleep(PAUSE_S_MAX)
        finally:
            self._scheduled.discard(key)

    def start_backup(self, entry: UserVolume) -> Transfer:
        """Start a backup on request. Raises NotFound if the volume has no policy."""
        self.catalogue.require(entry.key)
        return self._transfers.start(entry.owner, entry.name, lambda _: self.back_up(entry.key))

    async def back_up(self, key: str) -> None:
        """Back up a local volume, apply its retention, and record the outcome. Raises NodeError or OSError."""
        async with self._lock(key), self._slots:
            started_unix_s = time.time()
            try:
                with trio.move_on_after(BACKUP_S_MAX) as scope:
                    await self._back_up(key)
                if scope.cancelled_caught:
                    raise Conflict("it did not finish within a day")
            except (NodeError, OSError) as failure:
                self._record(key, attempt_unix_s=started_unix_s, error=str(failure), error_code="")
                raise
            self._record(key, attempt_unix_s=started_unix_s, error="", error_code="")

    def _record(self, key: str, **changes: object) -> None:
        policy = self.catalogue.policies.get(key)
        if policy is not None and self.catalogue.writer(key) == self._node:
            status = replace(self.catalogue.status(key), **changes)
            self.catalogue.statuses.offer_soon(policy.repository, status, announce=True)

    def _require_local(self, key: str) -> UserVolume:
        owner, _, name = key.partition("/")
        entry = self._volumes.registry.get(owner, name)
        if entry is None or entry.node != self._node:
            raise Conflict(f"the volume is no longer on {self._node}")
        if entry.id != self.catalogue.require(key).volume_id:
            raise Conflict(
                f"the backups are those of an earlier volume of this name. Run `fofoca volume restore {name}` to "
                f"return to it, or `fofoca volume backup set {name}` to back up the new one"
            )
        self._volumes.require_present(owner, name)
        if not self._volumes.has_directory(owner, name):
            raise Conflict("no task has used the volume yet")
        return entry

    async def _back_up(self, key: str) -> None:
        entry, policy = self._require_local(key), self.catalogue.require(key)
        restic = await self.catalogue.open_for_writing(key)
        await restic.run("unlock", "--remove-all")  # Only this node writes, so any lock is from a killed restic.
        earlier, _ = await restic.snapshots()
        if policy.before:
            await self._run_before(entry, policy.before)
        snapshot, unix_s, pause_s = await self._store(restic, entry, earlier[-1].id if earlier else "")
        self._require_local(key)
        await restic.complete(snapshot, unix_s, pause_s)
        backups, incomplete = await restic.snapshots()
        node = restic.location.node if isinstance(restic.location, RemoteRepository) else ""
        self._record(key, node=node, latest=backups[-1])
        kept = retained(backups, policy.keep)
        if expired := [*incomplete, *(each.id for each in backups if each.id not in kept)]:
            await restic.run("forget", "--prune", "--quiet", *expired[:FORGET_AT_ONCE])

    async def _run_before(self, entry: UserVolume, command: str) -> None:
        """Run the owner's command in the oldest task that uses the volume. Without a task, the files are at rest."""
        if not (users := self._containers(entry)):
            return
        try:
            attach = self._runtime.access.attach_command(users[0])
        except ContainerError as error:
            raise Conflict(f"the --before command cannot run in task {users[0]}: {error}") from None
        code, errors = 1, f"it did not finish within {BEFORE_S_MAX:g} s"
        with trio.move_on_after(BEFORE_S_MAX):
            code, _, errors = await run_program(
                [*attach.command, "sh", "-c", command], dict(attach.env), captures=False
            )
        if code:
            raise Conflict(f"the --before command failed in task {users[0]}: {errors or f'exit code {code}'}")

    def _containers(self, entry: UserVolume) -> list[str]:
        return [str(each) for each in sorted(user.id for user in self._volumes.users(entry.owner, entry.name))]

    async def _store(self, restic: Restic, entry: UserVolume, parent: str) -> tuple[str, float, float]:
        """Store a consistent snapshot. Return its ID, the time of its data and the length of the pause."""
        path = self._volumes.directory / entry.key
        if await trio.to_thread.run_sync(_can_clone, path.parent):
            clone = path.with_name(f"{staging.CLONE}{entry.name}")
            try:
                _, unix_s, pause_s = await self._paused(entry, partial(_clone, path, clone))
                return await restic.store(clone, parent, is_clone=True), unix_s, pause_s
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(staging.delete, clone)
        with self._volumes.locked(entry.owner, entry.name, "backed up", exclusive=False):
            since_unix_s = time.time() - 1
            await run_program(["sync", "--file-system", str(path)], {})
            parent = await restic.store(path, parent, is_live=True)
        return await self._paused(entry, partial(_store_changes, restic, path, parent, since_unix_s))

    async def _paused(self, entry: UserVolume, read: Callable[[], Awaitable[str]]) -> tuple[str, float, float]:
        """Call `read` while nothing can change the volume. Tasks that are starting or exiting cause a retry."""
        for _ in range(FREEZE_ATTEMPTS - 1):
            try:
                return await self._pause_once(entry, read)
            except Busy as error:
                log.info("retrying the pause of a backup", volume=entry.key, why=str(error))
                await trio.sleep(CHECK_S)
        return await self._pause_once(entry, read)

    async def _pause_once(self, entry: UserVolume, read: Callable[[], Awaitable[str]]) -> tuple[str, float, float]:
        async with self._pause_lock:
            with self._volumes.locked(entry.owner, entry.name, "backed up"), trio.move_on_after(PAUSE_S_MAX):
                self._require_local(entry.key)
                containers, start_s, unix_s = self._containers(entry), trio.current_time(), time.time()
                async with self._pauses.frozen(containers):
                    result = await read()
                return result, unix_s, trio.current_time() - start_s if containers else 0.0
        raise Conflict(
            f"reading the changed files would pause its tasks for more than {PAUSE_S_MAX:g} s. Store the node's "
            "volumes on btrfs or XFS, which clone files"
        )

    def start_restore(self, owner: str, name: str, backup: str) -> Transfer:
        """Start to restore a volume onto this node. Raises NotFound, Conflict or Busy."""
        key = f"{owner}/{name}"
        policy = self.catalogue.require(key)

        async def fetch(directory: Path) -> Path:
            async with self._lock(key):  # The repository must not move meanwhile.
                if (restic := await self.catalogue.open(key)) is None:
                    raise Conflict("no reachable host has its backup repository")
                await restic.run("restore", "--no-lock", "--quiet", "--target", str(directory), backup)
            if not await trio.Path(directory / TOP).is_dir():
                raise Conflict(f"the repository has no backup {backup}")
            return directory / TOP

        self._restores[key] = self._transfers.restore(owner, name, policy.volume_id, fetch)
        return self._restores[key]


def _can_clone(directory: Path) -> bool:
    """Return whether the file system of `directory` can copy a file without copying its data."""
    with tempfile.TemporaryFile(dir=directory) as source, tempfile.TemporaryFile(dir=directory) as target:
        try:
            fcntl.ioctl(target, FICLONE, source.fileno())
        except OSError as error:
            log.debug("the file system of volumes does not clone files", why=str(error))
            return False
    return True


async def _store_changes(restic: Restic, path: Path, parent: str, since_unix_s: float) -> str:
    """Store a frozen volume, and read every file that has changed since its file system was synced.

    restic compares times, but a write to a mapped page sets them only if the page was clean. These files therefore get
    a new ctime before this pass, and another for the next backup.
    """
    find = ["find", str(path), "-xdev", "-type", "f", "-newerct", f"@{since_unix_s:.0f}", "-print0"]
    code, output, _ = await run_program(find, {})
    if code or len(output) >= OUTPUT_BYTES_MAX:
        return await restic.store(path, "")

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


async def _clone(path: Path, clone: Path) -> str:
    await trio.to_thread.run_sync(staging.delete, clone)
    code, _, errors = await run_program(["cp", "-aT", "--reflink=auto", "--", str(path), str(clone)], {})
    if code:
        raise Conflict(f"its files cannot be cloned: {errors}")
    return ""

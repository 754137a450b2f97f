"""Run restic on one repository."""

import os
import re
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

import msgspec
import trio

from cluster.volume_backups import Backup
from node.base import logs
from node.base.errors import Conflict, NodeError
from node.base.plain_text import printable
from node.base.processes import run_process
from node.features.backup.volumes.overlay import RepositoryOverlay
from node.features.backup.volumes.repositories import RemoteRepository
from node.host import bundled_programs
from node.volumes import staging
lazy from node.features.backup.volumes.rest_bridge import RestBridge

TOP = "volume"
"""The volume's name within a snapshot. restic stores no owner or mode for a snapshot's root directory."""
OUTPUT_BYTES_MAX = 64 << 20
ERROR_BYTES_MAX = 4 << 20
CACHES = "caches"
FORGET_AT_ONCE = 1_000
FENCE_INTERVAL_S = 15.0
"""With the fence's own timeout, this is shorter than the shortest time before an automatic restore."""
UNREADABLE_FILES = 3
"""restic's exit code for a snapshot that lacks some files."""
_IN_MOUNT = f'mount -o bind,ro,nodev,nosymfollow "$0" {TOP} && exec "$@"'
"""Tasks can replace a directory with a symbolic link while restic reads it, so the mount follows no links."""
_READING_COMMANDS = ("cat", "check", "list", "restore", "snapshots", "version")
_DAMAGE = re.compile(
    "repository contains errors|LoadIndex returned errors|ciphertext verification failed|invalid data returned"
    "|wrong password|is damaged|index is not complete|packs from index missing|pack size does not match"
    "|Unknown blob|not found in (the )?(repository|index)|config cannot be loaded|invalid character"
)
"""restic has no exit code for damage. A match only causes a verification, or the start of a new repository."""
_LOST_FILE = re.compile(rf"^ignoring error for /(?:{TOP}/?)?(.*?): ", re.MULTILINE)
_NO_SPACE = re.compile(r"(no space left on device|disk quota exceeded)$", re.MULTILINE)

log = logs.get("backups")


class RepositoryDamaged(Conflict):
    """A repository has files that are missing or unreadable."""


class StorageRefused(Conflict):
    """The node of a repository is reachable, but cannot store or read a file."""


class Claim(NamedTuple):
    """A node's statement that it has the volume. Every backup is one, and so is the marker of `Restic.claim`."""

    version: int
    """The version of the volume's registry entry, which rises when the volume gets another node."""
    unix_s: float


class Listing(NamedTuple):
    """The snapshots of a repository."""

    backups: list[Backup]
    """The complete backups, oldest first."""
    incomplete: list[str]
    """The IDs of other passes, interrupted attempts and superseded markers."""
    claims: list[Claim]
    live: str = ""
    """The ID of the latest backup's live snapshot, or "". Unlike that backup, it records the real inodes."""

    @property
    def parent(self) -> str:
        """The snapshot with which the next backup compares the volume, or ""."""
        if self.live:
            return self.live
        return self.backups[-1].id if self.backups else ""


class Summary(msgspec.Struct):
    """The result of `restic backup`."""

    snapshot_id: str
    files_unmodified: int = 0
    """The number of regular files whose data was taken from the parent snapshot."""
    has_errors: bool = False


class _Snapshot(msgspec.Struct):
    id: str
    tags: list[str] = []


async def run_program(
    command: Sequence[str], env: Mapping[str, str], cwd: Path | None = None, *, captures: bool = True
) -> tuple[int, bytes, str]:
    """Run a program, and return its exit code, and the end of its output and of its errors. Raises OSError."""
    bytes_max = OUTPUT_BYTES_MAX if captures else 0
    result = await run_process(command, env=env, cwd=cwd, stdout_bytes_max=bytes_max, stderr_bytes_max=ERROR_BYTES_MAX)
    return result.returncode, result.stdout, result.stderr.decode(errors="replace")


def summarize(errors: str) -> str:
    """Return the cause in a program's error output, as one line."""
    lines = errors.strip().splitlines()
    causes = [line for line in lines if line.startswith("Fatal: ")] or list(filter(_DAMAGE.search, lines))
    return printable(" ".join(causes or lines[-3:])[:400])


def _failure(code: int, errors: str) -> Conflict:
    if _DAMAGE.search(errors) and not _NO_SPACE.search(errors):
        return RepositoryDamaged(f"the repository is damaged: {summarize(errors)}")
    return Conflict(f"restic failed: {summarize(errors) or f'exit code {code}'}")


class Restic:
    """A repository, which is on a node or at an S3 address. The methods raise Conflict or OSError.

    `fence` raises Conflict if this node must not write. It is called before and during each command that writes.
    """

    def __init__(
        self,
        location: RemoteRepository | str,
        env: Mapping[str, str],
        work: Path,
        fence: Callable[[], Awaitable[None]] | None = None,
    ) -> None:
        self.location = location
        self._env = env
        self._work = work
        self._fence = fence
        self.slow_fence: Callable[[], Awaitable[None]] | None = None
        """Like `fence`, but called only during long commands, so that it does not extend a backup's pause."""
        self._cache_option = "--no-cache"

    @asynccontextmanager
    async def cached(self) -> AsyncIterator[None]:
        """Cache metadata during the block, which saves a request per directory. A lasting cache would hide damage."""
        cache = self._work / CACHES / secrets.token_hex(8)
        cache.mkdir(parents=True)
        self._cache_option = f"--cache-dir={cache}"
        try:
            yield
        finally:
            self._cache_option = "--no-cache"
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(staging.delete, cache)

    async def run(self, *arguments: str) -> bytes:
        """Run a command and return its output."""
        code, output, errors = await self._execute(arguments, None)
        if code:
            raise _failure(code, errors)
        return output

    async def _execute(self, arguments: Sequence[str], mounted: Path | None) -> tuple[int, bytes, str]:
        """Run a command, to which `mounted` is visible as `TOP`."""
        program = bundled_programs.find("restic")
        if program is None:
            raise Conflict("restic is not installed on the node. Install the package restic")
        (self._work / TOP).mkdir(parents=True, exist_ok=True)
        command = ["setpriv", "--pdeathsig", "KILL", program, self._cache_option, *arguments]
        if mounted is not None:
            command = ["unshare", "--mount", "sh", "-c", _IN_MOUNT, str(mounted), *command]
        env = {**self._env, "PATH": os.environ.get("PATH", os.defpath), "TMPDIR": str(self._work)}
        fence = None if arguments[0] in _READING_COMMANDS else self._fence
        if fence is not None:
            await fence()
        result = (1, b"", "")
        bridge = None
        refusals: list[NodeError] = []
        async with trio.open_nursery() as nursery:
            if fence is not None:
                nursery.start_soon(_watch_fence, fence, refusals, nursery.cancel_scope)
                if self.slow_fence is not None:
                    nursery.start_soon(_watch_fence, self.slow_fence, refusals, nursery.cancel_scope)
            try:
                address = self.location
                if isinstance(address, RemoteRepository):
                    bridge = RestBridge(address, nursery.cancel_scope)
                    address = await bridge.start(nursery)
                result = await run_program(command, env | {"RESTIC_REPOSITORY": address}, self._work)
            except OSError as failure:  # It would leave the nursery as an exception group.
                result = (1, b"", str(failure))
            nursery.cancel_scope.cancel()
        if refusals:
            raise refusals[0]
        if bridge is not None and bridge.error:
            error_type = StorageRefused if bridge.is_refused else Conflict
            raise error_type(f"its repository is unavailable: {bridge.error}")
        return result

    async def exists(self) -> bool:
        try:
            await self.run("cat", "config", "--no-lock")
        except Conflict as error:
            log.info("cannot open a repository", why=str(error))
            return False
        return True

    async def snapshots(self) -> Listing:
        listing = Listing(backups=[], incomplete=[], claims=[])
        live_id_by_backup = {}
        markers = {}
        for snapshot in msgspec.json.decode(await self.run("snapshots", "--json", "--no-lock"), type=list[_Snapshot]):
            tags = {}
            for tag in snapshot.tags:
                key, _, value = tag.partition("=")
                tags[key] = value
            if "time" in tags and "pause" in tags:
                backup = Backup(snapshot.id[:12], float(tags["time"]), float(tags["pause"]))
                listing.backups.append(backup)
                live_id_by_backup[backup.id] = tags.get("live")
                listing.claims.append(Claim(int(tags.get("version", 0)), backup.unix_s))
            elif "claimed" in tags and "version" in tags:
                markers[snapshot.id] = Claim(int(tags["version"]), float(tags["claimed"]))
            else:
                listing.incomplete.append(snapshot.id)
        listing.claims.extend(markers.values())
        listing.incomplete.extend(marker for marker, claim in markers.items() if claim < max(listing.claims))
        listing.backups.sort(key=lambda backup: backup.unix_s)
        live_id = live_id_by_backup[listing.backups[-1].id] if listing.backups else None
        if live_id:
            for name in listing.incomplete:
                if name.startswith(live_id):
                    listing = listing._replace(live=name)
                    break
        return listing._replace(incomplete=[name for name in listing.incomplete if name != listing.live])

    async def store(
        self, directory: Path, parent: str, *, is_live: bool = False, ignores_inodes: bool = False
    ) -> Summary:
        """Store a directory. Files that are unchanged since the snapshot `parent` are not read."""
        options = ["--parent", parent] if parent else ["--force"]
        if ignores_inodes:
            options += ["--ignore-inode", "--ignore-ctime"]
        code, output, errors = await self._execute(["backup", "--json", "--quiet", *options, TOP], directory)
        if code and not (is_live and code == UNREADABLE_FILES):
            raise _failure(code, errors)
        summary = msgspec.json.decode(output.splitlines()[-1], type=Summary)
        summary.has_errors = code != 0
        return summary

    async def complete(self, snapshot: str, unix_s: float, pause_s: float, version: int, live: str = "") -> None:
        """Mark a snapshot as consistent. Only such a snapshot is ever restored."""
        tags = f"time={unix_s:.3f},pause={pause_s:.3f},version={version}"
        if live:
            tags += f",live={live}"
        await self.run("tag", "--add", tags, snapshot)

    async def claim(self, claim: Claim) -> None:
        """Store an empty snapshot that stops the volume's former node, and let that node abort its command."""
        is_locked = bool((await self.run("list", "locks", "--no-lock", "--quiet")).strip())
        if is_locked:
            await self.unlock()
        tags = f"claimed={claim.unix_s:.3f},version={claim.version}"
        # With this time, `restic restore latest` never selects the marker.
        await self.run("backup", "--quiet", "--force", "--time=2000-01-01 00:00:00", f"--tag={tags}", TOP)
        if is_locked:
            await trio.sleep(2 * FENCE_INTERVAL_S)

    async def with_rebuilt_index(self) -> Restic:
        """Return this repository with an index that is completed from its data. Only one in S3 is changed itself."""
        location = self.location
        if not isinstance(location, str):
            location = RepositoryOverlay(location)
        rebuilt = type(self)(location, self._env, self._work)
        if isinstance(location, str):
            await rebuilt.run("unlock")  # This removes only stale locks.
        await rebuilt.run("rebuild-index", "--quiet")
        return rebuilt

    async def unlock(self) -> None:
        """Remove all locks. Only one node writes, so any lock is from a killed restic."""
        if isinstance(self.location, str) or await self.location.sizes("locks/"):
            await self.run("unlock", "--remove-all")

    async def prune(self, snapshots: Sequence[str]) -> None:
        """Delete some snapshots and all unused data. This fails if a file of the remaining snapshots is missing."""
        try:
            if snapshots:
                await self.run("forget", "--prune", "--quiet", *snapshots[:FORGET_AT_ONCE])
            else:
                await self.run("prune", "--quiet")
        except StorageRefused as error:
            log.info("pruning without repacking, which needs no free space", why=str(error))
            await self.unlock()
            await self.run("prune", "--quiet", "--max-repack-size=1")

    async def check(self) -> None:
        """Read and decrypt all data. Raises RepositoryDamaged."""
        async with self.cached():
            await self.run("check", "--read-data", "--with-cache", "--no-lock", "--quiet")

    async def restore(self, backup: str, directory: Path) -> list[str]:
        """Restore a backup to `directory / TOP`, and return the paths that are missing or incomplete."""
        arguments = ["restore", "--no-lock", "--quiet", "--target", str(directory), backup]
        if program := bundled_programs.find("restic"):
            _, usage, _ = await run_program([program, "restore", "--help"], {})
            if b"--sparse" in usage:  # restic 0.14 lacks the option.
                arguments.append("--sparse")
        async with self.cached():
            code, _, errors = await self._execute(arguments, None)
        if not code:
            return []
        if no_space := _NO_SPACE.search(errors):
            raise Conflict(f"its files do not fit: {no_space[0]}. Free some space, or choose another node")
        lost_paths = {printable(path or ".") for path in _LOST_FILE.findall(errors)}
        # Without this line, restic has stopped early, and the list is incomplete.
        if not lost_paths or "Fatal: There were " not in errors:
            raise _failure(code, errors)
        return sorted(lost_paths)


async def _watch_fence(
    fence: Callable[[], Awaitable[None]], refusals: list[NodeError], scope: trio.CancelScope
) -> None:
    try:
        while True:
            await trio.sleep(FENCE_INTERVAL_S)
            await fence()
    except NodeError as error:
        refusals.append(error)
        scope.cancel()

"""Run restic on one repository."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec
import trio

from cluster.volume_backups import Backup
from node.backup.volumes.repositories import RemoteRepository
from node.base.errors import Conflict
from node.base.plain_text import printable
from node.base.processes import run_process

TOP = "volume"
"""The volume's name within a snapshot. restic stores no owner or mode for a snapshot's root directory."""
OUTPUT_BYTES_MAX, ERROR_BYTES_MAX = 64 << 20, 4096
UNREADABLE_FILES = 3
"""restic's exit code for a snapshot that lacks some files."""
_IN_MOUNT = f'mount -o bind,ro,nodev,nosymfollow "$0" {TOP} && exec "$@"'
"""Tasks can replace a directory with a symbolic link while restic reads it, so the mount follows no links."""


class _Snapshot(msgspec.Struct):
    id: str
    tags: list[str] = []


async def run_program(
    command: Sequence[str], env: Mapping[str, str], cwd: Path | None = None, *, captures: bool = True
) -> tuple[int, bytes, str]:
    """Run a program, and return its exit code, the end of its output, and its last error lines. Raises OSError."""
    bytes_max = OUTPUT_BYTES_MAX if captures else 0
    result = await run_process(command, env=env, cwd=cwd, stdout_bytes_max=bytes_max, stderr_bytes_max=ERROR_BYTES_MAX)
    lines = result.stderr.decode(errors="replace").strip().splitlines()
    fatal = [each for each in lines if each.startswith("Fatal: ")]
    return result.returncode, result.stdout, printable(" ".join(fatal or lines[-3:]))[:400]


class Restic:
    """A repository, which is on a node or at an S3 address. The methods raise Conflict or OSError."""

    def __init__(self, location: RemoteRepository | str, env: Mapping[str, str], work: Path) -> None:
        self.location, self._env, self._work = location, env, work

    async def run(self, *arguments: str, mounted: Path | None = None, accepted: int = 0) -> bytes:
        """Run a command and return its output. `mounted` is visible to it as `TOP`."""
        from node.backup.volumes.rest_bridge import RestBridge  # Most agents never need its HTTP library.

        if (program := shutil.which("restic")) is None:
            raise Conflict("restic is not installed on the node. On Debian, run `apt-get install restic`")
        (self._work / TOP).mkdir(parents=True, exist_ok=True)
        command = ["setpriv", "--pdeathsig", "KILL", program, "--no-cache", *arguments]
        if mounted is not None:
            command = ["unshare", "--mount", "sh", "-c", _IN_MOUNT, str(mounted), *command]
        env = {**self._env, "PATH": os.environ.get("PATH", os.defpath), "TMPDIR": str(self._work)}
        code, output, error, bridge = 1, b"", "", None
        async with trio.open_nursery() as nursery:
            try:
                if isinstance(address := self.location, RemoteRepository):
                    bridge = RestBridge(address, nursery.cancel_scope)
                    address = await bridge.start(nursery)
                code, output, error = await run_program(command, env | {"RESTIC_REPOSITORY": address}, self._work)
            except OSError as failure:  # It would leave the nursery as an exception group.
                error = str(failure)
            nursery.cancel_scope.cancel()
        if bridge is not None and bridge.error:
            raise Conflict(f"its repository is unavailable: {bridge.error}")
        if code not in (0, accepted):
            raise Conflict(f"restic failed: {error or f'exit code {code}'}")
        return output

    async def snapshots(self) -> tuple[list[Backup], list[str]]:
        """Return the complete backups, oldest first, and the IDs of first passes and interrupted attempts."""
        backups, others = [], []
        for each in msgspec.json.decode(await self.run("snapshots", "--json", "--no-lock"), type=list[_Snapshot]):
            tags = dict(tag.partition("=")[::2] for tag in each.tags)
            if "time" in tags and "pause" in tags:
                backups.append(Backup(each.id[:12], float(tags["time"]), float(tags["pause"])))
            else:
                others.append(each.id)
        return sorted(backups, key=lambda each: each.unix_s), others

    async def store(self, directory: Path, parent: str, *, is_live: bool = False, is_clone: bool = False) -> str:
        """Store a directory, and return the snapshot's ID. Files that are unchanged since `parent` are not read."""
        # A clone has new inodes, and a modification time alone does not prove that a file is unchanged.
        options = ["--parent", parent] if parent and not is_clone else ["--force"]
        accepted = UNREADABLE_FILES if is_live else 0
        output = await self.run("backup", "--json", "--quiet", *options, TOP, mounted=directory, accepted=accepted)
        return str(msgspec.json.decode(output.splitlines()[-1])["snapshot_id"])

    async def complete(self, snapshot: str, unix_s: float, pause_s: float) -> None:
        """Mark a snapshot as consistent. Only such a snapshot is ever restored."""
        await self.run("tag", "--add", f"time={unix_s:.3f},pause={pause_s:.3f}", snapshot)

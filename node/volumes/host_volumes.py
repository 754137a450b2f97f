"""Check repeatedly which host volumes, of the cluster's settings and of the host's file, this node can provide.

A share that is not mounted leaves an ordinary directory behind, in which jobs would start without their data. The node
therefore remembers the file system on which it last found each volume, and compares its `homes` with the other hosts'.
"""

import os
import secrets
import zlib
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from textwrap import shorten

import msgspec
import trio
from msgspec.structs import replace

from node.base import logs
from node.base.errors import VolumeUnavailable
from node.host.durable_file import read_text_or_empty, write_durably
from node.host.mounts.mount_calls import list_mounts, mount_types
from node.host.mounts.remote_mounts import is_remote
from node.host.mounts.volumes import VolumeRoot
from node.volumes import shared_homes
from node.volumes.host_config import HostConfig
from node.volumes.shared_homes import Difference, Directory
from scheduler.model.job import JobSpec
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.spec.files import HOMES
from scheduler.placement.node import Membership
from scheduler.placement.requirements import (
    FAILOVER_LABEL,
    HOMES_DIFFER,
    HOMES_DIFFERENCE,
    needs_shared_homes,
    volume_error_label,
)
from scheduler.scheduler import Scheduler

PERIOD_S = 5.0
TIMEOUT_S = 30.0
"""The limit for a check, in case a file server hangs right after it has responded to the probe."""
MARKER = ".fofoca-volume"
REASON_CHARS_MAX = 100
"""The length of a reason in a label. Events have the whole text."""
UNCHECKED = "its new setting has not been checked yet"
NOT_DATA = frozenset({MARKER, "lost+found"})

log = logs.get("volumes")


class Mount(msgspec.Struct, frozen=True):
    """The file system that contains a volume."""

    point: str
    kind: str


class Record(msgspec.Struct, frozen=True):
    """The facts about host volumes that must survive a restart."""

    mounts: dict[str, Mount] = msgspec.field(default_factory=dict)
    """The file system on which each volume was last available, by the volume's path."""
    empty_homes_inode: int | None = None
    """The local `homes` that was empty while other hosts had files. Files that jobs add later do not make it valid."""
    filled_homes: str = ""
    """The real path at which `homes` last had files."""


class _Found(msgspec.Struct, frozen=True):
    device: int
    mount: Mount
    homes: Directory | None
    real_path: str


def read_record(path: Path) -> Record:
    try:
        return msgspec.json.decode(read_text_or_empty(path) or "{}", type=Record)
    except msgspec.MsgspecError as error:
        log.warning("ignoring a damaged file", path=str(path), why=str(error))
        return Record()


def unavailable_reason(root: VolumeRoot, record: Record) -> str | None:
    """Return why a root cannot be offered, or None. This call blocks."""
    reason = root.unavailable_reason()
    return _unmounted_reason(root, record, is_usable=reason is None) or reason or _emptied_reason(root, record)


def _emptied_reason(root: VolumeRoot, record: Record) -> str | None:
    """Detect a new, empty `homes`. Comparing hosts cannot, if all of them have the same mistake."""
    if root.name != HOMES or root.is_local or record.filled_homes in ("", os.path.realpath(root.path)):
        return None
    try:
        if _has_files(root.path):
            return None
    except OSError as error:
        return f"{root.path}: {error.strerror}"
    advice = "mount or move the files, or create any file in it to start without them"
    return f"{root.path} is empty, but {record.filled_homes} had files ({advice})"


def _unmounted_reason(root: VolumeRoot, record: Record, *, is_usable: bool = True) -> str | None:
    former = None if root.is_local else record.mounts.get(str(root.path))
    if former is None or mount_types().get(former.point, "autofs") != "autofs":
        return None
    if is_usable and not is_remote(former.kind) and _has_files(root.path):
        return None  # The operator has moved the files off that disk.
    return f"{former.point} ({former.kind}) is not mounted (mount it, or give the volume the option `local`)"


def _mount_of(path: Path) -> Mount:
    kinds = mount_types()
    real = path.resolve()
    point = next((str(parent) for parent in (real, *real.parents) if str(parent) in kinds), "/")
    return Mount(point, kinds.get(point, ""))


def _has_files(path: Path) -> bool:
    try:
        with os.scandir(path) as entries:
            return any(entry.name not in NOT_DATA for entry in entries)
    except PermissionError:  # Only a file server denies root, and it does so to hide the names of its users.
        return True


def _describe(root: VolumeRoot, mount: Mount, record: Record) -> Directory:
    """Return the identity of a root's directory. An empty one gets no marker, because it may be a mount point."""
    inode = root.path.stat().st_ino
    is_on_server = is_remote(mount.kind)
    has_files = _has_files(root.path) and (is_on_server or inode != record.empty_homes_inode)
    marker = root.path / MARKER
    identity = ""
    with suppress(OSError):  # Without a marker, hosts compare the inode number and the source.
        if has_files and root.writable and not os.path.lexists(marker):
            with marker.open("x") as file:
                os.fchmod(file.fileno(), 0o444)
                file.write(f"{secrets.token_hex(8)} {os.fstat(file.fileno()).st_ino}")
        with open(os.open(marker, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK), "rb") as stored:
            identity = _identity(stored.read(64), os.fstat(stored.fileno()).st_ino)
    sources = _sources(root.path, mount) if is_on_server and not identity else frozenset()
    return Directory(identity, inode, is_on_server, has_files, sources)


def _sources(path: Path, mount: Mount) -> frozenset[int]:
    entry = {entry.point: entry for entry in list_mounts()}.get(mount.point)
    if entry is None:  # It has just been unmounted.
        return frozenset()
    return shared_homes.source_digests(entry.source, entry.options, os.path.relpath(path.resolve(), mount.point))


def _identity(content: bytes, inode: int) -> str:
    """Return `Directory.marker`. A marker contains its inode number, which all clients see and a copy does not keep."""
    if not content:
        return ""
    suffix = "" if content.endswith(b" %d" % inode) else f"+{inode:x}"
    return f"{zlib.crc32(content):x}{suffix}"


class HostVolumes:
    """The state of one node's host volumes. The constructor blocks.

    `path` is the file of its `Record`. `has_known_homes` returns whether the cluster has seen the home of a site.
    """

    def __init__(
        self,
        node: str,
        config: HostConfig,
        path: Path,
        notify: Callable[[Sequence[Notice]], None],
        has_known_homes: Callable[[], bool],
    ) -> None:
        self._node = node
        self._config = config
        self._has_known_homes = has_known_homes
        self.roots = config.roots()
        """The volumes that this node should provide. The dictionary changes with the cluster's settings."""
        self.revision = 0
        """It increases with each change of `roots`."""
        self._path = path
        self._notify = notify
        self._record = self._saved = read_record(path)
        self._machine: Scheduler | None = None
        self._locks: dict[str, trio.Lock] = defaultdict(trio.Lock)
        self._saving = trio.Lock()
        self._homes: Directory | None = None
        self._other_homes: dict[str, Directory] = {}
        self._difference = Difference()
        self.errors: dict[str, str] = {}
        """The reason why each unavailable volume is not offered."""
        self.devices: dict[str, int] = {}
        """The `VolumeRoot.device` of each volume at its last successful check."""
        for name, root in self.roots.items():
            self._set_error(name, unavailable_reason(root, self._record))
        config.settings.subscribe(lambda _: self._apply_settings())

    def _apply_settings(self) -> None:
        roots = self._config.roots()
        changed = [name for name in {*roots, *self.roots} if roots.get(name) != self.roots.get(name)]
        for name in changed:
            self.revision += 1
            self.roots.pop(name, None)
            self.errors.pop(name, None)
            self.devices[name] = -1  # A task that has passed the check of the former path must not mount this one.
            if name in roots:
                self.roots[name] = roots[name]
                self.errors[name] = UNCHECKED
            if name == HOMES:
                self._homes, self._difference = None, Difference()

    def checked_root(self, name: str) -> VolumeRoot:
        """Return a root that opens only on the file system of its last check. Raises VolumeUnavailable."""
        if name not in self.roots:
            raise VolumeUnavailable(f"cannot use volume {name}: node {self._node} does not have it")
        return replace(self.roots[name], device=self.devices.get(name))

    def sharing_nodes(self) -> set[str]:
        """Return this node, and the live ones that offer the shared `homes`."""
        nodes = {self._node}
        for node in self._machine.nodes() if self._machine is not None else ():
            labels = dict(node.report.labels) if node.report is not None and node.state is Membership.ALIVE else {}
            if HOMES in labels.get("volumes", "").split(",") and HOMES_DIFFER not in labels:
                nodes.add(node.name)
        return nodes

    def labels(self) -> dict[str, str]:
        labels = {volume_error_label(name): shorten(reason, REASON_CHARS_MAX) for name, reason in self.errors.items()}
        if self._homes is not None:
            labels[shared_homes.LABEL] = self._homes.to_label()
        if self._difference.excludes_sites:
            labels |= {HOMES_DIFFER: "", HOMES_DIFFERENCE: self._difference.reason}
        return labels

    async def run(self, machine: Scheduler) -> None:
        """Check the volumes until cancelled. A file server that hangs delays only its own volumes."""
        self._machine = machine

        async def watch(name: str) -> None:
            while True:
                await self._check(name)
                await trio.sleep(PERIOD_S)

        while True:
            async with trio.open_nursery() as nursery:
                revision = self.revision
                for name in self.roots:
                    nursery.start_soon(watch, name)
                while self.revision == revision:
                    await self._config.settings.changed.wait()
                nursery.cancel_scope.cancel()

    async def require(self, spec: JobSpec) -> None:
        """Check the host volumes of a task that is about to start. Raises VolumeUnavailable."""
        for name in sorted(self.roots.keys() & {volume.name for volume in spec.files.volumes}):
            await self._require(name, is_shared=name == HOMES and needs_shared_homes(spec))

    async def require_shared_homes(self) -> None:
        """Raise VolumeUnavailable unless this node has the same `homes` as the others now."""
        await self._require(HOMES, is_shared=True)

    async def _require(self, name: str, *, is_shared: bool) -> None:
        await self._check(name)
        if name in self.errors:
            raise VolumeUnavailable(f"cannot use volume {name}: {self.errors[name]}")
        if is_shared and self._difference.excludes_sites:
            raise VolumeUnavailable(f"cannot use volume {name}: {self._difference.reason}")

    async def _check(self, name: str) -> None:
        async with self._locks[name]:
            root = self.roots.get(name)
            if root is None:
                return
            if name == HOMES:  # Read the reports first, so that none is newer than this host's own view.
                self._read_reports()
            try:
                with trio.fail_after(TIMEOUT_S):
                    found = await trio.to_thread.run_sync(self._inspect, root, abandon_on_cancel=True)
            except trio.TooSlowError:
                found = f"{root.path}: it has not responded for {TIMEOUT_S:g} s"
            except OSError as error:
                found = f"{root.path}: {error.strerror}"
            if self.roots.get(name) != root:  # The result describes a former setting.
                return
            if isinstance(found, str):
                self._set_error(name, found)
                return
            self._set_error(name, None)
            self.devices[name] = found.device
            self._remember_mount(root, found.mount)
            if found.homes is not None:
                self._compare(found.homes)
                if found.homes.has_files:
                    self._record = replace(self._record, filled_homes=found.real_path)
        await self._save()

    def _inspect(self, root: VolumeRoot) -> _Found | str:
        """Return the state of a root, or the reason why it is unavailable."""
        if reason := unavailable_reason(root, self._record):
            return reason
        device = root.path.stat().st_dev
        mount = _mount_of(root.path)
        homes = _describe(root, mount, self._record) if root.name == HOMES and not root.is_local else None
        if homes is not None and self._has_known_homes() and not _has_files(root.path):
            # A new or restored host has no record of its own, and all hosts can lack the mount.
            advice = "mount or restore them, or create any file in it to start without them"
            return f"{root.path} is empty, but had homes ({advice})"
        found = _Found(device, mount, homes, os.path.realpath(root.path))
        return _unmounted_reason(root, self._record) or found  # It may be unmounted by now.

    def _remember_mount(self, root: VolumeRoot, mount: Mount) -> None:
        mounts = {path: other for path, other in self._record.mounts.items() if path != str(root.path)}
        # The root file system cannot be absent, and an automounter mounts its directories on demand.
        if mount.point != "/" and mount.kind != "autofs":
            mounts[str(root.path)] = mount
        self._record = replace(self._record, mounts=mounts)

    def _compare(self, homes: Directory) -> None:
        self._homes = homes
        self._set_difference(shared_homes.compare(homes, self._other_homes))
        is_empty = self._difference.excludes_sites and not homes.has_files and not homes.is_remote
        if self._other_homes:  # After a restart, the other hosts' reports may not have arrived yet.
            self._record = replace(self._record, empty_homes_inode=homes.inode if is_empty else None)

    async def _save(self) -> None:
        async with self._saving:
            if self._record == self._saved:
                return
            record = self._record
            try:
                await trio.to_thread.run_sync(write_durably, self._path, msgspec.json.encode(record))
            except OSError as error:  # The volumes themselves are usable.
                log.warning("cannot record the state of the host volumes", why=str(error))
            self._saved = record

    def _read_reports(self) -> None:
        """Update the other hosts' directories. That of a failed host still counts, because its files still exist."""
        directories = {}
        for node in self._machine.nodes() if self._machine is not None else ():
            labels = dict(node.report.labels) if node.report is not None else None
            if labels is None or FAILOVER_LABEL in labels:
                directories[node.name] = self._other_homes.get(node.name)
            elif shared_homes.LABEL in labels and node.name != self._node:
                directories[node.name] = Directory.from_label(labels[shared_homes.LABEL])
        self._other_homes = {node: directory for node, directory in directories.items() if directory is not None}

    def _set_error(self, name: str, reason: str | None) -> None:
        if reason and reason != self.errors.get(name):
            self._report(NoticeKind.VOLUME_UNAVAILABLE, f"host volume {name} is unavailable: {reason}")
            self.errors[name] = reason
        elif not reason and name in self.errors:
            again = "" if self.errors.pop(name) == UNCHECKED else " again"
            self._report(NoticeKind.VOLUME_AVAILABLE, f"host volume {name} is available{again}")

    def _set_difference(self, difference: Difference) -> None:
        former, self._difference = self._difference, difference
        if difference.reason and difference != former:
            effect = "gets no sites" if difference.excludes_sites else "serves sites from other files"
            advice = "Mount the shared file system, or give the volume the option `local`"
            if self._homes is not None and self._homes.has_files and not self._homes.marker:
                advice += f". If it is shared, write a random text to its file {MARKER} on the file server"
            text = f"host volume {HOMES} is not shared, so this node {effect}: {difference.reason}. {advice}"
            self._report(NoticeKind.VOLUME_UNSHARED, text)
        elif former.reason and not difference.reason:
            self._report(NoticeKind.VOLUME_AVAILABLE, f"host volume {HOMES} no longer differs from the other hosts'")

    def _report(self, kind: NoticeKind, text: str) -> None:
        (log.info if kind is NoticeKind.VOLUME_AVAILABLE else log.warning)(text)
        self._notify([Notice(kind, text, node=self._node)])

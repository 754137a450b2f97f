"""Manage user volumes. Each is a directory on one node, and every task that uses it runs there.

A job creates a user volume by naming a volume that no operator has defined. The volume is assigned to a node that has
quota and could run the job. scheduler/volume_claims.py decides between concurrent requests.

Without etcd, both sides of a network partition can create a volume with the same name. A host that was given up can
also return. The newer registry entry then wins, and the other node renames its directory to a separate volume.

Once a volume's directory exists, its node marks the entry as created on all nodes. If the directory is absent later
or an empty one has replaced it, because the host was reinstalled or a disk is not mounted, the volume is missing. Its
tasks then wait until the directory is back or the owner removes the volume.
"""

import os
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import (
    Busy,
    Conflict,
    DiskFull,
    InvalidValue,
    LedgerUnreachable,
    OutcomeUnknown,
    PeerError,
    VolumeUnavailable,
)
from node.host.mounts.directory_quota import create_with_quota, rename_in_place
from node.host.mounts.volumes import VolumeError
from node.peers.method import TEXT, Method, flag, msgpack
from node.peers.rpc import Peers
from node.store.kinds import version_of
from node.volumes import directories, staging, subdirectories
from node.volumes.names import user_volume_nodes
from node.volumes.placement import CHECK_QUOTA_METHOD, TIMEOUT_S, VolumePlacement
from node.volumes.quota_setting import VolumeQuota
from node.volumes.quotas import PER_OWNER_DIVISOR, VolumeQuotas, quota_refusal
from node.volumes.registry import UserVolume, VolumeRegistry
from node.volumes.root_limits import RootLimits, is_limited
from scheduler.model.events import VolumesMoved
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.settings import AnySetting
from scheduler.model.spec.files import VOLUME_UNAVAILABLE
from scheduler.model.task import Allocation
from scheduler.scheduler import Scheduler
from scheduler.settings.job_policy import NODE
from scheduler.volume_claims import VolumeClaim

CLAIM_METHOD = Method("volumes.claim", msgpack(list[UserVolume]), msgpack(list[UserVolume]))
MISSING_METHOD = Method("volumes.missing", msgpack(list[UserVolume]), msgpack(list[UserVolume]))
ABSENT_METHOD = Method("volumes.absent", TEXT, flag(b"1"))
"""Takes an owner and a path, separated by a NUL."""
MEASURE_S = 60.0

log = logs.get("volumes")


class VolumeLocked(Conflict):
    """Another activity is using a volume."""


class UserVolumes:
    """Manages user volumes on one node.

    `directory` holds the volumes that are stored here. `bytes_max` is the quota from this node's configuration.
    `default_bytes` is its quota while the cluster's settings have none.
    `notify` records events. `has_disk` is false on a failover agent, which has the name of a failed node but none of
    its volumes.
    """

    def __init__(
        self,
        registry: VolumeRegistry,
        quotas: VolumeQuotas,
        directory: Path,
        bytes_max: int,
        peers: Peers,
        notify: Callable[[list[Notice]], object],
        *,
        has_disk: bool = True,
        default_bytes: int = 0,
    ) -> None:
        self.registry = registry
        self.quotas = quotas
        self.placement = VolumePlacement(registry, peers)
        self.has_disk = has_disk
        self._machine: Scheduler | None = None
        self._notify = notify
        self._sleep_scope = trio.CancelScope()
        self._moved: Callable[[VolumesMoved], None] = lambda event: None
        self.sizes: Mapping[str, int] = {}
        """The last measured size of each local volume, by OWNER/NAME."""
        self.directory = directory
        self.root_limits = RootLimits(directory)
        self._configured = [VolumeQuota(size_bytes_max=bytes_max)] if bytes_max else []
        self._default = [VolumeQuota(size_bytes_max=default_bytes)] if default_bytes else []
        self._applied_limits: dict[str, int] = {}
        """The file system quota that was last requested for each user."""
        self._missing: set[UserVolume] = set()
        """The missing volumes of this node for which an event was recorded."""
        self._locks: list[tuple[str, str, bool]] = []
        """The key of each volume that a transfer is using, the activity, and whether it excludes tasks."""
        self._interruptible: dict[tuple[str, str], trio.CancelScope] = {}
        self._is_refreshed = False
        """Whether the registry was compared with another node's since the agent started."""
        self._peers = peers
        registry.table.watch(self._on_changed)
        peers.register(MISSING_METHOD, self._on_missing)
        peers.register(ABSENT_METHOD, self._on_absent)
        peers.register(CLAIM_METHOD, self._on_claim)
        peers.register(CHECK_QUOTA_METHOD, self._on_check_quota)

    # --- Jobs that use volumes

    async def plan(self, machine: Scheduler, owner: str, spec: JobSpec, planned: Mapping[str, str]) -> dict[str, str]:
        """Choose a node for each new volume of a spec that `resolve_names` returned. Nothing is created.

        `planned` holds the choices for earlier jobs of the same request. The result is empty while no node could run
        the job. Raises InvalidValue, InvalidSpec, Conflict or Busy if the volumes cannot be created.
        """
        names = spec.files.personal_volumes
        if not names or not user_volume_nodes(machine):
            return {}
        if "" in names:
            raise InvalidValue("files.volumes.folder", "", "Specify the name of a volume, such as own/data.")
        await self.refresh_if_unknown(owner, names)
        nodes = {name: self.registry.node_of(owner, name) or planned.get(name, "") for name in names}
        assigned_nodes = sorted({node for node in nodes.values() if node})
        if len(assigned_nodes) > 1:
            where = ", ".join(f"{name} is on {node}" for name, node in nodes.items() if node)
            raise InvalidValue(
                "files.volumes",
                next(name for name, node in nodes.items() if node and node != assigned_nodes[0]),
                f"All of a job's volumes must be on the same node, but {where}. To move a volume, run "
                "`fofoca volume move NAME NODE`.",
            )
        new_volumes = [name for name, node in nodes.items() if not node and name not in spec.files.external_volumes]
        if not new_volumes:
            return {}
        self.registry.check_limits(owner, len(planned) + len(new_volumes))
        node = assigned_nodes[0] if assigned_nodes else await self.placement.choose(machine, owner, spec)
        return dict.fromkeys(new_volumes, node) if node else {}

    async def create(self, owner: str, planned: Mapping[str, str]) -> None:
        """Register the volumes that `plan` chose nodes for. Raises Busy if a limit was reached in the meantime.

        If a concurrent request put one of them on another node, the volumes that were planned beside it follow.
        """
        actual_nodes: dict[str, str] = {}
        for name, node in planned.items():
            actual_nodes[node] = await self._claim(owner, name, actual_nodes.get(node, node))

    async def prepare(self, owner: str, spec: JobSpec) -> None:
        """Prepare a task's volumes on this node, and register those that are new.

        The task never gets an empty directory in place of existing data. Raises VolumeUnavailable if a volume is
        missing, is on another node or cannot be created here.
        """
        me = self._peers.name
        names = spec.files.personal_volumes
        if names:
            with _as_unavailable():
                self._require_disk()
        if not all(self.is_present(owner, name) for name in names):
            with _as_unavailable():
                await self._refresh_unless_missing(owner, names)
        for name in names:
            if activity := self._exclusive_activity(owner, name):
                raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {name} is being {activity}")
            if name in spec.files.external_volumes and not self.registry.node_of(owner, name):
                raise VolumeUnavailable(
                    f"{VOLUME_UNAVAILABLE}: the external volume {name} is missing; "
                    f"create it with `fofoca volume import {name}`"
                )
        for name in names:
            if not self.registry.node_of(owner, name):
                with _as_unavailable():
                    self.check_quota(owner)
            with _as_unavailable():
                node = await self.register_here(owner, name)
            if node != me:
                advice = "if the task keeps waiting, restart its service or submit its job again"
                raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {name} is now on {node}; {advice}")
            entry = self.registry.get(owner, name)
            if entry is not None and self._report_if_missing(entry):
                raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {_describe_missing(entry)}")
        if names:
            self._check_subdirectories(owner, spec)
            await self.apply_quota(owner)
            await self._check_root_size(owner, spec)

    async def _check_root_size(self, owner: str, spec: JobSpec) -> None:
        """Raise VolumeError if a task's root volume exceeds its limit."""
        if is_limited(spec):
            key = f"{owner}/{spec.files.root_volume}"
            size_bytes = await directories.size_of(self.directory / key)
            self.sizes = {**self.sizes, key: size_bytes}  # `fofoca container start` explains a refusal with it.
            self.root_limits.admit(spec, size_bytes)

    async def apply_quota(self, owner: str) -> None:
        """Make the file system enforce a user's quota, if it can."""
        settings = self._settings()
        quotas = [quota.size_bytes_max for quota in self._local_quotas() if quota.applies_to(owner, settings)]
        if not quotas:
            return
        limit = max(quotas) // PER_OWNER_DIVISOR
        if self._applied_limits.get(owner) != limit:
            if not await trio.to_thread.run_sync(create_with_quota, self.directory / owner, limit):
                log.info("the file system does not enforce a quota on a user's volumes", owner=owner)
            self._applied_limits[owner] = limit

    def _check_subdirectories(self, owner: str, spec: JobSpec) -> None:
        """Raise VolumeError for a subdirectory that does not exist and must not be created."""
        for mount in subdirectories.mounts(spec):
            if not subdirectories.may_create(spec) and subdirectories.is_absent(self.directory, owner, mount.folder):
                raise VolumeError(subdirectories.describe_absent(mount, spec))

    async def subdirectory_warnings(self, owner: str, spec: JobSpec) -> list[WarningText]:
        """Return a warning for each subdirectory that a resolved spec mounts and its existing volume lacks."""
        warnings = []
        for mount in subdirectories.mounts(spec):
            node = self.registry.node_of(owner, mount.folder.partition("/")[0])
            if not node:
                continue
            try:
                if await self._peers.call(node, ABSENT_METHOD, f"{owner}\0{mount.folder}", TIMEOUT_S):
                    warnings.append(as_advice(subdirectories.describe_absent(mount, spec)))
            except (PeerError, Busy) as error:
                log.info("cannot check whether a volume has a directory", node=node, why=str(error))
        return warnings

    async def _on_absent(self, sender: str, request: str) -> bool:
        owner, _, path = request.partition("\0")
        return subdirectories.is_absent(self.directory, owner, path)

    async def describe_missing(self, owner: str, spec: JobSpec) -> str:
        """Describe the first of a job's volumes that is missing on its node, or return "" if none is known to be."""
        for entry in filter(None, (self.registry.get(owner, name) for name in spec.files.personal_volumes)):
            try:
                if await self._peers.call(entry.node, MISSING_METHOD, [entry], TIMEOUT_S):
                    return _describe_missing(entry)
            except (PeerError, Busy) as error:
                log.info("cannot check whether a volume is missing", node=entry.node, why=str(error))
        return ""

    async def _on_missing(self, sender: str, entries: list[UserVolume]) -> list[UserVolume]:
        return [entry for entry in entries if self.is_missing(entry)]

    async def mark_created(self, owner: str, spec: JobSpec) -> None:
        """Record on all nodes that the volumes of a task that has just started hold data."""
        await self.mark_entries_created(self.registry.get(owner, name) for name in spec.files.personal_volumes)

    async def mark_entries_created(self, entries: Iterable[UserVolume | None], *, replaced: bool = False) -> None:
        """Record on all nodes which directories hold the local volumes among `entries`. See `directories.record`."""
        local_volumes = [volume for volume in entries if volume is not None and volume.node == self._peers.name]
        unrecorded = [volume for volume in local_volumes if not directories.is_recorded(self.directory, volume)]
        if not unrecorded:
            return
        marked = await trio.to_thread.run_sync(
            lambda: directories.record(self.directory, unrecorded, replaced=replaced)
        )
        if marked:
            await self.registry.offer(marked)

    async def refresh_if_unknown(self, owner: str, names: Sequence[str]) -> None:
        """Fetch the other nodes' registries once before a volume is taken to be new. May raise Conflict."""
        if not self._is_refreshed and not all(self.registry.node_of(owner, name) for name in names):
            await self._refresh()

    async def _refresh_unless_missing(self, owner: str, names: Sequence[str]) -> None:
        """Refresh the registry, but not on each retry of a task that waits for a missing volume."""
        if not any(self.registry.get(owner, name) in self._missing for name in names):
            await self._refresh()

    async def _refresh(self) -> None:
        """Merge the other nodes' registries, because a reinstalled host starts with an empty one.

        Raises Conflict if the registry is empty and other nodes are alive, but none responds.
        """
        if await self.registry.store.refresh():
            self._is_refreshed = True
        elif not self.registry.table.entries():
            raise Conflict("cannot check whether the volume exists: the other nodes do not respond; try again")

    async def register_here(self, owner: str, name: str) -> str:
        """Assign a volume to this node unless it exists, and return its node."""
        return self.registry.node_of(owner, name) or await self._claim(owner, name, self._peers.name)

    async def _claim(self, owner: str, name: str, node: str) -> str:
        """Assign a new volume to `node` unless it has been assigned meanwhile, and return its node."""
        providers = user_volume_nodes(self._machine) if self._machine is not None else []
        claim = VolumeClaim(f"{owner}/{name}", self._peers.name, providers)
        while (arbiter := claim.recipient) not in ("", self._peers.name):
            proposed = self.registry.next_entry(owner, name, node, time.time())
            try:
                response = await self._peers.call(arbiter, CLAIM_METHOD, [proposed], TIMEOUT_S)
            except PeerError as error:
                log.info("cannot reach the arbiter of a new volume", node=arbiter, why=str(error))
                claim.on_unreachable()
            else:
                self.registry.merge(response)
                claim.on_response(self.registry.node_of(owner, name))
        if arbiter:
            await self._register(owner, name, node)
        return self.registry.node_of(owner, name) or node

    async def _register(self, owner: str, name: str, node: str) -> None:
        registry = self.registry
        await registry.table.update(
            f"{owner}/{name}",
            lambda old: old if registry.node_of(owner, name) else registry.next_entry(owner, name, node, time.time()),
        )

    # --- Changes

    async def _on_claim(self, sender: str, entries: list[UserVolume]) -> list[UserVolume]:
        (proposed,) = entries
        try:
            await self._register(proposed.owner, proposed.name, proposed.node)
        except (LedgerUnreachable, DiskFull) as error:
            raise Busy(str(error)) from None
        return [entry for entry in self.registry.table.entries() if entry.key == proposed.key]

    async def commit_move(self, entry: UserVolume, moved: UserVolume) -> None:
        """Replace a volume's entry. Raises Conflict if it has changed, or an error of `Store.commit`."""

        def decide(current: UserVolume | None) -> UserVolume:
            if version_of(current) != entry.version:
                raise Conflict("the volume was deleted or replaced during the move")
            return moved

        await self.registry.table.update(entry.key, decide)

    def follow(self, machine: Scheduler, moved: Callable[[VolumesMoved], None]) -> None:
        """Report the locations of all volumes to the scheduler, now and on every change."""
        self._machine = machine
        self.placement.machine = machine
        self._moved = moved
        moved(_locations(self.registry.table.entries()))

    def _on_changed(self, former: UserVolume | None, entry: UserVolume) -> None:
        self._moved(_locations([entry]))
        if former is not None and former.node == self._peers.name != entry.node:
            self._sleep_scope.cancel()
        self._report_if_missing(entry)

    # --- Local volumes

    def are_offered(self) -> bool:
        """Return whether this node has a quota for user volumes or still stores some."""
        return bool(self.sizes or self._missing or self._local_quotas())

    def missing_keys(self) -> list[str]:
        """Return the keys of this node's volumes that were missing at their last check."""
        return sorted(entry.key for entry in self._missing if self.registry.get(entry.owner, entry.name) == entry)

    def is_missing(self, entry: UserVolume) -> bool:
        """Return whether a volume was created on this node and its directory is absent or replaced by an empty one."""
        is_local = self.has_disk and entry.node == self._peers.name
        return entry.created and is_local and not directories.is_present(self.directory, entry)

    def is_present(self, owner: str, name: str) -> bool:
        """Return whether a volume is registered and this node has its directory."""
        entry = self.registry.get(owner, name)
        return entry is not None and directories.is_present(self.directory, entry)

    def _require_disk(self) -> None:
        if not self.has_disk:
            raise Conflict(f"the host of {self._peers.name} is unreachable")

    def require_present(self, owner: str, name: str) -> None:
        """Raise Conflict if this node should have a volume's files and does not."""
        self._require_disk()
        entry = self.registry.get(owner, name)
        if entry is not None and self._report_if_missing(entry):
            raise Conflict(f"The volume {_describe_missing(entry)}.")

    def users(self, owner: str, name: str) -> list[Allocation]:
        """Return the tasks that mount a local volume. Those that started before it was renamed use its former name."""
        entry = self.registry.get(owner, name)
        names = {name}
        if entry is not None and self.registry.is_superseded(owner, entry.former_name, entry.node):
            names.add(entry.former_name)
        allocations = self._machine.allocations() if self._machine is not None else []
        return [
            allocation
            for allocation in allocations
            if allocation.owner == owner and names & {*allocation.spec.files.personal_volumes}
        ]

    def require_unused(self, owner: str, name: str) -> None:
        """Raise Conflict if a task mounts a local volume."""
        if users := [f"{allocation.spec.name} (task {allocation.id})" for allocation in self.users(owner, name)]:
            raise Conflict(f"The volume {name} is in use by {abbreviate_list(users, 5)}. Stop those tasks first.")

    @contextmanager
    def locked(self, owner: str, name: str, activity: str, *, exclusive: bool = True) -> Iterator[None]:
        """Reserve a volume for an `activity` such as "imported". Raises Conflict if another one is in the way.

        While the lock is exclusive, no task starts on the volume.
        """
        key = f"{owner}/{name}"
        lock = (key, activity, exclusive)
        for held_key, held_activity, is_exclusive in self._locks:
            if held_key == key and (exclusive or is_exclusive):
                if scope := self._interruptible.get((key, held_activity)):
                    scope.cancel()
                    continue
                raise VolumeLocked(
                    f"The volume {name} is being {held_activity}. Try again when that has finished. If its command was "
                    "killed, the volume is released within a minute.",
                    code="try-again",
                )
        self._locks.append(lock)
        try:
            yield
        finally:
            self._locks.remove(lock)

    @contextmanager
    def interruptible(self, key: str, activity: str, scope: trio.CancelScope) -> Iterator[None]:
        """During the block, cancel `scope` instead of refusing a lock because of an activity that only reads."""
        self._interruptible[key, activity] = scope
        try:
            yield
        finally:
            del self._interruptible[key, activity]

    def _exclusive_activity(self, owner: str, name: str) -> str:
        """Return the activity that keeps tasks off a volume, or "".

        Locks do not survive a restart of the agent, so an unfinished import is recognized by its staging file.
        """
        for key, activity, exclusive in self._locks:
            if exclusive and key == f"{owner}/{name}":
                return activity
        if os.path.exists(self.directory / owner / (staging.CREATING + name)):
            return "imported"
        return ""

    def measure_soon(self) -> None:
        """Measure the local volumes without waiting for the next interval."""
        self._sleep_scope.cancel()

    def _install_if_received(self, entry: UserVolume) -> None:
        """Complete a move to this node that its source has committed."""
        received = staging.received_path(self.directory, entry)
        if entry.moved_from and self.is_missing(entry) and received.exists():
            try:
                staging.install(received, self.directory / entry.key)
            except OSError as error:
                log.error("cannot install a volume that was moved here", volume=entry.key, why=str(error))

    def has_directory(self, owner: str, name: str) -> bool:
        """Return whether any directory exists at the volume's path on this node."""
        return os.path.isdir(self.directory / owner / name)

    def _report_if_missing(self, entry: UserVolume) -> bool:
        """Return whether a volume is missing, and record an event the first time that it is."""
        self._install_if_received(entry)
        if self.registry.get(entry.owner, entry.name) != entry or not self.is_missing(entry):
            self._missing.discard(entry)
            return False
        if entry not in self._missing:
            self._missing.add(entry)
            log.error("a volume is missing", directory=str(self.directory / entry.key))
            text = f"volume {_describe_missing(entry)}"
            self._notify([Notice(NoticeKind.VOLUME_MISSING, text, node=entry.node, owner=entry.owner)])
        return True

    def _local_quotas(self) -> list[VolumeQuota]:
        if not self.quotas.settings():  # Otherwise the default would undo the operator's choice of nodes and users.
            return self._configured + self._default
        me = self._machine.node_status(self._peers.name) if self._machine is not None else None
        if me is None or me.report is None:
            return self._configured
        return self._configured + self.quotas.for_node({NODE: me.name, **dict(me.report.labels)})

    def _settings(self) -> dict[str, AnySetting]:
        return dict(self._machine.settings()) if self._machine is not None else {}

    async def remove(self, owner: str, name: str) -> None:
        """Delete an unused local volume and its contents. May raise Conflict or OSError."""
        with self.locked(owner, name, "deleted"):
            await self.forget(owner, name)  # first, so that a refusal leaves the files
            trash = staging.set_aside(self.directory / owner / name)
        await trio.to_thread.run_sync(staging.delete, trash)

    async def forget(self, owner: str, name: str, last_node: str = "") -> None:
        """Remove a volume from the registry on all nodes. `last_node` defaults to the volume's node."""
        last_node = last_node or self.registry.node_of(owner, name)
        tombstone = UserVolume(owner, name, node="", version=0, moved_from=last_node)
        await self.registry.table.put(tombstone, frees_space=True)

    async def _on_check_quota(self, sender: str, owner: str) -> None:
        self.check_quota(owner)

    def check_quota(self, owner: str) -> None:
        """Raise Conflict if a user, or all users together, have reached their quota on this node."""
        self._require_disk()
        usage: Counter[str] = Counter()
        for key, size in self.sizes.items():
            volume_owner, _, _ = key.partition("/")
            usage[volume_owner] += size
        if reason := quota_refusal(self._local_quotas(), owner, usage, self._settings()):
            raise Conflict(reason)

    async def run(self) -> None:
        """Rename superseded volumes and measure the others, periodically and whenever a volume leaves this node."""
        while True:
            self._sleep_scope = trio.CancelScope()
            paths = await trio.to_thread.run_sync(directories.volume_paths, self.directory, abandon_on_cancel=True)
            for path in paths:
                try:
                    await self._rename_if_superseded(path)
                except OSError as error:
                    log.warning("cannot rename a superseded volume", folder=str(path), why=str(error))
            await self._reconcile()
            self.sizes = await directories.sizes(self.directory)
            with self._sleep_scope:
                await aligned_sleep(MEASURE_S)

    async def _reconcile(self) -> None:
        """Report this node's missing volumes.

        Mark the volumes that exist as created, which also covers volumes from earlier releases.
        """
        local_volumes = [volume for volume in self.registry.table.entries() if volume.node == self._peers.name]
        changed = await trio.to_thread.run_sync(
            lambda: [volume for volume in local_volumes if not directories.is_recorded(self.directory, volume)]
        )
        for entry in {*self._missing, *changed}:
            self._report_if_missing(entry)
        await self.mark_entries_created(changed)

    async def set_aside(self, path: Path) -> UserVolume:
        """Turn the directory of a volume into a separate volume, and return its entry."""
        siblings = os.listdir(path.parent)
        entry = self.registry.renamed_entry(path.parent.name, path.name, self._peers.name, siblings, time.time())
        await self.registry.offer([entry])  # first, or the directory could be left without an entry
        await trio.to_thread.run_sync(rename_in_place, path, entry.name)
        return entry

    async def _rename_if_superseded(self, path: Path) -> None:
        """Rename a directory that is no longer the volume of its name. Tasks that have it mounted are not affected."""
        owner = path.parent.name
        name = path.name
        me = self._peers.name
        if self._exclusive_activity(owner, name):
            return
        if not self.registry.is_superseded(owner, name, me) or name not in os.listdir(path.parent):
            return
        entry = await self.set_aside(path)
        current_node = self.registry.node_of(owner, name)
        if current_node:
            reason = f"was created twice or restored, and the one on {current_node} is used"
        else:
            reason = f"was deleted while {me} still had its files"
        text = f"volume {name} {reason}; the files on {me} are now volume {entry.name}"
        self._notify([Notice(NoticeKind.VOLUME_RENAMED, text, node=me, owner=owner)])


def _locations(entries: Sequence[UserVolume]) -> VolumesMoved:
    moved_from = {entry.key: entry.moved_from if entry.node else "" for entry in entries}
    return VolumesMoved({entry.key: entry.node for entry in entries}, moved_from)


@contextmanager
def _as_unavailable() -> Iterator[None]:
    """Turn a refusal into VolumeUnavailable, so that the task waits instead of failing."""
    try:
        yield
    except (Conflict, LedgerUnreachable, OutcomeUnknown) as error:
        raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {error}") from None


def _describe_missing(entry: UserVolume) -> str:
    return (
        f"{entry.name} is missing on {entry.node}; mount its disk, run `fofoca volume restore {entry.name}`, "
        f"or give up its data with `fofoca volume rm --lost {entry.name}`"
    )

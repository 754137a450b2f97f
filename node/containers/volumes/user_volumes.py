"""Manage user volumes. Each is a directory on one node, and every task that uses it runs there.

A job creates a user volume by naming a volume that no operator has defined. The volume is assigned to a node that has
quota and could run the job. An arbiter node, chosen by hashing the name, decides between concurrent requests.

Both sides of a network partition can create a volume with the same name, and a host that was given up can return. The
newer registry entry then wins, and the other node renames its directory to a separate volume.

Once a volume's directory exists, its node marks the entry as created on all nodes. If the directory is absent later,
because the host was reinstalled or a disk is not mounted, the volume is missing. Its tasks then wait until the
directory is back or the owner removes the volume.
"""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path

import trio
from msgspec.structs import replace

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import Busy, Conflict, InvalidValue, PeerError, PeerUnreachable, VolumeUnavailable
from node.base.host.durable_file import closing_fd
from node.base.host.mounts.directory_quota import create_with_quota, rename_in_place
from node.base.host.mounts.volumes import NAME
from node.containers.volumes.quotas import PER_OWNER_DIVISOR, QuotaEntry, VolumeQuota, VolumeQuotas, quota_refusal
from node.containers.volumes.registry import UserVolume, VolumeRegistry, decode
from node.peers.rpc import Peers, call_all
from node.peers.shared_map import MapExchange, encode
from scheduler.model.events import VolumesMoved
from scheduler.model.external_volumes import is_external
from scheduler.model.job import JobSpec, Operator
from scheduler.model.notice import Notice, NoticeKind
from scheduler.model.settings import AnySetting
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, VOLUME_UNAVAILABLE, Volume
from scheduler.model.volume_jobs import is_volume_helper
from scheduler.scheduler import Scheduler
from scheduler.services.projects import project_of
from scheduler.settings.job_policy import NODE
from scheduler.sites.rendezvous import rendezvous_choice

SYNC_METHOD, CLAIM_METHOD, CHECK_QUOTA_METHOD, SYNC_QUOTAS_METHOD = (
    "volumes.tell",
    "volumes.claim",
    "volumes.room",
    "volumes.rooms",
)
MISSING_METHOD = "volumes.missing"
TIMEOUT_S = 2.0
MEASURE_S = 60.0

log = logs.get("volumes")


class UserVolumes:
    """Manages user volumes on one node.

    `directory` holds the volumes that are stored here. `bytes_max` is the quota from this node's configuration.
    `notify` records events. `has_disk` is false on a failover agent, which has the name of a failed node but none of
    its volumes.
    """

    def __init__(
        self, registry: VolumeRegistry, quotas: VolumeQuotas, directory: Path, bytes_max: int, peers: Peers,
        alive: Callable[[], Iterable[str]], notify: Callable[[list[Notice]], object], *, has_disk: bool = True,
    ) -> None:  # fmt: skip
        self.registry, self.quotas = registry, quotas
        self.has_disk = has_disk
        self._machine: Scheduler | None = None
        self._notify = notify
        self._sleep_scope = trio.CancelScope()
        self._moved: Callable[[VolumesMoved], None] = lambda event: None
        self.sizes: Mapping[str, int] = {}
        """The last measured size of each local volume, by OWNER/NAME."""
        self._directory = directory
        self._configured = [VolumeQuota(size_bytes_max=bytes_max)] if bytes_max else []
        self._applied_limits: dict[str, int] = {}
        """The file system quota that was last requested for each user."""
        self._missing: set[UserVolume] = set()
        """The missing volumes of this node for which an event was recorded."""
        self._is_refreshed = False
        """Whether the registry was compared with another node's since the agent started."""
        self._peers, self._alive = peers, alive
        self._registry_exchange = MapExchange(registry, SYNC_METHOD, peers, alive, self._on_merged)
        self._quota_exchange = MapExchange(quotas, SYNC_QUOTAS_METHOD, peers, alive)
        peers.register(MISSING_METHOD, self._on_missing)
        peers.register(CLAIM_METHOD, self._on_claim)
        peers.register(CHECK_QUOTA_METHOD, self._on_check_quota)

    # --- Jobs that use volumes

    @staticmethod
    def resolve_names(machine: Scheduler, spec: JobSpec) -> JobSpec:
        """Return `spec` with the volumes that no operator defined rewritten as user volumes. May raise InvalidValue."""
        offered = set(chain.from_iterable(_offers(machine).values()))
        if PERSONAL_VOLUMES_ROOT not in offered or all(each.name in offered for each in spec.files.volumes):
            return spec
        project = project_of(spec)
        volumes = tuple(each if each.name in offered else _as_user_volume(each, project) for each in spec.files.volumes)
        return replace(spec, files=replace(spec.files, volumes=volumes))

    async def plan(self, machine: Scheduler, owner: str, spec: JobSpec, planned: Mapping[str, str]) -> dict[str, str]:
        """Choose a node for each new volume of a spec that `resolve_names` returned. Nothing is created.

        `planned` holds the choices for earlier jobs of the same request. The result is empty while no node could run
        the job. Raises InvalidValue, InvalidSpec, Conflict or Busy if the volumes cannot be created.
        """
        names = spec.files.personal_volumes
        if not names or not _providers(machine):
            return {}
        if "" in names:
            raise InvalidValue("files.volumes.folder", "", "Specify the name of a volume, such as own/data.")
        if not self._is_refreshed and not all(self.registry.node_of(owner, name) for name in names):
            await self._refresh()
        nodes = {name: self.registry.node_of(owner, name) or planned.get(name, "") for name in names}
        if len(known := sorted({node for node in nodes.values() if node})) > 1:
            where = ", ".join(f"{name} is on {node}" for name, node in nodes.items() if node)
            raise InvalidValue(
                "files.volumes",
                next(name for name, node in nodes.items() if node and node != known[0]),
                f"All of a job's volumes must be on the same node, but {where}. To move a volume, export it, delete "
                "it, and run `fofoca volume import --node NODE`.",
            )
        new = [name for name, node in nodes.items() if not node and not is_external(name, spec.placement.labels)]
        if not new:
            return {}
        self.registry.check_limits(owner, len(planned) + len(new))
        node = known[0] if known else await self._choose(machine, owner, spec)
        return dict.fromkeys(new, node) if node else {}

    async def create(self, owner: str, planned: Mapping[str, str]) -> None:
        """Register the volumes that `plan` chose nodes for. Raises Busy if a limit was reached in the meantime.

        If a concurrent request put one of them on another node, the volumes that were planned beside it follow.
        """
        instead: dict[str, str] = {}
        for name, node in planned.items():
            instead[node] = await self._claim(owner, name, instead.get(node, node))

    async def prepare(self, owner: str, spec: JobSpec) -> None:
        """Prepare a task's volumes on this node, and register those that are new.

        The task never gets an empty directory in place of existing data. Raises VolumeUnavailable if a volume is
        missing, is on another node or cannot be created here.
        """
        me, names = self._peers.name, spec.files.personal_volumes
        if names:
            with _as_unavailable():
                self._require_disk()
        if not all(self.registry.get(owner, name) and self.has_directory(owner, name) for name in names):
            with _as_unavailable():
                await self._refresh_unless_missing(owner, names)
        for name in names:
            if is_external(name, spec.placement.labels) and not self.registry.node_of(owner, name):
                raise VolumeUnavailable(
                    f"{VOLUME_UNAVAILABLE}: the external volume {name} is missing; "
                    f"create it with `fofoca volume import {name}`"
                )
        for name in names:
            if not self.registry.node_of(owner, name):
                with _as_unavailable():
                    self._check_quota(owner)
            node = self.registry.node_of(owner, name) or await self._claim(owner, name, me)
            if node != me:
                advice = "if the task keeps waiting, restart its service or submit its job again"
                raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {name} is now on {node}; {advice}")
            if (entry := self.registry.get(owner, name)) is not None and self._report_if_missing(entry):
                raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {_describe_missing(entry)}")
        settings = self._settings()
        quotas = [each.size_bytes_max for each in self._local_quotas() if each.applies_to(owner, settings)]
        if names and quotas and self._applied_limits.get(owner) != (limit := max(quotas) // PER_OWNER_DIVISOR):
            if not await trio.to_thread.run_sync(create_with_quota, self._directory / owner, limit):
                log.info("the file system does not enforce a quota on a user's volumes", owner=owner)
            self._applied_limits[owner] = limit

    async def describe_missing(self, owner: str, spec: JobSpec) -> str:
        """Describe the first of a job's volumes that is missing on its node, or return "" if none is known to be."""
        for entry in filter(None, (self.registry.get(owner, name) for name in spec.files.personal_volumes)):
            try:
                if decode(await self._peers.call(entry.node, MISSING_METHOD, encode((entry,)), TIMEOUT_S)):
                    return _describe_missing(entry)
            except (PeerError, Busy) as error:  # Earlier releases refuse the call.
                log.info("cannot check whether a volume is missing", node=entry.node, why=str(error))
        return ""

    async def _on_missing(self, sender: str, payload: bytes) -> bytes:
        return encode(each for each in decode(payload) if self.is_missing(each))

    async def mark_created(self, owner: str, spec: JobSpec) -> None:
        """Record on all nodes that the volumes of a task that has just started hold data."""
        await self._mark_created(self.registry.get(owner, name) for name in spec.files.personal_volumes)

    async def _mark_created(self, entries: Iterable[UserVolume | None]) -> None:
        new = [each for each in entries if each is not None and each.node == self._peers.name and not each.created]
        if not new:
            return
        stored = await trio.to_thread.run_sync(_flush_existing, self._directory, new)
        if marked := [replace(each, created=True) for each in stored]:
            await self._registry_exchange.apply(marked)
            await self._registry_exchange.broadcast(*marked)

    async def _refresh_unless_missing(self, owner: str, names: Sequence[str]) -> None:
        """Refresh the registry, but not on each retry of a task that waits for a missing volume."""
        if not any(self.registry.get(owner, name) in self._missing for name in names):
            await self._refresh()

    async def _refresh(self) -> None:
        """Merge the other nodes' registries, because a reinstalled host starts with an empty one.

        Raises Conflict if the registry is empty and other nodes are alive, but none responds.
        """
        unreachable: list[str] = []

        async def fetch(node: str) -> bool:
            try:
                await self._registry_exchange.apply(
                    decode(await self._peers.call(node, SYNC_METHOD, encode(()), TIMEOUT_S))
                )
            except (PeerError, Busy) as error:  # Releases without volumes refuse the call.
                log.info("cannot fetch a node's list of volumes", node=node, why=str(error))
                unreachable.extend([node] if isinstance(error, PeerUnreachable | Busy) else [])
                return False
            return True

        if any((await call_all(self._alive(), fetch)).values()):
            self._is_refreshed = True
        elif unreachable and not self.registry.entries():
            raise Conflict(f"cannot check whether the volume exists: {unreachable[0]} does not respond; try again")

    async def _choose(self, machine: Scheduler, owner: str, spec: JobSpec) -> str:
        """Return a node that has quota for a new volume and could run the job, preferably at once.

        Return "" if no node could run the job. The volume is then created wherever the job eventually starts.
        """
        if is_volume_helper(spec) and (target := self._import_target(machine, owner, spec)):
            try:
                await self._peers.call(target, CHECK_QUOTA_METHOD, owner.encode(), TIMEOUT_S)
            except PeerError as error:
                raise Conflict(
                    f"Cannot create the volume {spec.files.personal_volumes[0]} on {target}: {error}. Try again "
                    "later, or choose another node with --node."
                ) from error
            return target
        reason = ""
        immediate = machine.forecast(owner, spec, trio.current_time()).places
        for node in dict.fromkeys((*immediate, *machine.feasible_nodes(owner, spec, trio.current_time()))):
            try:
                await self._peers.call(node, CHECK_QUOTA_METHOD, owner.encode(), TIMEOUT_S)
            except PeerError as error:
                reason = str(error)
            else:
                return node
        if reason:
            raise Conflict(f"No node has quota left for a new volume of user {owner}: {reason}")
        return ""

    def _import_target(self, machine: Scheduler, owner: str, helper: JobSpec) -> str:
        """Return the node on which an import must create its volume, or "" if any node will do.

        This is the requested node, or else the node of the volumes that a service mounts together with the new one.
        The node may be full or cordoned, because it admits the helper regardless.
        """
        for each in helper.constraints:
            if (each.label, each.operator, len(each.values)) == ("node", Operator.IN, 1):
                return each.values[0] if each.values[0] in _providers(machine) else ""
        name = helper.files.personal_volumes[0]
        services = (view.service for view in machine.services(owner, trio.current_time()))
        specs = filter(None, (each.spec_of(each.version) for each in services))
        groups = (spec.files.personal_volumes for spec in specs if name in spec.files.personal_volumes)
        return next(filter(None, (self.registry.node_of(owner, each) for each in chain.from_iterable(groups))), "")

    async def _claim(self, owner: str, name: str, node: str) -> str:
        """Assign a new volume to `node` unless it has been assigned meanwhile, and return its node."""
        proposed = self.registry.next_entry(owner, name, node, time.time())
        providers = _providers(self._machine) if self._machine is not None else []
        for arbiter in (rendezvous_choice(proposed.key, providers or [self._peers.name]), self._peers.name):
            try:
                response = await self._peers.call(arbiter, CLAIM_METHOD, encode((proposed,)), TIMEOUT_S)
                await self._registry_exchange.apply(decode(response))
                break
            except PeerError as error:
                log.info(
                    "the node that coordinates a new volume's placement is unreachable", node=arbiter, why=str(error)
                )
        return self.registry.node_of(owner, name) or node

    # --- Synchronization between nodes

    async def sync_with(self, node: str) -> None:
        """Exchange the volume registry and the quotas with a node that has come up."""
        await self._registry_exchange.sync_with(node)
        if self.quotas.entries():
            await self._quota_exchange.sync_with(node)

    async def set_quota(self, name: str, quota: VolumeQuota | None) -> None:
        """Set or remove a quota and broadcast the change. May raise InvalidSpec, Busy or OSError."""
        if quota is not None:
            self.quotas.check(name, quota)
        await self._quota_exchange.broadcast(await self.quotas.put(QuotaEntry(name, quota)))

    async def _on_claim(self, sender: str, payload: bytes) -> bytes:
        (proposed,) = decode(payload)
        if not self.registry.node_of(proposed.owner, proposed.name):
            await self.change(proposed)
        return encode(each for each in self.registry.entries() if each.key == proposed.key)

    async def change(self, entry: UserVolume) -> None:
        """Apply a registry entry and broadcast it."""
        await self._registry_exchange.apply((entry,))
        await self._registry_exchange.broadcast(entry)

    def follow(self, machine: Scheduler, moved: Callable[[VolumesMoved], None]) -> None:
        """Report the locations of all volumes to the scheduler, now and on every change."""
        self._machine, self._moved = machine, moved
        moved(VolumesMoved({each.key: each.node for each in self.registry.entries()}))

    async def _on_merged(self, former: UserVolume | None, entry: UserVolume) -> None:
        self._moved(VolumesMoved({entry.key: entry.node}))
        if former is not None and former.node == self._peers.name != entry.node:
            self._sleep_scope.cancel()
        self._report_if_missing(entry)

    # --- Local volumes

    def are_offered(self) -> bool:
        """Return whether this node has a quota for user volumes or still stores some."""
        return bool(self.sizes or self._missing or self._local_quotas())

    def is_missing(self, entry: UserVolume) -> bool:
        """Return whether a volume was created on this node and its directory is absent now."""
        is_local = self.has_disk and entry.node == self._peers.name
        return entry.created and is_local and not self.has_directory(entry.owner, entry.name)

    def _require_disk(self) -> None:
        if not self.has_disk:
            raise Conflict(f"the host of {self._peers.name} is unreachable")

    def has_directory(self, owner: str, name: str) -> bool:
        """Return whether the volume's directory exists on this node."""
        return os.path.isdir(self._directory / owner / name)

    def _report_if_missing(self, entry: UserVolume) -> bool:
        """Return whether a volume is missing, and record an event the first time that it is."""
        if self.registry.get(entry.owner, entry.name) != entry or not self.is_missing(entry):
            self._missing.discard(entry)
            return False
        if entry not in self._missing:
            self._missing.add(entry)
            log.error("a volume is missing", directory=str(self._directory / entry.key))
            text = f"volume {_describe_missing(entry)}"
            self._notify([Notice(NoticeKind.VOLUME_MISSING, text, node=entry.node, owner=entry.owner)])
        return True

    def _local_quotas(self) -> list[VolumeQuota]:
        me = self._machine.node_status(self._peers.name) if self._machine is not None else None
        if me is None or me.report is None or not self.quotas.entries():
            return self._configured
        return self._configured + self.quotas.for_node({NODE: me.name, **dict(me.report.labels)})

    def _settings(self) -> dict[str, AnySetting]:
        return dict(self._machine.settings()) if self._machine is not None else {}

    async def remove(self, owner: str, name: str) -> None:
        """Delete an unused local volume and its contents. May raise OSError."""
        path, trash = self._directory / owner / name, self._directory / owner / f".removed-{time.monotonic_ns()}"
        if path.exists():
            rename_in_place(path, trash.name)
        await self.forget(owner, name)
        if trash.exists():
            await trio.to_thread.run_sync(shutil.rmtree, trash)

    async def forget(self, owner: str, name: str) -> None:
        """Remove a volume from the registry on all nodes."""
        await self.change(self.registry.next_entry(owner, name, "", time.time()))

    async def _on_check_quota(self, sender: str, payload: bytes) -> bytes:
        self._check_quota(payload.decode())
        return b""

    def _check_quota(self, owner: str) -> None:
        """Raise Conflict if a user, or all users together, have reached their quota on this node."""
        self._require_disk()
        usage: Counter[str] = Counter()
        for key, size in self.sizes.items():
            usage[key.partition("/")[0]] += size
        if reason := quota_refusal(self._local_quotas(), owner, usage, self._settings()):
            raise Conflict(reason)

    async def run(self) -> None:
        """Rename superseded volumes and measure the others, periodically and whenever a volume leaves this node."""
        while True:
            self._sleep_scope = trio.CancelScope()
            paths = await trio.to_thread.run_sync(_volume_paths, self._directory, abandon_on_cancel=True)
            for path in paths:
                try:
                    await self._rename_if_superseded(path)
                except OSError as error:
                    log.warning("cannot rename a superseded volume", folder=str(path), why=str(error))
            await self._reconcile({f"{each.parent.name}/{each.name}" for each in paths})
            with self._sleep_scope:
                self.sizes = await trio.to_thread.run_sync(_sizes, self._directory, abandon_on_cancel=True)
                await aligned_sleep(MEASURE_S)

    async def _reconcile(self, existing: set[str]) -> None:
        """Report this node's registered volumes whose directories are not in `existing`.

        Mark the volumes that exist as created, which also covers volumes from earlier releases.
        """
        here = [each for each in self.registry.entries() if each.node == self._peers.name]
        for entry in {*self._missing, *(each for each in here if each.key not in existing)}:
            self._report_if_missing(entry)
        await self._mark_created(here)

    async def _rename_if_superseded(self, path: Path) -> None:
        """Rename a directory that is no longer the volume of its name. Tasks that have it mounted are not affected."""
        owner, name, me = path.parent.name, path.name, self._peers.name
        if not self.registry.is_superseded(owner, name, me) or name not in (directories := os.listdir(path.parent)):
            return
        entry = self.registry.renamed_entry(owner, name, me, directories, time.time())
        await self._registry_exchange.apply((entry,))  # first, or the directory could be left without an entry
        await trio.to_thread.run_sync(rename_in_place, path, entry.name)
        current_node = self.registry.node_of(owner, name)
        reason = (
            f"was created twice, and the one on {current_node} is used"
            if current_node
            else f"was deleted while {me} still had its files"
        )
        text = f"volume {name} {reason}; the files on {me} are now volume {entry.name}"
        self._notify([Notice(NoticeKind.VOLUME_RENAMED, text, node=me, owner=owner)])
        await self._registry_exchange.broadcast(entry)


def _offers(machine: Scheduler) -> dict[str, set[str]]:
    """Return the names of the volumes that each node offers."""
    reports = (node.report for node in machine.nodes())
    return {each.node: set(dict(each.labels).get("volumes", "").split(",")) for each in reports if each is not None}


def _providers(machine: Scheduler) -> list[str]:
    """Return the nodes that can store users' volumes."""
    return sorted(node for node, names in _offers(machine).items() if PERSONAL_VOLUMES_ROOT in names)


@contextmanager
def _as_unavailable() -> Iterator[None]:
    """Turn a refusal into VolumeUnavailable, so that the task waits instead of failing."""
    try:
        yield
    except Conflict as error:
        raise VolumeUnavailable(f"{VOLUME_UNAVAILABLE}: {error}") from None


def _describe_missing(entry: UserVolume) -> str:
    return (
        f"{entry.name} is missing on {entry.node}; mount or restore its disk, "
        f"or give up its data with `fofoca volume rm --lost {entry.name}`"
    )


def _flush_existing(root: Path, entries: Iterable[UserVolume]) -> list[UserVolume]:
    """Return the volumes whose directories exist, after making sure that these survive a power cut."""
    flushed = []
    for entry in (each for each in entries if os.path.isdir(root / each.key)):
        try:
            for directory in (root / entry.owner, root):
                with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as opened:
                    os.fsync(opened)
        except OSError as error:
            log.warning("cannot flush a volume's directory", volume=entry.key, why=str(error))
        else:
            flushed.append(entry)
    return flushed


def _as_user_volume(volume: Volume, project: str) -> Volume:
    """Return a volume as a subdirectory of the user's volumes, prefixed with its Compose project.

    May raise InvalidValue.
    """
    if NAME.fullmatch(volume.name) is None:
        expected = "Use 1 to 32 lowercase letters, digits, underscores or hyphens, such as data."
        raise InvalidValue("files.volumes.name", volume.name, expected)
    name = f"{project}_{volume.name}" if project else volume.name
    return replace(volume, name=PERSONAL_VOLUMES_ROOT, folder="/".join(filter(None, (name, volume.folder))))


def _volume_paths(directory: Path) -> list[Path]:
    return list(directory.glob("[!.]*/[!.]*"))


def _sizes(directory: Path) -> dict[str, int]:
    """Return the disk usage of each volume in bytes. Files may disappear during the scan."""
    return {f"{each.parent.name}/{each.name}": _size(each) for each in _volume_paths(directory)}


def _size(path: Path) -> int:
    blocks = 0
    for top, _, files in os.walk(path):
        for name in files:
            with suppress(OSError):
                blocks += os.lstat(os.path.join(top, name)).st_blocks
    return blocks * 512

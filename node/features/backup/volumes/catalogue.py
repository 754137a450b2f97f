"""The cluster's record of volume backups, and access to their repositories from any node."""

import math
import secrets
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path

import msgspec
import trio
from msgspec.structs import replace

from cluster import automatic_backups as automatic
from cluster.store.replica import Record
from cluster.volume_backups import (
    COPIES,
    Backup,
    BackupPolicy,
    BackupState,
    BackupStatus,
    Layout,
    Repository,
    family_of,
    rank_hosts,
    state_of,
)
from node.base import logs
from node.base.errors import Conflict, NodeError, NotFound
from node.base.processes import proxy_variables
from node.features.backup.volumes.earlier_formats import upgrade_status
from node.features.backup.volumes.repositories import CONFIG, RemoteRepository, RepositoryHost
from node.features.backup.volumes.restic import Restic
from node.features.backup.volumes.share import DiskShare
from node.peers.fan_out import Responses, fan_out
from node.peers.rpc import Peers
from node.store.credentials import Credentials
from node.store.maintenance import decodable
from node.store.tables import Kind, Table
from node.volumes.registry import VOLUMES_PER_OWNER_MAX, VolumeRegistry
from scheduler.model.notice import Notice, NoticeKind, format_notice_text

POLICIES = Kind("backup-policies", BackupPolicy)
STATUSES = Kind("backup-statuses", BackupStatus, upgrade=upgrade_status)
LAYOUTS = Kind("backup-layouts", Layout)
STORAGE = Kind("backup-storage", str)
"""The object `default` is the S3 address for new repositories."""
SHORTAGES = Kind("backup-shortages", float, is_backed_up=False)
"""When each host last lacked space for its automatic backups."""
PASSWORDS = "restic"
S3_KEYS = "s3"
S3_VARIABLES = "s3-variables"
EVERY_S = 3_600.0
KEEP = "24h,7d,4w"
HOSTS_CACHED_S = 0.05
LIST_TIMEOUT_S = 20.0
LOCATE_TIMEOUT_S = 10.0
CONFIRM_TIMEOUT_S = 10.0
DAMAGE_ALERT_S = 86_400.0
LOSS_SHOWN_S = 7 * 86_400.0
EARLIER_DAMAGED = "earlier backups are damaged"
EARLIER_LOST = "earlier backups on {} were lost"

log = logs.get("backups")


def with_missing_repositories(records: Sequence[Record], unix_s: float) -> dict[str, Record]:
    """Return the objects of a restored cluster by key, with the repositories of its old hosts marked as missing.

    The host to which an operator copies one then reports it, and nothing waits for the old hosts.
    """
    statuses = decodable(STATUSES, records)
    layouts = {
        record.name: Layout(Repository(record.name, (status.node,))) for record, status in statuses if status.node
    }
    layouts |= {record.name: layout for record, layout in decodable(LAYOUTS, records)}
    objects = {record.key: record for record in records}
    for name, layout in layouts.items():
        if layout.current.nodes:
            missing = Layout(replace(layout.current, is_missing=True), layout.retired)
            key = LAYOUTS.key(name)
            objects[key] = LAYOUTS.successor(name, objects.get(key), missing, unix_s)
    return objects


class _CachedHosts:
    """Reuses a list of hosts for a moment, because a pass over all volumes would scan all hosts for each of them."""

    def __init__(self, list_hosts: Callable[[], Collection[str]]) -> None:
        self._list_hosts = list_hosts
        self._hosts: Collection[str] = ()
        self._expires_s = -math.inf

    def __call__(self) -> Collection[str]:
        if trio.current_time() >= self._expires_s:
            self._hosts = dict.fromkeys(self._list_hosts())
            self._expires_s = trio.current_time() + HOSTS_CACHED_S
        return self._hosts


class BackupCatalogue:
    """Backup policies by OWNER/NAME, and their repositories.

    `hosts` returns the reachable hosts that store volumes, and `asleep` the sleeping ones. `is_gone` returns whether a
    host has left permanently. Below `threshold_bytes` of free space, this node stops or refuses tasks.
    """

    def __init__(
        self,
        directory: Path,
        registry: VolumeRegistry,
        credentials: Credentials,
        peers: Peers,
        hosts: Callable[[], Collection[str]],
        is_gone: Callable[[str], bool],
        is_cordoned: Callable[[str], bool],
        restic_type: type[Restic],
        emit: Callable[[list[Notice]], object],
        diskless: Callable[[], set[str]],
        asleep: Callable[[], Collection[str]],
        threshold_bytes: int,
    ) -> None:
        self.asleep = _CachedHosts(asleep)
        self.threshold_bytes = threshold_bytes
        self._diskless = diskless
        self.policies = Table(registry.store, POLICIES)
        self.statuses = Table(registry.store, STATUSES)
        self.storage = Table(registry.store, STORAGE)
        self._layouts = Table(registry.store, LAYOUTS)
        self._shortages = Table(registry.store, SHORTAGES)
        self._keys: dict[str, str] = {}
        """The key of each family of repositories. It can be outdated."""
        self.policies.subscribe(self._index)
        self._loads: Counter[str] | None = None
        self._layouts.subscribe(self._forget_loads)
        self.statuses.subscribe(self._forget_loads)
        self.node = peers.name
        self._emit = emit
        self._restic_type = restic_type
        self.work = directory / "work"
        self.registry = registry
        self._credentials = credentials
        self._peers = peers
        self.hosts = _CachedHosts(hosts)
        self._is_gone = is_gone
        self._is_cordoned = is_cordoned
        self._listings = trio.CapacityLimiter(2)
        report = partial(self._shortages.offer_soon, self.node, announce=True)
        share = DiskShare(directory, threshold_bytes, self._is_automatic, report)
        self.local = RepositoryHost(directory, peers, self._writer_of, share)

    def _index(self, changes: Mapping[str, BackupPolicy | None]) -> None:
        self._keys |= {family_of(policy.repository): key for key, policy in changes.items() if policy}

    def _key_of(self, repository: str) -> str:
        key = self._keys.get(family_of(repository), "")
        policy = self.policies.get(key)
        return key if policy and family_of(policy.repository) == family_of(repository) else ""

    def _writer_of(self, repository: str) -> str:
        key = self._key_of(repository)
        return key and self.writer(key)

    def _is_automatic(self, repository: str) -> bool:
        key = self._key_of(repository)
        return bool(key) and self.require(key).is_automatic

    def _volume_node(self, key: str) -> str:
        return self.registry.node_of(*key.split("/", 1))

    def writer(self, key: str) -> str:
        """Return the only node that changes a repository: that of the volume, or its own if the volume is deleted."""
        return self._volume_node(key) or next(iter(self.nodes(key)), "")

    def steward(self, key: str) -> str:
        """Return the writer, or one running host if both the volume and the hosts of its repository are gone."""
        return self.writer(key) or min(self.hosts(), default="")

    def is_deleted(self, key: str) -> bool:
        """Return whether a policy's volume was deleted. An absent entry may only be on its way to this node."""
        policy = self.require(key)
        entry = self.registry.table.get(key)
        if entry is None:
            return bool(policy.deleted_unix_s)
        return not entry.node or entry.id not in ("", policy.volume_id)

    def is_of_earlier_volume(self, key: str) -> bool:
        """Return whether a new volume has the name of a deleted one, whose backups still have that name."""
        policy = self.policies.get(key)
        return bool(policy and policy.volume_id and self._volume_node(key) and self.is_deleted(key))

    # --- Placement

    def other_hosts(self, node: str) -> set[str]:
        """Return the running or sleeping hosts that could store the backups of a volume on `node`."""
        return {*self.hosts(), *self.asleep()} - self._diskless() - {node}

    def copies(self, key: str) -> int:
        return automatic.COPIES if self.require(key).is_automatic else COPIES

    def shortage(self, key: str) -> float:
        """Return when a host of a volume's repositories last lacked space, or 0 if none does."""
        return max((self._shortages.get(node) or 0.0 for node in self._all_nodes(key)), default=0.0)

    def _all_nodes(self, key: str) -> list[str]:
        layout = self.layout(key)
        nodes = (node for repository in (layout.current, *layout.retired) for node in repository.nodes)
        return [node for node in nodes if not self._is_gone(node)]

    def layout(self, key: str) -> Layout:
        policy = self.policies.get(key)
        name = policy.repository if policy else ""
        node = self.status(key).node
        return self._layouts.get(name) or Layout(Repository(name, (node,) if node else ()))

    async def set_layout(self, key: str, layout: Layout) -> None:
        """Replace the layout that `layout(key)` returns now. Raises Conflict if another node has changed it."""
        name = self.require(key).repository
        expected = self._layouts.get(name)

        def changed(stored: Layout | None) -> Layout:
            if stored not in (expected, layout):
                raise Conflict("another node has changed its repositories. Try again", code="try-again")
            return layout

        if layout != expected:
            await self._layouts.update(name, changed)

    def nodes(self, key: str) -> list[str]:
        """Return the hosts of the cluster that have an up-to-date copy of the current repository."""
        return [node for node in self.layout(key).current.nodes if not self._is_gone(node)]

    def _forget_loads(self, _changes: object) -> None:
        self._loads = None

    def ranked_hosts(self, key: str, repository: Repository) -> list[str]:
        if self._loads is None:
            self._loads = Counter(node for volume_key, _ in self.policies.items() for node in self.nodes(volume_key))
        # A diskless host gets no new copy, and retains an earlier one only until another host can take it.
        diskless = self._diskless()
        loads = {host: self._loads[host] for host in self.hosts() if host not in diskless or host in repository.nodes}
        cordoned = diskless.union(filter(self._is_cordoned, loads))
        return rank_hosts(loads, repository.nodes, self._volume_node(key), cordoned, self.status(key).avoided)

    def is_misplaced(self, key: str, repository: Repository) -> bool:
        """Return whether a reachable repository lacks a copy, or has one on a worse host than necessary."""
        if set(repository.nodes).isdisjoint(self.hosts()):
            return False
        return tuple(self.ranked_hosts(key, repository)[: self.copies(key)]) != repository.nodes

    def should_move(self, key: str) -> bool:
        """Return whether a repository's first node is cordoned, and another node can take the repository."""
        hosts = self.hosts()
        node = next(iter(self.nodes(key)), "")
        if node not in hosts or self.writer(key) not in hosts or not self._is_cordoned(node):
            return False
        return any(host != self._volume_node(key) and not self._is_cordoned(host) for host in hosts)

    # --- State

    def status(self, key: str) -> BackupStatus:
        policy = self.policies.get(key)
        if policy is None:
            return BackupStatus()
        return self.statuses.get(policy.repository) or BackupStatus()

    def record(self, key: str, **changes: object) -> None:
        """Change fields of a volume's status, if this node is its writer."""
        policy = self.policies.get(key)
        if policy is not None and self.writer(key) == self.node:
            status = replace(self.status(key), **changes)
            self.statuses.offer_soon(policy.repository, status, announce=True)

    async def suspect(self, key: str, repository: Repository, reason: str) -> None:
        """Report a sign of damage from any node, so that the writer verifies the repository."""

        def changed(status: BackupStatus | None) -> BackupStatus | None:
            if status is None:
                return None
            return replace(status, suspicion=reason, check_unix_s=0.0)

        try:
            if not repository.retired_unix_s:
                await self.statuses.update(self.require(key).repository, changed)
        except NodeError as error:
            log.warning("cannot record the damage of a repository", volume=key, why=str(error))

    def report_damage(self, key: str, outcome: str) -> None:
        """Record the outcome of a verification that found damage, in the status and as an event."""
        log.warning("found damage in a backup repository", volume=key, outcome=outcome)
        self.record(key, damage=outcome, damage_unix_s=time.time())
        owner, _, name = key.partition("/")
        text = format_notice_text(f"verified the backups of the volume {name}", outcome)
        self._emit([Notice(NoticeKind.BACKUP_DAMAGED, text, node=self.node, owner=owner)])

    def report_loss(self, key: str, nodes: str) -> None:
        """Record that no copy of the repository is left. Unlike other damage, a later repair does not replace this."""
        self.record(key, lost_with=nodes, lost_unix_s=time.time())
        self.report_damage(key, EARLIER_LOST.format(nodes))

    def latest(self, key: str) -> Backup | None:
        if self.layout(key).current.is_missing or self.is_of_earlier_volume(key):
            return None
        return self.status(key).latest

    def used_repositories(self) -> list[str]:
        """Return the names of the current repositories that have a backup."""
        return [self.layout(key).current.name for key, _ in self.policies.items() if self.latest(key)]

    def is_exposed(self, key: str) -> bool:
        """Return whether a volume has had backups, but would have no intact one after the loss of its host."""
        policy = self.policies.get(key)
        volume = self.registry.get(*key.split("/", 1))
        if policy is None or volume is None or not volume.node:
            return False
        if volume.id and volume.id != policy.volume_id:
            return True
        layout = self.layout(key)
        if layout.current.is_missing or (layout.retired and self.status(key).latest is None):
            return True
        return bool(layout.current.nodes) and set(self.nodes(key)) <= {volume.node}

    def unreachable_nodes(self, key: str, *, includes_retired: bool = False) -> list[str]:
        nodes = self._all_nodes(key) if includes_retired else self.nodes(key)
        return [node for node in nodes if node not in self.hosts()]

    def _is_usable(self, key: str, host: str) -> bool:
        """Return whether a host runs. An automatic backup also counts on a sleeping one, because it wakes it."""
        return host in self.hosts() or (self.require(key).is_automatic and host in self.asleep())

    def state(self, key: str) -> BackupState:
        policy = self.policies.get(key)
        if policy is None:
            return BackupState.NONE
        if policy.is_automatic and self.is_of_earlier_volume(key):
            return BackupState.PENDING
        current = self.layout(key).current
        if current.is_missing:
            return BackupState.FAILING
        if policy.deleted_unix_s and self.latest(key):
            return BackupState.OK
        is_exposed = self.is_exposed(key) or not all(self._is_usable(key, node) for node in current.nodes)
        return state_of(policy, self.status(key), time.time(), is_exposed=is_exposed)

    def recent_damage(self) -> dict[str, str]:
        """Return the damage that was recently found in each volume's backups, even if it was repaired."""
        statuses = ((key, self.status(key)) for key, _ in self.policies.items())
        return {key: status.damage for key, status in statuses if time.time() - status.damage_unix_s < DAMAGE_ALERT_S}

    def error(self, key: str) -> str:
        """Explain the state `failing`, or return ""."""
        current = self.layout(key).current
        if current.is_missing:
            return f"{current.nodes[0]} does not have the repository backups/{current.name}"
        status = self.status(key)
        return status.error or status.suspicion or status.check_error

    def note(self, key: str) -> str:
        """Explain a volume's backup state, or return "" if there is nothing to explain."""
        note = self.error(key) or self._placement_note(key) or self._history_note(key)
        if note != EARLIER_DAMAGED and any(repository.is_damaged for repository in self.layout(key).retired):
            return f"{note}; {EARLIER_DAMAGED}" if note else EARLIER_DAMAGED
        return note

    def _placement_note(self, key: str) -> str:
        recorded = self.layout(key).current.nodes
        node = self._volume_node(key)
        if recorded and not self.nodes(key):
            return f"the backups were lost with {recorded[0]}"
        if unreachable := [holder for holder in self.nodes(key) if not self._is_usable(key, holder)]:
            return f"{unreachable[0]} is unreachable"
        if deleted_unix_s := self.require(key).deleted_unix_s:
            day = time.strftime("%Y-%m-%d", time.gmtime(deleted_unix_s + automatic.DELETED_S))
            return f"these backups expire on {day}"
        if not node:
            return "the volume was deleted"
        if not self._is_usable(key, node):
            return f"the volume's node {node} is unreachable"
        if self.nodes(key) == [node]:
            return "the repository is on the volume's own node"
        return ""

    def _history_note(self, key: str) -> str:
        status = self.status(key)
        if status.copy_error:
            return f"the repository has no second copy: {status.copy_error}"
        if time.time() - status.lost_unix_s < LOSS_SHOWN_S:
            return EARLIER_LOST.format(status.lost_with)
        if time.time() - status.damage_unix_s < LOSS_SHOWN_S:
            return status.damage
        for repository in self.layout(key).retired:
            if repository.nodes and set(repository.nodes).isdisjoint(self.hosts()):
                return f"earlier backups are on {repository.nodes[0]}, which is unreachable"
        return status.inexact

    # --- Policies

    def require(self, key: str) -> BackupPolicy:
        policy = self.policies.get(key)
        if policy is None:
            name = key.partition("/")[2][:200]
            raise NotFound(f"The volume {name} has no backups. Schedule them with `fofoca volume backup set {name}`.")
        return policy

    async def set_policy(self, key: str, volume_id: str, changes: dict[str, object]) -> None:
        """Create a volume's own policy, or change some of its fields.

        A schedule continues the automatic backups. After an opt-out, they expire like those of a deleted volume.
        """

        def replaces() -> bool:
            is_opt_out = changes.get("every_s") == 0
            return self.is_replaceable(key, volume_id) or (is_opt_out and self.require(key).is_automatic)

        def changed(policy: BackupPolicy) -> BackupPolicy:
            if policy.is_automatic:
                self._check_limit(key)
                policy = replace(policy, is_automatic=False, deleted_unix_s=0.0, every_s=EVERY_S, keep=KEEP)
            return replace(policy, **changes, volume_id=volume_id, since_unix_s=time.time())

        await self._change_policy(key, volume_id, changed, replaces, reads_kind=True)

    async def set_automatic_policy(self, key: str, volume_id: str) -> None:
        """Create a volume's policy, unless it has one."""
        replaces = partial(self.is_replaceable, key, volume_id)
        await self._change_policy(key, volume_id, lambda policy: policy, replaces, reads_kind=False)

    def is_replaceable(self, key: str, volume_id: str) -> bool:
        """Return whether a volume has no policy, or an automatic one of an earlier volume or an earlier storage."""
        policy = self.policies.get(key)
        if policy is None:
            return True
        return policy.is_automatic and (policy.volume_id, policy.s3_url) != (volume_id, self._bucket())

    def is_unused(self, key: str) -> bool:
        """Return whether no backup was ever attempted under a policy."""
        layout = self.layout(key)
        return not (self.status(key).attempt_unix_s or layout.current.nodes or layout.retired)

    def is_opted_out(self, key: str) -> bool:
        policy = self.policies.get(key)
        return policy is not None and not policy.every_s and self.is_unused(key)

    def _bucket(self) -> str:
        return self.storage.get("default") or ""

    async def _change_policy(
        self,
        key: str,
        volume_id: str,
        change: Callable[[BackupPolicy], BackupPolicy],
        replaces: Callable[[], bool],
        *,
        reads_kind: bool,
    ) -> None:
        """Apply `change` to the policy, or to a new automatic one. A replaced policy expires under another name."""
        repository = secrets.token_hex(16)
        password = self._credentials.change(PASSWORDS, repository, secrets.token_hex(32).encode())
        former = self.policies.get(key) if replaces() else None

        def changed(old: BackupPolicy | None) -> BackupPolicy:
            if old is not None and not replaces():
                return change(old)
            if old != former:
                raise Conflict("The volume's backups have just changed. Try again.", code="try-again")
            new = BackupPolicy(
                repository=repository,
                volume_id=volume_id,
                every_s=automatic.DAY_S,
                keep=automatic.KEEP,
                since_unix_s=time.time(),
                s3_url=self._bucket(),
                is_automatic=True,
            )
            return change(new)

        additions = [password]
        if former is not None:
            owner, _, name = key.partition("/")
            expiring = replace(former, deleted_unix_s=former.deleted_unix_s or time.time())
            additions.append(self.policies.change(f"{owner}/{automatic.former_name(name, former)}", lambda _: expiring))
        await self.registry.store.commit(
            self.policies.change(key, changed, reads_kind=reads_kind),
            *(addition.only_if(replaces) for addition in additions),
        )

    def _check_limit(self, key: str) -> None:
        owner, _, _ = key.partition("/")
        owned = [policy for other_key, policy in self.policies.items() if other_key.startswith(f"{owner}/")]
        if sum(not policy.is_automatic for policy in owned) >= VOLUMES_PER_OWNER_MAX:
            raise Conflict(f"{owner} has backups of {VOLUMES_PER_OWNER_MAX} volumes. Delete some first.")

    async def set_storage(self, url: str, key_id: str, secret: str, variables: Mapping[str, str]) -> None:
        """Choose the bucket for new repositories. The keys of earlier buckets remain for their repositories."""
        changes = [self.storage.change("default", lambda _: url or None)]
        if url:
            changes.append(self._credentials.change(S3_KEYS, url, msgspec.json.encode((key_id, secret))))
            encoded = msgspec.json.encode(variables) if variables else None
            changes.append(self._credentials.change(S3_VARIABLES, url, encoded))
        await self.registry.store.commit(*changes)

    async def remove(self, key: str) -> None:
        """Delete a policy, its password, and its repository on every reachable host."""
        policy = self.require(key)
        layout = self.layout(key)
        await self.registry.store.commit(
            self._layouts.change(policy.repository, lambda _: None),
            self.policies.change(key, lambda _: None),
            self.statuses.change(policy.repository, lambda _: None),
            self._credentials.change(PASSWORDS, policy.repository, None),
        )
        for repository in (layout.current, *layout.retired):
            await self.destroy(repository, self.hosts())

    # --- Access

    def remote(self, repository: Repository, node: str) -> RemoteRepository:
        return RemoteRepository(self._peers, node, repository.name)

    async def destroy(self, repository: Repository, nodes: Collection[str]) -> None:
        responses: Responses[None] = await fan_out(nodes, lambda node: self.remote(repository, node).destroy())
        for node, error in responses.errors.items():
            log.warning("cannot delete a repository", node=node, repository=repository.name, why=str(error))

    async def locate(self, repository: Repository) -> tuple[list[str], list[str]]:
        """Return the hosts that have a repository, best first, and those of its nodes that did not respond."""

        async def has_copy(host: str) -> bool | None:
            with trio.move_on_after(LOCATE_TIMEOUT_S):
                return await self.remote(repository, host).size(CONFIG) is not None
            return None

        hosts = self.hosts()
        found = (await fan_out([node for node in repository.nodes if node in hosts], has_copy)).values
        holders = [node for node in repository.nodes if found.get(node)]
        unreachable = [node for node in repository.nodes if node not in found and not self._is_gone(node)]
        if not holders:
            # After a cluster restore, an operator can have copied the repository to any host.
            found = (await fan_out([host for host in hosts if host not in repository.nodes], has_copy)).values
            holders = [host for host, is_there in found.items() if is_there]
        return holders, unreachable

    async def _open(self, key: str, repository: Repository) -> list[Restic]:
        """Return the readable copies of a repository. Raises Conflict if all are unreachable."""
        if self.require(key).s3_url:
            restic = self.restic(key, repository, "")
            if self.status(key).latest is not None or await restic.exists():
                return [restic]
            return []
        holders, unreachable = await self.locate(repository)
        if unreachable and not holders:
            raise Conflict(f"The backup repository is on {unreachable[0]}, which is unreachable. Start that host.")
        return [self.restic(key, repository, node) for node in holders]

    async def _list(self, key: str, repository: Repository) -> list[Backup]:
        """Return the backups in the first readable copy. A retired repository without one counts as empty."""
        failures = []
        try:
            for restic in await self._open(key, repository):
                try:
                    return (await restic.snapshots()).backups
                except Conflict as error:
                    failures.append(error)
        except Conflict as error:
            failures.append(error)
        if failures and not repository.retired_unix_s:
            raise failures[0]
        return []

    async def backups(self, key: str) -> list[Backup]:
        """Return a volume's backups, oldest first. Raises NotFound or Conflict."""
        layout = self.layout(key)
        backups = []
        for repository in (layout.current, *layout.retired):
            with trio.move_on_after(LIST_TIMEOUT_S) as scope:
                async with self._listings:
                    listed = await self._list(key, repository)
                backups += [replace(backup, is_damaged=repository.is_damaged) for backup in listed]
            if scope.cancelled_caught and not repository.retired_unix_s:
                raise Conflict(f"The backup repository did not respond within {LIST_TIMEOUT_S:g} s. Try again.")
        return sorted(backups, key=lambda backup: backup.unix_s)

    async def find(self, key: str, backup_id: str) -> tuple[Repository, list[Restic]]:
        """Return the repository from which to restore a backup, and its readable copies."""
        layout = self.layout(key)
        for repository in layout.retired:
            with trio.move_on_after(LIST_TIMEOUT_S):
                if any(backup.id.startswith(backup_id[:12]) for backup in await self._list(key, repository)):
                    return repository, await self._open(key, repository)
        return layout.current, await self._open(key, layout.current)

    def environment(self, key: str) -> dict[str, str]:
        """Return the variables with which restic opens a volume's repositories."""
        policy = self.require(key)
        password = self._credentials.get(PASSWORDS, policy.repository)
        if password is None:
            raise Conflict("The password of the backup repository is unavailable. Was its cluster key removed?")
        env = {"RESTIC_PASSWORD": password.decode()}
        if policy.s3_url:
            # Without keys, restic would request some from a cloud's metadata service.
            keys = self._credentials.get(S3_KEYS, policy.s3_url)
            if keys is None:
                raise Conflict(f"The cluster has no keys for {policy.s3_url}. Run `fofoca volume backup storage`.")
            env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"] = msgspec.json.decode(keys)
            env |= msgspec.json.decode(self._credentials.get(S3_VARIABLES, policy.s3_url) or b"{}")
        return env

    def restic(self, key: str, repository: Repository, node: str) -> Restic:
        """Return the copy of a repository on `node`, or in S3 if that is empty."""
        env = self.environment(key)
        if node:
            return self._restic_type(self.remote(repository, node), env, self.work)
        env |= proxy_variables()
        address = f"s3:{self.require(key).s3_url}/{repository.name}"
        return self._restic_type(address, env, self.work, partial(self._confirm_writer, key))

    async def _confirm_writer(self, key: str) -> None:
        """Raise Conflict unless this node still has the volume. Unlike a node, a bucket accepts any writer."""
        with trio.move_on_after(CONFIRM_TIMEOUT_S) as scope:
            while not await self.registry.store.confirm_current(CONFIRM_TIMEOUT_S):  # noqa: ASYNC110
                await trio.sleep(1)  # A long backup must survive an election in etcd.
        if scope.cancelled_caught:
            raise Conflict(f"{self.node} cannot reach a quorum to confirm that it still has the volume")
        if self.steward(key) != self.node:
            raise Conflict(f"the volume is no longer on {self.node}")

"""The cluster's record of volume backups, and access to their repositories from any node."""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec
import trio

from cluster.volume_backups import Backup, BackupPolicy, BackupState, BackupStatus, state_of
from node.backup.volumes.repositories import CONFIG, RemoteRepository, RepositoryHost
from node.backup.volumes.restic import Restic
from node.base import logs
from node.base.errors import Busy, Conflict, NotFound, PeerError
from node.peers.rpc import Peers, call_all
from node.store.credentials import Credentials
from node.store.tables import Kind, Table
from node.volumes.registry import VOLUMES_PER_OWNER_MAX, VolumeRegistry

POLICIES, STATUSES = Kind("backup-policies", BackupPolicy), Kind("backup-statuses", BackupStatus)
STORAGE = Kind("backup-storage", str)
"""The object `default` is the S3 address for new repositories."""
PASSWORDS, S3_KEYS = "restic", "s3"
LIST_TIMEOUT_S = 20.0
LOSS_SHOWN_S = 7 * 86_400.0

log = logs.get("backups")


class BackupCatalogue:
    """Backup policies by OWNER/NAME, and their repositories.

    `hosts` returns the reachable hosts that store volumes. `is_gone` returns whether a host has left for good.
    """

    def __init__(
        self, directory: Path, registry: VolumeRegistry, credentials: Credentials, peers: Peers,
        hosts: Callable[[], Collection[str]], is_gone: Callable[[str], bool], is_cordoned: Callable[[str], bool],
        restic_type: type[Restic],
    ) -> None:  # fmt: skip
        self.policies, self.statuses = Table(registry.store, POLICIES), Table(registry.store, STATUSES)
        self.storage = Table(registry.store, STORAGE)
        self._restic_type = restic_type
        self.work = directory / "work"
        self._registry, self._credentials, self._peers = registry, credentials, peers
        self.hosts, self._is_gone, self._is_cordoned = hosts, is_gone, is_cordoned
        self._listings = trio.CapacityLimiter(2)
        RepositoryHost(directory, peers, self._writer_of)

    def _writer_of(self, repository: str) -> str:
        keys = (key for key, policy in self.policies.items() if policy.repository == repository)
        return next(map(self.writer, keys), "")

    def writer(self, key: str) -> str:
        """Return the only node that changes a repository: that of the volume, or its own if the volume is deleted."""
        return self._registry.node_of(*key.split("/", 1)) or self.status(key).node

    def should_move(self, key: str) -> bool:
        """Return whether a repository's node is cordoned, and another node can take the repository."""
        node, writer, hosts = self.status(key).node, self.writer(key), self.hosts()
        if node not in hosts or writer not in hosts or not self._is_cordoned(node):
            return False
        return any(each != writer and not self._is_cordoned(each) for each in hosts)

    def status(self, key: str) -> BackupStatus:
        policy = self.policies.get(key)
        return (policy and self.statuses.get(policy.repository)) or BackupStatus()

    def is_exposed(self, key: str) -> bool:
        """Return whether a volume's repository is on the volume's own host or on a removed one, or is another's."""
        policy, node = self.policies.get(key), self.status(key).node
        if policy is None or (volume := self._registry.get(*key.split("/", 1))) is None or not volume.node:
            return False
        is_another = bool(volume.id) and volume.id != policy.volume_id
        return is_another or (bool(node) and (node == volume.node or self._is_gone(node)))

    def state(self, key: str) -> BackupState:
        status = self.status(key)
        is_exposed = self.is_exposed(key) or (bool(status.node) and status.node not in self.hosts())
        return state_of(self.policies.get(key), status, time.time(), is_exposed=is_exposed)

    def note(self, key: str) -> str:
        """Explain a volume's backup state, or return "" if there is nothing to explain."""
        status, node = self.status(key), self._registry.node_of(*key.split("/", 1))
        if status.error:
            return status.error
        if status.node and status.node not in self.hosts():
            is_gone = self._is_gone(status.node)
            return f"the backups were lost with {status.node}" if is_gone else f"{status.node} is unreachable"
        if not node:
            return "the volume was deleted"
        if node not in self.hosts():
            return f"the volume's node {node} is unreachable"
        if node == status.node:
            return "the repository is on the volume's own node"
        is_recent = time.time() - status.lost_unix_s < LOSS_SHOWN_S
        return f"earlier backups were lost with {status.lost_with}" if is_recent else ""

    def require(self, key: str) -> BackupPolicy:
        if (policy := self.policies.get(key)) is None:
            name = key.partition("/")[2][:200]
            raise NotFound(f"The volume {name} has no backups. Schedule them with `fofoca volume backup set {name}`.")
        return policy

    async def set_policy(self, key: str, volume_id: str, changes: dict[str, object]) -> None:
        """Create a volume's policy with a new repository, or change some of its fields."""
        repository = secrets.token_hex(16)
        changes = {**changes, "volume_id": volume_id, "since_unix_s": time.time()}
        password = self._credentials.change(PASSWORDS, repository, secrets.token_hex(32).encode())

        def changed(old: BackupPolicy | None) -> BackupPolicy:
            return msgspec.structs.replace(old or self._new_policy(key, repository), **changes)

        await self._registry.store.commit(
            self.policies.change(key, changed, reads_kind=True),
            password.only_if(lambda: self.policies.get(key) is None),
        )

    def _new_policy(self, key: str, repository: str) -> BackupPolicy:
        owner = key.partition("/")[0]
        if sum(other.startswith(f"{owner}/") for other, _ in self.policies.items()) >= VOLUMES_PER_OWNER_MAX:
            raise Conflict(f"{owner} has backups of {VOLUMES_PER_OWNER_MAX} volumes. Delete some first.")
        s3_url = self.storage.get("default") or ""
        return BackupPolicy(
            repository=repository, volume_id="", every_s=3600, keep="24h,7d,4w", since_unix_s=0, s3_url=s3_url
        )

    async def set_storage(self, url: str, key_id: str, secret: str) -> None:
        """Choose the bucket for new repositories. The keys of earlier buckets remain for their repositories."""
        changes = [self.storage.change("default", lambda _: url or None)]
        if url:
            changes.append(self._credentials.change(S3_KEYS, url, msgspec.json.encode((key_id, secret))))
        await self._registry.store.commit(*changes)

    async def remove(self, key: str) -> None:
        """Delete a policy, its password, and its repository on every reachable host."""
        policy = self.require(key)
        await self._registry.store.commit(
            self.policies.change(key, lambda _: None),
            self.statuses.change(policy.repository, lambda _: None),
            self._credentials.change(PASSWORDS, policy.repository, None),
        )

        async def destroy(node: str) -> None:
            try:
                await RemoteRepository(self._peers, node, policy.repository).destroy()
            except (PeerError, Busy) as error:
                log.warning("cannot delete a repository", node=node, repository=policy.repository, why=str(error))

        await call_all(self.hosts(), destroy)

    async def backups(self, key: str) -> list[Backup]:
        """Return a volume's backups, oldest first. Raises NotFound or Conflict."""
        with trio.move_on_after(LIST_TIMEOUT_S):
            async with self._listings:
                restic = await self.open(key)
                if restic is None or (self.status(key).latest is None and not await _exists(restic)):
                    return []
                return (await restic.snapshots())[0]
        raise Conflict(f"The backup repository did not respond within {LIST_TIMEOUT_S:g} s. Try again.")

    async def open(self, key: str) -> Restic | None:
        """Return a volume's repository, or None if no node has one. Raises Conflict if its node is unreachable."""
        policy, node = self.require(key), self.status(key).node
        if policy.s3_url:
            return self._restic(policy, "")

        async def has_repository(host: str) -> bool:
            try:
                return await RemoteRepository(self._peers, host, policy.repository).size(CONFIG) is not None
            except (PeerError, Busy) as error:
                if host == node:
                    raise Conflict(f"The backup repository on {node} is unavailable: {error}") from None
                log.info("cannot search a node for a repository", node=host, why=str(error))
                return False

        hosts = self.hosts()
        if node in hosts and await has_repository(node):
            return self._restic(policy, node)
        # After a cluster restore, an operator can have copied the repository to any host.
        responses = await call_all((each for each in hosts if each != node), has_repository)
        if holders := sorted(host for host, is_there in responses.items() if is_there):
            return self._restic(policy, holders[0])
        if node and node not in hosts and not self._is_gone(node):
            raise Conflict(
                f"The backup repository is on {node}, which is unreachable. If that host is permanently gone, run "
                f"`fofoca cluster remove {node}`, which gives up its backups and starts a new repository."
            )
        return None

    async def open_for_writing(self, key: str) -> Restic:
        """Return a repository that this node writes. It is created, or moved off this node or a cordoned one."""
        policy, restic, me = self.require(key), await self.open(key), self._peers.name
        if restic is not None and isinstance(restic.location, str):
            if self.status(key).latest is None:
                await _initialize_bucket(restic)
            return restic
        source = restic.location if restic is not None else None
        others = [each for each in self.hosts() if each != me]
        others = [each for each in others if not self._is_cordoned(each)] or others
        if restic is not None and isinstance(source, RemoteRepository) and source.node in others:
            return restic
        if not others:
            raise Conflict(
                "no other host that stores volumes is reachable. Add a host, or use `fofoca volume backup storage`"
            )
        counts = [status.node for _, status in self.statuses.items()]
        node = min(others, key=lambda each: (counts.count(each), each))
        restic = self._restic(policy, node)
        if isinstance(source, RemoteRepository):
            await source.copy_to(RemoteRepository(self._peers, node, policy.repository))
        else:
            await restic.run("init")
        status = self.status(key)
        if source is None and status.latest is not None:
            status = msgspec.structs.replace(status, latest=None, lost_with=status.node, lost_unix_s=time.time())
        self.statuses.offer_soon(policy.repository, msgspec.structs.replace(status, node=node), announce=True)
        if isinstance(source, RemoteRepository):
            await source.destroy()
        return restic

    def _restic(self, policy: BackupPolicy, node: str) -> Restic:
        if (password := self._credentials.get(PASSWORDS, policy.repository)) is None:
            raise Conflict("The password of the backup repository is unavailable. Was its cluster key removed?")
        env = {"RESTIC_PASSWORD": password.decode()}
        if node:
            return self._restic_type(RemoteRepository(self._peers, node, policy.repository), env, self.work)
        # Without keys, restic would request some from a cloud's metadata service.
        if (keys := self._credentials.get(S3_KEYS, policy.s3_url)) is None:
            raise Conflict(f"The cluster has no keys for {policy.s3_url}. Run `fofoca volume backup storage`.")
        env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"] = msgspec.json.decode(keys)
        return self._restic_type(f"s3:{policy.s3_url}/{policy.repository}", env, self.work)


async def _initialize_bucket(restic: Restic) -> None:
    """Create a repository in S3 unless an earlier attempt has. restic refuses to replace an existing one."""
    if not await _exists(restic):
        await restic.run("init")


async def _exists(restic: Restic) -> bool:
    try:
        await restic.run("cat", "config", "--no-lock")
    except Conflict as error:
        log.info("cannot open a repository that has no backup yet", why=str(error))
        return False
    return True

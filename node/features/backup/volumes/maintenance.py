"""Place, copy, prune and verify the repositories that this node writes.

restic writes the first copy of a repository, and the second copy follows after each backup. A repository that is
unreachable or damaged beyond repair is retired. It remains readable, and the backups continue in a new one.
"""

import math
import secrets
import time

import trio
from msgspec.structs import replace

from cluster import automatic_backups as automatic
from cluster import volume_backups as rules
from cluster.volume_backups import Layout, Repository
from node.base import logs
from node.base.errors import Busy, Conflict, NodeError, PeerError
from node.features.backup.volumes import copies
from node.features.backup.volumes.catalogue import EARLIER_DAMAGED, BackupCatalogue
from node.features.backup.volumes.repositories import RemoteRepository
from node.features.backup.volumes.restic import Listing, RepositoryDamaged, Restic

NO_HOST = "no other host that stores volumes is reachable. Add a host, or use `fofoca volume backup storage`"
LEFTOVERS_MAX = 8
"""The number of intermediate snapshots that can wait for a prune. A backup leaves up to two."""

log = logs.get("backups")


class Maintenance:
    """The repositories of the volume `key`. The caller holds its lock. The methods raise NodeError or OSError."""

    def __init__(self, catalogue: BackupCatalogue, key: str) -> None:
        self._catalogue = catalogue
        self._key = key
        self._policy = catalogue.require(key)

    @property
    def _layout(self) -> Layout:
        return self._catalogue.layout(self._key)

    async def open_for_writing(self) -> Restic:
        """Return the repository for the next backup, after moving, replacing or creating it if necessary."""
        catalogue = self._catalogue
        if self._policy.s3_url:
            restic = catalogue.restic(self._key, self._layout.current, "")
            if catalogue.status(self._key).latest is None and not await restic.exists():
                await restic.run("init")
            return restic
        current = self._layout.current
        ranked_hosts = catalogue.ranked_hosts(self._key, current)
        if ranked_hosts in ([], [catalogue.node]):
            raise Conflict(NO_HOST)
        holders = await self._current_holders()
        if not holders:
            await self._create()
        elif current.nodes[:1] != (holders[0],) or holders[0] != ranked_hosts[0]:
            await self.distribute()
        await trio.lowlevel.checkpoint_if_cancelled()  # Deleted backups have no layout.
        current = self._layout.current
        if current.nodes[0] == catalogue.node:
            raise Conflict(f"no other host can store the repository: {catalogue.status(self._key).copy_error}")
        return catalogue.restic(self._key, current, current.nodes[0])

    async def _current_holders(self) -> list[str]:
        """Return the hosts on which the history can continue. An outdated copy counts only if no other can return."""
        current = self._layout.current
        holders, unreachable = await self._catalogue.locate(current)
        if unreachable and not current.is_missing:
            return [node for node in holders if node in current.nodes]
        return holders

    async def _create(self) -> None:
        catalogue = self._catalogue
        former = self._layout.current
        if former.nodes and catalogue.status(self._key).latest is not None:
            _, unreachable = await catalogue.locate(former)
            if not unreachable:
                catalogue.report_loss(self._key, " and ".join(former.nodes))
        if former.nodes:
            await self._retire(is_damaged=False)
        catalogue.record(self._key, latest=None)
        current = replace(self._layout.current, nodes=())
        ranked_hosts = catalogue.ranked_hosts(self._key, current)
        if not ranked_hosts:
            raise Conflict(NO_HOST)
        try:
            await catalogue.restic(self._key, current, ranked_hosts[0]).run("init")
        except Conflict:
            self.avoid(ranked_hosts[0])
            raise
        await catalogue.set_layout(self._key, replace(self._layout, current=replace(current, nodes=(ranked_hosts[0],))))

    async def _retire(self, *, is_damaged: bool) -> None:
        layout = self._layout
        if len(layout.retired) >= rules.RETIRED_MAX:
            raise Conflict(f"{rules.RETIRED_MAX} of its repositories have failed. Check the disks of the hosts")
        retired = replace(layout.current, retired_unix_s=time.time(), is_damaged=is_damaged)
        name = rules.family_of(self._policy.repository) + secrets.token_hex(4)
        await self._catalogue.set_layout(self._key, Layout(Repository(name), (*layout.retired, retired)))
        self._catalogue.record(
            self._key, latest=None, suspicion="", check_error="", verified_unix_s=0.0, check_unix_s=0.0
        )

    def avoid(self, node: str) -> None:
        """Prefer other hosts to one whose disk has failed the repository."""
        earlier = [other for other in self._catalogue.status(self._key).avoided if other != node]
        self._catalogue.record(self._key, avoided=(*earlier, node)[-rules.AVOIDED_MAX :])

    # --- Copies

    async def distribute(self, *, is_pruned: bool = False) -> None:
        """Bring the copies up to date on the best hosts. `is_pruned` means that restic found the first one complete."""
        if self._policy.s3_url:
            return
        catalogue = self._catalogue
        current = self._layout.current
        holders = await self._current_holders()
        if holders:
            deletes = is_pruned and current.nodes[:1] == (holders[0],)
            copied, error = await self._copy(current, holders[0], deletes=deletes)
            catalogue.record(self._key, copy_error=error)
            await catalogue.set_layout(self._key, replace(self._layout, current=copied))
            if holders[0] not in copied.nodes:
                await catalogue.destroy(current, holders[:1])
        for repository in self._layout.retired:
            holders, unreachable = await catalogue.locate(repository)
            if holders and not unreachable and catalogue.is_misplaced(self._key, repository):
                copied, _ = await self._copy(repository, holders[0], deletes=False)
                retired = tuple(copied if other == repository else other for other in self._layout.retired)
                await catalogue.set_layout(self._key, replace(self._layout, retired=retired))
                await self._delete_unlisted_copies(copied)

    async def _delete_unlisted_copies(self, repository: Repository) -> None:
        """Delete the copies that others have replaced, if all of those are present."""
        catalogue = self._catalogue
        holders, _ = await catalogue.locate(repository)
        if len(holders) == catalogue.copies(self._key) and tuple(holders) == repository.nodes:
            await catalogue.destroy(repository, [node for node in catalogue.hosts() if node not in holders])

    async def _copy(self, repository: Repository, holder: str, *, deletes: bool) -> tuple[Repository, str]:
        """Return the repository with its new nodes, and the reason if it has too few."""
        catalogue = self._catalogue
        source = catalogue.remote(repository, holder)
        nodes = []
        reason = ""
        for node in dict.fromkeys([*catalogue.ranked_hosts(self._key, repository), holder]):
            try:
                if node != holder:
                    target = catalogue.remote(repository, node)
                    free_bytes = await self._sweep(target)
                    verifies = not repository.retired_unix_s
                    await copies.synchronize(source, target, free_bytes, deletes=deletes, verifies=verifies)
            except RepositoryDamaged:
                raise
            except (Conflict, PeerError, Busy) as error:
                await source.sizes("keys/")  # If the source has failed, the other copy must remain in the layout.
                reason = str(error)
                log.warning("cannot copy a backup repository", volume=self._key, node=node, why=reason)
                continue
            nodes.append(node)
            if len(nodes) == catalogue.copies(self._key):
                if nodes != [catalogue.node]:
                    reason = ""
                break
        return replace(repository, nodes=tuple(nodes), is_missing=False), reason

    async def _sweep(self, location: RemoteRepository | str) -> float:
        """Delete the files of interrupted writes, and return the usable space in bytes."""
        if isinstance(location, str):
            return math.inf
        return await location.sweep()

    # --- Retention

    async def prune(self, restic: Restic, listing: Listing, *, can_wait: bool = False) -> bool:
        """Delete the expired backups, and everything that failed attempts have left. Return whether restic pruned.

        restic reads the directories of all backups for that. With `can_wait`, it does not run for a few leftovers.
        """
        if self._policy.is_automatic:
            retained_ids = automatic.retained_ids(listing.backups)
        else:
            retained_ids = rules.retained(listing.backups, self._policy.keep)
        prunes = not can_wait or len(retained_ids) < len(listing.backups) or len(listing.incomplete) > LEFTOVERS_MAX
        if prunes:
            await self._retain(restic, listing, retained_ids)
        else:
            self._catalogue.record(self._key, backup_count=len(listing.backups))
        for repository in self._layout.retired:
            if listing.backups and rules.has_expired(repository, self._policy.keep, listing.backups[-1]):
                await self._delete_retired(repository)
        return prunes

    async def _retain(self, restic: Restic, listing: Listing, retained_ids: set[str]) -> None:
        await self._sweep(restic.location)
        expired_ids = [backup.id for backup in listing.backups if backup.id not in retained_ids]
        self._catalogue.record(self._key, backup_count=len(listing.backups))
        await restic.prune([*listing.incomplete, *expired_ids])
        self._catalogue.record(self._key, backup_count=len(retained_ids))

    async def give_up_space(self) -> None:
        """Delete the retired repositories, or else the older half of the backups. The latest one always remains."""
        catalogue = self._catalogue
        current = self._layout.current
        restic = catalogue.restic(self._key, current, current.nodes[0])
        listing = await restic.snapshots()
        reachable = [old for old in self._layout.retired if set(old.nodes) & set(catalogue.hosts())]
        if reachable and listing.backups:
            for repository in reachable:
                await self._delete_retired(repository)
        else:
            await restic.unlock()
            await self._retain(restic, listing, automatic.retained_ids(listing.backups, is_short=True))

    async def empty_buckets(self) -> None:
        """Delete the data of all repositories in S3, which nobody can do without their password."""
        for repository in (self._layout.current, *self._layout.retired):
            await self._empty_bucket(repository)

    async def _empty_bucket(self, repository: Repository) -> None:
        restic = self._catalogue.restic(self._key, repository, "")
        try:
            listing = await restic.snapshots()
            live = [listing.live] if listing.live else []
            await restic.prune([*listing.incomplete, *live, *(backup.id for backup in listing.backups)])
        except Conflict as error:
            log.warning("cannot empty an expired repository", repository=restic.location, why=str(error))

    async def _delete_retired(self, repository: Repository) -> None:
        catalogue = self._catalogue
        if self._policy.s3_url:
            await self._empty_bucket(repository)
        else:
            await catalogue.destroy(repository, catalogue.hosts())
        retired = tuple(other for other in self._layout.retired if other != repository)
        await catalogue.set_layout(self._key, replace(self._layout, retired=retired))

    # --- Verification

    async def audit(self) -> None:
        """Record a suspicion if a host finds that files of its copy were changed or deleted."""
        catalogue = self._catalogue
        current = self._layout.current
        for node in current.nodes:
            try:
                if node in catalogue.hosts() and await catalogue.remote(current, node).needs_verification():
                    catalogue.record(self._key, suspicion=f"files of the repository on {node} have changed")
            except (Conflict, PeerError, Busy) as error:
                log.info("cannot check a repository for changed files", volume=self._key, node=node, why=str(error))

    async def verify(self) -> None:
        """Read all data, and repair it from the other copy. Raises RepositoryDamaged if that is impossible."""
        catalogue = self._catalogue
        current = self._layout.current
        try:
            if self._policy.s3_url:
                await self._verify_bucket(catalogue.restic(self._key, current, ""))
            else:
                await self._verify_copies(current)
        except RepositoryDamaged as error:
            catalogue.report_damage(self._key, EARLIER_DAMAGED)
            catalogue.record(self._key, error=str(error), error_code="", attempt_unix_s=0.0, suspicion=str(error))
            if current.nodes:
                self.avoid(current.nodes[0])
            await self._retire(is_damaged=True)
            raise
        catalogue.record(self._key, verified_unix_s=time.time(), suspicion="", check_error="")

    async def _verify_bucket(self, restic: Restic) -> None:
        try:
            await self._check(restic)
        except RepositoryDamaged as error:
            # restic also reports a download that was interrupted as an error in the repository.
            log.info("repeating the check of a repository", volume=self._key, why=str(error))
            await trio.sleep(1)
            await self._check(restic)

    async def _verify_copies(self, current: Repository) -> None:
        catalogue = self._catalogue
        holders = await self._current_holders()
        if not holders:
            raise Conflict("no reachable host has its backup repository")
        primary = catalogue.remote(current, holders[0])
        replicas = [catalogue.remote(current, node) for node in holders[1:] if node in current.nodes]
        restic = catalogue.restic(self._key, current, primary.node)
        try:
            await self._check(restic)
            for replica in replicas:
                await copies.require_snapshots(primary, replica)
        except RepositoryDamaged:
            if not replicas:
                raise
            outcome = "repaired" if await copies.repair(primary, replicas[0]) else "found"
            if not await restic.exists():
                await copies.copy_config(replicas[0], primary)
                outcome = "repaired"
            # A restore can interrupt the second check, and the next verification would find no damage.
            catalogue.report_damage(self._key, f"damage on {primary.node} was {outcome}")
            await self._check(restic, accepts_loss=True)
        await self.distribute(is_pruned=True)
        nodes = self._layout.current.nodes
        if primary.node not in nodes:
            return
        for replica in replicas:
            if replica.node in nodes:
                if await copies.repair(replica, primary):
                    catalogue.report_damage(self._key, f"damage on {replica.node} was repaired")
                await copies.copy_config(primary, replica)  # This is the only file without a digest.
        for repository in (self._layout.current, *self._layout.retired):
            await self._delete_unlisted_copies(repository)

    async def _check(self, restic: Restic, *, accepts_loss: bool = False) -> None:
        await restic.check()
        # Nothing in a repository refers to a snapshot, so restic does not notice a missing one.
        backups = (await restic.snapshots()).backups
        latest = self._catalogue.status(self._key).latest
        is_lost = latest is not None and not any(backup.unix_s >= latest.unix_s for backup in backups)
        if is_lost and not (accepts_loss and backups):
            raise RepositoryDamaged("the repository has lost the latest backup")
        if backups:
            self._catalogue.record(self._key, latest=backups[-1])


async def report_local_copies(catalogue: BackupCatalogue) -> None:
    """Correct the record if this node lacks a copy, or has a missing one. The volume's own node may be lost."""
    stored = await catalogue.local.names()
    for key, policy in catalogue.policies.items():
        layout = catalogue.layout(key)
        current = layout.current
        is_stored = current.name in stored
        if is_stored and current.is_missing:
            holders, _ = await catalogue.locate(current)
            if holders and holders[0] != catalogue.node:  # This copy may be older than that of a recorded node.
                continue
            current = replace(current, nodes=(catalogue.node,), is_missing=False)
        elif not is_stored and catalogue.node in current.nodes and not current.is_missing:
            others = tuple(node for node in current.nodes if node != catalogue.node)
            current = replace(current, nodes=others or current.nodes, is_missing=not others)
        else:
            continue
        try:
            # The copy may have arrived since the listing.
            if (current.name in await catalogue.local.names()) == is_stored and catalogue.layout(key) == layout:
                await catalogue.set_layout(key, replace(layout, current=current))
        except NodeError as error:
            log.warning("cannot record the state of a repository", repository=policy.repository, why=str(error))

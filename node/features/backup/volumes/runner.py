"""Back up the volumes of one node, and restore volumes onto it."""

import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import trio

from cluster import automatic_backups as automatic
from cluster.volume_backups import (
    LONG_PAUSE_CODE,
    MOVE_FAILED,
    RETRY_S,
    VERIFY_S,
    BackupPolicy,
    BackupState,
    Repository,
    is_due,
    is_verification_due,
)
from node.base import logs
from node.base.errors import Conflict, NodeError
from node.containers.runtime.runtime import Runtime
from node.features.backup.volumes import changes, link_targets, restorer
from node.features.backup.volumes.automatic import AutomaticPolicies
from node.features.backup.volumes.capture import ACTIVITY, Capture, PauseTooLong
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.features.backup.volumes.locks import RepositoryLocks
from node.features.backup.volumes.maintenance import Maintenance, report_local_copies
from node.features.backup.volumes.pause import Pauses
from node.features.backup.volumes.repositories import RemoteRepository
from node.features.backup.volumes.restic import (
    CACHES,
    TOP,
    Claim,
    Listing,
    RepositoryDamaged,
    Restic,
    StorageRefused,
)
from node.features.backup.volumes.view import VIEWS
from node.volumes import staging
from node.volumes.backups import Backups
from node.volumes.registry import UserVolume
from node.volumes.transfer import Transfer
from node.volumes.transfers import VolumeTransfers
from node.volumes.user_volumes import UserVolumes, VolumeLocked
from scheduler.model.job_warning import as_advice, as_cost
from scheduler.model.reasons import MOVE_FAILED_CODE

CHECK_S = 2.0
AUTOMATIC_CHECK_S = 10.0
"""Every volume has an automatic policy, so these are checked less often."""
BACKUPS_AT_ONCE = 2
BACKUP_S_MAX = 86_400.0
LOCAL_COPIES_S = 15.0
REPLACE_COPY_S = 600.0
"""How long a host can be unreachable between two backups before its copy is replaced. A reboot takes less."""

Work = Callable[[str], Awaitable[None]]

log = logs.get("backups")


class VolumeBackups(Backups):
    """The backups and restores of the node `node`."""

    def __init__(
        self,
        node: str,
        catalogue: BackupCatalogue,
        volumes: UserVolumes,
        transfers: VolumeTransfers,
        runtime: Runtime,
        pauses: Pauses,
        automatic_policies: AutomaticPolicies,
    ) -> None:
        self._automatic_policies = automatic_policies
        self.catalogue = catalogue
        self._node = node
        self._volumes = volumes
        self._transfers = transfers
        self._pauses = pauses
        self._capture = Capture(volumes, runtime, self._pauses, self._require_local, catalogue.threshold_bytes)
        self._slots = trio.CapacityLimiter(BACKUPS_AT_ONCE)
        self._locks = RepositoryLocks(catalogue)
        self._scheduled: set[str] = set()
        self._restores: dict[str, Transfer] = {}
        self._verifications: dict[str, trio.CancelScope] = {}
        self._verification_slot = trio.CapacityLimiter(1)
        self._distribute_after_s: dict[str, float] = {}
        self._synchronized: set[str] = set()
        """The volumes whose copies this agent has compared. An earlier agent may have crashed before it copied."""
        self._tidy: dict[str, Repository] = {}
        """The copies of each volume's repository after its last backup, unless that was interrupted or has failed."""
        self._claimed: dict[str, int] = {}
        """The version of each volume that its repository in S3 is known to record."""
        self._claim_after_s: dict[str, float] = {}
        self._reachable_s: dict[str, float] = {}
        """When all copies of each volume's repository were last reachable."""
        self._automatic: dict[str, trio.CancelScope] = {}
        """The one automatic backup that is running, which leaves a slot for those that users have scheduled."""
        self._check_automatic_s = 0.0
        self._postponed_s: dict[str, float] = {}
        self._has_policies = trio.Event()
        catalogue.policies.subscribe(lambda changes: self._has_policies.set() if changes else None)

    async def run(self) -> None:
        """Start the backups that are due, until cancelled."""
        await self._pauses.recover()
        try:
            await trio.to_thread.run_sync(staging.delete, self.catalogue.work / CACHES)
            if self._volumes.has_disk:
                await trio.to_thread.run_sync(staging.delete, self._volumes.directory / VIEWS)
        except OSError as error:
            log.warning("cannot delete the files of interrupted backups", why=str(error))
        await self._has_policies.wait()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_local_copies)
            while True:
                checks_automatic = trio.current_time() >= self._check_automatic_s
                if checks_automatic:
                    self._check_automatic_s = trio.current_time() + AUTOMATIC_CHECK_S
                for key, policy in self.catalogue.policies.items():
                    if key in self._scheduled or (policy.is_automatic and not checks_automatic):
                        continue
                    work = self._due_work(key, policy)
                    if work is not None:
                        self._scheduled.add(key)
                        nursery.start_soon(self._run_scheduled, key, work)
                await trio.sleep(CHECK_S)

    async def _watch_local_copies(self) -> None:
        while True:
            try:
                if self._volumes.has_disk:
                    await report_local_copies(self.catalogue)
                    await self.catalogue.local.share.check()
            except OSError as error:
                log.warning("cannot list the backup repositories", why=str(error))
            await trio.sleep(LOCAL_COPIES_S)

    def _due_work(self, key: str, policy: BackupPolicy) -> Work | None:
        catalogue = self.catalogue
        if key in self._restores and self._restores[key].finished.is_set():
            self._finish_restore(key)
        if catalogue.writer(key) != self._node:
            self._synchronized.discard(key)
            return None
        if key in self._restores or self._locks.is_held(key):
            return None
        if self._needs_claim(key) and trio.current_time() >= self._claim_after_s.get(key, 0.0):
            return self._claim_in_background
        status = catalogue.status(key)
        unreachable = catalogue.unreachable_nodes(key)
        if not unreachable or key not in self._reachable_s:
            self._reachable_s[key] = trio.current_time()
        can_verify = not unreachable and self._verification_slot.available_tokens
        if policy.is_automatic and not unreachable and self._must_give_up_space(key):
            return self._give_up_space
        verify_s = automatic.VERIFY_S if policy.is_automatic else VERIFY_S
        if can_verify and is_verification_due(status, time.time(), verify_s):
            return self._verify_in_background
        if backup := self._due_backup(key, policy, unreachable):
            return backup
        is_waiting_for_host = bool(unreachable) and trio.current_time() < self._reachable_s[key] + REPLACE_COPY_S
        if trio.current_time() < self._distribute_after_s.get(key, 0.0):
            return None
        if catalogue.should_move(key) or (self._needs_copying(key) and not is_waiting_for_host):
            return self._distribute
        return None

    def _due_backup(self, key: str, policy: BackupPolicy, unreachable: list[str]) -> Work | None:
        catalogue = self.catalogue
        if not self._volumes.registry.node_of(*key.split("/", 1)) or catalogue.is_opted_out(key):
            return None
        if not policy.is_automatic:
            is_exposed = catalogue.is_exposed(key)
            return self.back_up if is_due(policy, catalogue.status(key), time.time(), is_exposed=is_exposed) else None
        if not self._is_automatic_due(key, policy, unreachable):
            return None
        self._automatic[key] = trio.CancelScope()
        return self._back_up_automatically

    def _is_automatic_due(self, key: str, policy: BackupPolicy, unreachable: list[str]) -> bool:
        catalogue = self.catalogue
        now_s = trio.current_time()
        status = catalogue.status(key)
        is_exposed = catalogue.is_exposed(key) or not set(unreachable) <= set(catalogue.asleep())
        entry = self._volumes.registry.get(*key.split("/", 1))
        is_missing = entry is not None and self._volumes.is_missing(entry)  # The failed attempt reports this.
        if not automatic.is_due(policy, status, time.time(), is_exposed=is_exposed or is_missing):
            if not is_exposed:  # A sleeping host gets its time to start once the backup is due.
                self._reachable_s[key] = now_s
            return False
        if unreachable and now_s < self._reachable_s[key] + REPLACE_COPY_S:
            return False
        if self._automatic or now_s < self._postponed_s.get(key, 0.0) or catalogue.is_deleted(key):
            return False
        return bool(policy.s3_url) or not catalogue.other_hosts(self._node).isdisjoint(catalogue.hosts())

    async def _back_up_automatically(self, key: str) -> None:
        """Back up a volume if it has changed. A user's transfer or deletion of the volume interrupts this."""
        self._postponed_s.pop(key, None)
        try:
            with self._automatic[key] as scope, self._volumes.interruptible(key, ACTIVITY, scope):
                await self.back_up(key, is_optional=True)
            if scope.cancelled_caught:
                self._postponed_s[key] = trio.current_time() + RETRY_S
        finally:
            del self._automatic[key]

    def _must_give_up_space(self, key: str) -> bool:
        catalogue = self.catalogue
        status = catalogue.status(key)
        if catalogue.shortage(key) in (0.0, status.shortage_unix_s) or not catalogue.nodes(key):
            return False
        return status.backup_count > 1 or bool(catalogue.layout(key).retired)

    async def _give_up_space(self, key: str) -> None:
        self.catalogue.record(key, shortage_unix_s=self.catalogue.shortage(key))
        async with self._locks.held(key), self._slots:
            await Maintenance(self.catalogue, key).give_up_space()

    def _finish_restore(self, key: str) -> None:
        if self._restores.pop(key).status.error:
            return
        # The error was about the files that the restore has replaced.
        self.catalogue.record(key, error="", error_code="")

    def _needs_claim(self, key: str) -> bool:
        """Return whether the volume's former node might still write to its bucket."""
        registry = self._volumes.registry
        entry = registry.get(*key.split("/", 1))
        policy = self.catalogue.require(key)
        if entry is None or entry.id != policy.volume_id or not policy.s3_url or registry.store.has_quorum_writes:
            return False
        return bool(entry.moved_from) and self._claimed.get(key) != entry.version

    async def _claim_in_background(self, key: str) -> None:
        self._claim_after_s[key] = trio.current_time() + RETRY_S
        async with self._locks.held(key):
            restic = await Maintenance(self.catalogue, key).open_for_writing()
            await self._claim(key, restic, await self._list_as_writer(key, restic))
        del self._claim_after_s[key]

    async def _claim(self, key: str, restic: Restic, listing: Listing) -> None:
        version = self._require_local(key).version
        if all(claim.version < version for claim in listing.claims):
            await restic.claim(Claim(version, time.time()))
        self._claimed[key] = version

    def _needs_copying(self, key: str) -> bool:
        layout = self.catalogue.layout(key)
        if len(layout.current.nodes) > 1 and key not in self._synchronized:
            return True
        return any(self.catalogue.is_misplaced(key, repository) for repository in (layout.current, *layout.retired))

    async def _distribute(self, key: str) -> None:
        catalogue = self.catalogue
        try:
            async with self._locks.held(key), self._slots:
                await Maintenance(catalogue, key).distribute()
            self._synchronized.add(key)
            if catalogue.should_move(key):
                raise Conflict(catalogue.status(key).copy_error or "no other host accepts it")
        except (NodeError, OSError) as failure:
            self._note_damage(key, failure)
            if catalogue.should_move(key):
                catalogue.record(key, error=f"{MOVE_FAILED}: {failure}", error_code=MOVE_FAILED_CODE)
            raise
        finally:
            if self._needs_copying(key) or catalogue.should_move(key):
                self._distribute_after_s[key] = trio.current_time() + RETRY_S
        status = catalogue.status(key)
        if status.error_code == MOVE_FAILED_CODE:
            catalogue.record(key, error="", error_code="")

    def _note_damage(self, key: str, failure: Exception) -> None:
        if isinstance(failure, RepositoryDamaged) and not self.catalogue.status(key).suspicion:
            self.catalogue.record(key, suspicion=str(failure), check_unix_s=0.0)

    def state(self, key: str) -> BackupState:
        return self.catalogue.state(key)

    def latest_unix_s(self, key: str) -> float | None:
        latest = self.catalogue.latest(key)
        return latest.unix_s if latest else None

    def require(self, key: str) -> None:
        self.catalogue.require(key)

    def stored_only_on(self, host: str) -> list[str]:
        catalogue = self.catalogue
        hosts = {*catalogue.hosts(), *catalogue.asleep()}
        return [
            key
            for key, policy in catalogue.policies.items()
            if catalogue.nodes(key) == [host]
            # An available volume gets a new automatic backup at once.
            and not (policy.is_automatic and (catalogue.is_deleted(key) or catalogue.writer(key) in hosts))
        ]

    def start_verification(self, entry: UserVolume) -> Transfer:
        """Start to verify a volume's repository on request. Raises NotFound or Conflict if it has no backup."""
        self.catalogue.require(entry.key)
        if self.catalogue.status(entry.key).latest is None:
            raise Conflict(f"There is no backup to verify. Run `fofoca volume backup create {entry.name}`.")

        async def work() -> None:
            async with self._locks.held(entry.key), self._slots:
                await self._verify(entry.key)

        return self._start_requested(entry, work)

    def _start_requested(self, entry: UserVolume, work: Callable[[], Awaitable[None]]) -> Transfer:
        """Run `work` as a transfer that warns about any damage found meanwhile."""

        async def run(transfer: Transfer) -> None:
            earlier = self.catalogue.status(entry.key)
            await work()
            status = self.catalogue.status(entry.key)
            if status.damage_unix_s != earlier.damage_unix_s:
                transfer.status.warnings.append(as_advice(status.damage))
            if status.inexact:
                transfer.status.warnings.append(as_advice(status.inexact))

        return self._transfers.start(entry.owner, entry.name, run)

    async def _verify_in_background(self, key: str) -> None:
        if not self._verification_slot.available_tokens:
            return  # Waiting for the slot would delay this volume's backups.
        try:
            with trio.CancelScope() as self._verifications[key]:
                async with self._verification_slot, self._locks.held(key):
                    await self._verify(key)
        finally:
            del self._verifications[key]

    def _interrupt(self, key: str) -> None:
        """Cancel a scheduled verification or an automatic backup, which can take hours. They remain due."""
        for scopes in (self._verifications, self._automatic):
            if key in scopes:
                scopes[key].cancel()

    async def _verify(self, key: str) -> None:
        try:
            await _within_a_day(Maintenance(self.catalogue, key).verify)
        except (NodeError, OSError) as failure:
            is_replaced = self.catalogue.status(key).latest is None and isinstance(failure, RepositoryDamaged)
            if not is_replaced:
                self.catalogue.record(key, check_unix_s=time.time(), check_error=f"cannot verify: {failure}")
            raise
        self.catalogue.record(key, check_unix_s=time.time())

    async def _run_scheduled(self, key: str, work: Work) -> None:
        try:
            await work(key)
        except (NodeError, OSError) as error:
            log.warning("cannot back up a volume or maintain its repository", volume=key, why=str(error))
        except Exception:
            log.exception("a backup failed with an internal error", volume=key)
            await trio.sleep(RETRY_S)
        finally:
            self._scheduled.discard(key)
            self._check_automatic_s = 0.0

    async def start_backup(self, entry: UserVolume) -> Transfer:
        """Start a backup on request. Raises NotFound if the volume has no policy, and cannot have an automatic one."""
        await self._automatic_policies.add(entry)
        self.catalogue.require(entry.key)
        return self._start_requested(entry, partial(self.back_up, entry.key))

    async def back_up(self, key: str, *, is_optional: bool = False) -> None:
        """Back up a local volume, apply its retention, and record the outcome. Raises NodeError or OSError.

        An optional backup is skipped if the volume is unchanged, and postponed if a transfer is using it.
        """
        async with self._locks.held(key), self._slots:
            started_unix_s = time.time()
            try:
                await _within_a_day(partial(self._back_up, key, is_optional=is_optional))
            except (NodeError, OSError) as failure:
                if is_optional and isinstance(failure, VolumeLocked):
                    self._postponed_s[key] = trio.current_time() + RETRY_S
                    return
                self._note_damage(key, failure)
                code = LONG_PAUSE_CODE if isinstance(failure, PauseTooLong) else ""
                failures = self.catalogue.status(key).failures + 1
                self.catalogue.record(
                    key, attempt_unix_s=time.time(), error=str(failure), error_code=code, failures=failures
                )
                raise
            self.catalogue.record(key, attempt_unix_s=started_unix_s, error="", error_code="", failures=0)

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

    async def _back_up(self, key: str, *, is_optional: bool) -> None:
        self._require_local(key)
        await Maintenance(self.catalogue, key).audit()
        if self.catalogue.status(key).suspicion:  # A new backup would share the damaged data.
            try:
                await self._verify(key)
            except Conflict as error:
                log.warning("a repository failed its verification", volume=key, why=str(error))
        maintenance = Maintenance(self.catalogue, key)
        restic = await maintenance.open_for_writing()
        digest = ""
        if self.catalogue.require(key).is_automatic:
            digest = await changes.listing_digest(self._volumes.directory / key)
        status = self.catalogue.status(key)
        if is_optional and digest and digest == status.listing_digest and status.latest and not status.error:
            self.catalogue.record(key, unchanged_unix_s=time.time())
            return
        if not self._volumes.registry.store.has_quorum_writes:
            restic.slow_fence = partial(self._watch_claims, key, restic)
        # A copy that has returned can have pruned files. In S3, only a prune notices a missing file this early.
        is_tidy = self._tidy.pop(key, None) == self.catalogue.layout(key).current and not self._needs_copying(key)
        can_wait = is_tidy and isinstance(restic.location, RemoteRepository)
        async with restic.cached():
            earlier = await self._list_as_writer(key, restic)
            if self._needs_claim(key):
                await self._claim(key, restic, earlier)
            try:
                await restic.unlock()
                await self._add_backup(key, restic, earlier.parent)
            except (NodeError, OSError) as failure:
                if isinstance(failure, StorageRefused) and isinstance(restic.location, RemoteRepository):
                    maintenance.avoid(restic.location.node)
                await self._clean_up(key, restic, maintenance)
                raise
            listing = await self._list_as_writer(key, restic)
            self.catalogue.record(key, latest=listing.backups[-1], listing_digest=digest)
            try:
                is_pruned = await maintenance.prune(restic, listing, can_wait=can_wait)
            except Conflict:
                await maintenance.distribute()
                raise
        await maintenance.distribute(is_pruned=is_pruned)
        self._synchronized.add(key)
        self._tidy[key] = self.catalogue.layout(key).current

    async def _add_backup(self, key: str, restic: Restic, parent: str) -> None:
        entry = self._require_local(key)
        policy = self.catalogue.require(key)
        if policy.before:
            await self._capture.run_before(entry, policy.before)
        inexact = await link_targets.backup_warning(restic, self._volumes.directory / key)
        stored = await self._capture.store(restic, entry, parent)
        self._require_local(key)
        if policy.s3_url:
            await self._list_as_writer(key, restic)
        await restic.complete(stored.snapshot, stored.unix_s, stored.pause_s, entry.version, stored.live)
        self.catalogue.record(key, inexact=inexact)

    async def _clean_up(self, key: str, restic: Restic, maintenance: Maintenance) -> None:
        """Apply the retention after a failed backup, and free the space that it has used."""
        try:
            listing = await self._list_as_writer(key, restic)
            await restic.unlock()
            await maintenance.prune(restic, listing)
            await maintenance.distribute(is_pruned=True)
        except (NodeError, OSError) as error:
            self._note_damage(key, error)
            log.warning("cannot clean up after a failed backup", volume=key, why=str(error))

    async def _list_as_writer(self, key: str, restic: Restic) -> Listing:
        """List the snapshots. Raises Conflict if a later node of the volume has written one.

        Without high availability, this is the only way for a partitioned node to detect that it has lost the volume.
        """
        listing = await restic.snapshots()
        self._require_last_claim(key, listing)
        return listing

    async def _watch_claims(self, key: str, restic: Restic) -> None:
        try:
            listing = await restic.snapshots()
        except (Conflict, OSError) as error:  # The running command retries, or fails for the same reason.
            log.info("cannot list the snapshots during a backup", volume=key, why=str(error))
            return
        self._require_last_claim(key, listing)

    def _require_last_claim(self, key: str, listing: Listing) -> None:
        entry = self._require_local(key)
        policy = self.catalogue.require(key)
        for claim in listing.claims:
            if policy.s3_url and claim.version > entry.version and claim.unix_s > policy.since_unix_s:
                raise Conflict(
                    f"another node has restored the volume and backs it up. If the files on {self._node} are the "
                    f"current ones, run `fofoca volume backup set {entry.name}`"
                )

    def start_restore(self, owner: str, name: str, backup: str, to: str = "", *, is_partial: bool = False) -> Transfer:
        """Start to restore a volume onto this node, or into the new volume `to`. Raises NotFound, Conflict or Busy."""
        key = f"{owner}/{name}"
        policy = self.catalogue.require(key)

        async def fetch(transfer: Transfer, directory: Path) -> Path:
            self._interrupt(key)
            async with self._locks.held(key):  # The repository must not move or be pruned meanwhile.
                warnings = await restorer.fetch(self.catalogue, key, backup, directory, is_partial=is_partial)
            transfer.status.warnings += map(as_cost, warnings)
            transfer.status.warnings += await link_targets.restore_warnings(directory / TOP)
            return directory / TOP

        if to:
            return self._transfers.create(owner, to, fetch)
        self._restores[key] = self._transfers.restore(owner, name, policy.volume_id, fetch)
        return self._restores[key]


async def _within_a_day(work: Callable[[], Awaitable[None]]) -> None:
    with trio.move_on_after(BACKUP_S_MAX) as scope:
        await work()
    if scope.cancelled_caught:
        raise Conflict("it did not finish within a day")

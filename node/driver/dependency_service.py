"""Keep the data that this node's workloads depend on usable.

The service responds to the queries of `node/peers/dependents.py`, postpones the expiry of needed archives, and encrypts
secrets again after a key rotation.
"""

from collections.abc import Callable, Iterable
from itertools import islice

import trio

from cluster.gossip.encryption import KeyRing
from node.base import logs
from node.base.errors import NodeError
from node.driver.driver import SchedulerDriver
from node.files.exchange import FileExchange
from node.history.archive import JobArchive
from node.peers.dependents import (
    ARTIFACTS_METHOD,
    LABELS_MAX,
    QUERY_METHOD,
    REENCRYPT_METHOD,
    UNKNOWN_JOBS_METHOD,
    Dependents,
    Labels,
    Query,
)
from node.peers.key_rotation import KeyRotation
from node.peers.rpc import Peers
from node.security.job_secrets import JobSecrets
from node.store.maintenance import referenced
from node.store.store import Store
from scheduler.model.errors import SchedulerError
from scheduler.model.spec.files import Files
from scheduler.queries.dependencies import DataKind, Workload, dependents
from scheduler.reencryption import ReencryptSecrets, encrypted_files

REENCRYPT_INTERVAL_S = 60.0
"""How often secrets are checked during a rotation. A failover or a delayed message can bring back an old ciphertext."""
REPLACEMENTS_PER_COMMIT = 200

log = logs.get("dependents")


class DependencyService:
    """One node's side of dependency tracking."""

    def __init__(
        self,
        driver: SchedulerDriver,
        store: Store,
        peers: Peers,
        alive: Callable[[], Iterable[str]],
        ring: KeyRing,
        archive: JobArchive | None = None,
    ) -> None:
        self._archive = archive
        self._driver = driver
        self._store = store
        self._machine = driver.machine
        self._dependents = Dependents(peers, alive)
        self._ring = ring
        self._secrets = JobSecrets(ring)
        self._keys_changed = trio.Event()
        self._reencrypting = trio.Lock()
        self._unconfirmed = False
        """Whether the ledger has not yet acknowledged the latest new ciphertexts."""
        peers.register(QUERY_METHOD, self._on_query)
        peers.register(ARTIFACTS_METHOD, self._on_artifacts)
        peers.register(UNKNOWN_JOBS_METHOD, self._on_unknown_jobs)
        peers.register(REENCRYPT_METHOD, self._on_reencrypt)

    async def run(self, files: FileExchange, rotation: KeyRotation) -> None:
        """Maintain the archives and secrets of this node's workloads, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(files.renew_forever, self.needed_archives)
            # The lambda looks the event up each time, because `_reencrypt_forever` replaces it.
            rotation.subscribe(lambda: self._keys_changed.set())
            nursery.start_soon(self._reencrypt_forever)

    # --- Images and archives

    def _labels(self, among: Iterable[Workload], kind: DataKind) -> dict[str, list[str]]:
        """Return the labels of the workloads and cluster objects that need each piece of data, by its identifier."""
        labels = dependents(among, kind)
        for reference in referenced(self._store, kind):
            labels.setdefault(reference.identifier, []).append(reference.label)
        return labels

    async def needed_archives(self) -> dict[str, list[str]]:
        """Return the digests of the uploads and inputs of cluster objects and this node's workloads, by owner."""
        no_files = Files()
        with_files = self._machine.workloads(is_relevant=lambda spec: spec.files != no_files)
        controlled = [workload for workload in with_files if workload.is_controlled_here]
        inputs = await self._dependents.artifacts(self._labels(controlled, DataKind.INPUT))
        needed: dict[str, list[str]] = {}
        uploads = set(self._labels(controlled, DataKind.UPLOAD))
        for archive in sorted(uploads.union(*inputs.values())):
            owner, _, digest = archive.rpartition("/")
            needed.setdefault(owner, []).append(digest)
        return needed

    async def _on_query(self, _sender: str, query: Query) -> Labels:
        labels = self._labels(self._machine.workloads(), query.kind)
        return {key: key_labels[:LABELS_MAX] for key, key_labels in labels.items() if key.startswith(query.prefixes)}

    async def _on_artifacts(self, _sender: str, inputs: list[str]) -> Labels:
        if self._archive is not None:
            ids = {int(name.rpartition("/")[2]) for name in inputs}
            await self._archive.recall(self._machine, ids, self._driver.post)
        by_input = {name: self._machine.archives_of_input(name) for name in inputs}
        return {name: archives for name, archives in by_input.items() if archives}

    async def _on_unknown_jobs(self, _sender: str, request: tuple[str, list[int]]) -> list[int]:
        owner, ids = request
        if self._archive is not None:
            await self._archive.recall(self._machine, ids, self._driver.post)
        targets = {id_: self._machine.find_job(id_) for id_ in ids}
        return [id_ for id_, target in targets.items() if target is None or target[0].record.owner != owner]

    # --- Secrets

    async def _reencrypt_forever(self) -> None:
        while True:
            self._keys_changed = trio.Event()
            try:
                await self.reencrypt()
            except (NodeError, SchedulerError) as error:
                log.warning("cannot store the secrets of workloads under the new key", why=str(error))
            with trio.move_on_after(REENCRYPT_INTERVAL_S):
                await self._keys_changed.wait()

    async def reencrypt(self) -> list[str]:
        """Encrypt the secrets in this node's ledger with the primary key.

        Return the labels of the workloads that still need another key, because another node controls them. Raises the
        ledger's error if the new ciphertexts are not yet durable.
        """
        async with self._reencrypting:
            replacements = await self._replacements()
            remaining = iter(replacements.items())
            while True:
                batch = dict(islice(remaining, REPLACEMENTS_PER_COMMIT))
                if not batch and not self._unconfirmed:
                    break
                self._unconfirmed = True
                await self._driver.request(ReencryptSecrets(batch))
                self._unconfirmed = False
            if not replacements:
                return []
            outdated = []
            for workload in self._machine.workloads(finished=True):
                if any(file.sealed in replacements for file in encrypted_files(workload.spec)):
                    outdated.append(workload.label)
            return list(dict.fromkeys(outdated))

    async def _replacements(self) -> dict[bytes, bytes]:
        """Return a new ciphertext for each one that is not encrypted with the primary key."""
        if len(self._ring.keys) == 1 and not self._ring.removed:
            return {}
        files = {}
        for workload in self._machine.workloads(finished=True):
            for file in encrypted_files(workload.spec):
                files[file.sealed] = (workload.owner, file)
        replacements = {}
        for old_ciphertext, (owner, file) in files.items():
            new_ciphertext = self._secrets.reencrypt(owner, file)
            if new_ciphertext is not None:
                replacements[old_ciphertext] = new_ciphertext
            await trio.lowlevel.checkpoint()
        return replacements

    async def _on_reencrypt(self, _sender: str, _request: None) -> Labels:
        labels = await self.reencrypt()
        return {"outdated": labels[:LABELS_MAX]}

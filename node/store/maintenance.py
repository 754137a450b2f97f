"""The duties that concern all kinds of objects: key rotation, protection from pruning, and backups."""

from collections.abc import Iterable

from cluster.store.quorum import GUARDS
from cluster.store.replica import Record
from node.base import logs
from node.store.kinds import Kind, Reference
from node.store.store import OpenTable, Store
from scheduler.queries.dependencies import DataKind

log = logs.get("store")


def reencrypt(store: Store) -> None:
    """Encrypt the declared fields of all objects with the primary key. The results become durable in the background."""
    for table in store.tables.values():
        store.offer_soon(_reencrypted_records(store, table), announce=False)


async def reencrypt_durably(store: Store) -> list[str]:
    """Encrypt the declared fields with the primary key, and return the kinds that may still need another key."""
    tables = [table for table in store.tables.values() if table.kind.encrypted]
    is_current = await store.refresh()
    reencrypt(store)
    unconfirmed = []
    for table in tables:
        receipt = await store.offer([record for record, _ in _encrypted_objects(store, table)])
        if receipt.not_durable:
            log.warning("cannot store objects under the primary key", kind=table.kind.name, why=receipt.not_durable)
        # A concurrent change can bring an old ciphertext back.
        if receipt.not_durable or not is_current or _reencrypted_records(store, table):
            unconfirmed.append(table.kind.name)
    return unconfirmed


def _encrypted_objects(store: Store, table: OpenTable) -> list[tuple[Record, object]]:
    if not table.kind.encrypted:
        return []
    objects = decodable(table.kind, store.cache.replica.of_kind(table.kind.name))
    return [(record, value) for record, value in objects if table.kind.has_ciphertext(value)]


def _reencrypted_records(store: Store, table: OpenTable) -> list[Record]:
    records = []
    for record, value in _encrypted_objects(store, table):
        reencrypted = table.kind.reencrypted(value, table.box)
        if reencrypted is not value:
            records.append(table.kind.amendment(record, reencrypted))
    return records


def referenced(store: Store, kind: DataKind) -> list[Reference]:
    """Return the references of all objects to one kind of data."""
    references: list[Reference] = []
    for table in store.tables.values():
        if table.kind.references is None:
            continue
        for name, value in table.items():
            with store.cache.isolating(table.kind.key(name)):
                references += table.kind.references(value)
    return [reference for reference in references if reference.kind is kind]


def backed_up_records(store: Store) -> list[Record]:
    """Return the records that belong in a backup of the cluster."""
    omitted = {name for name, table in store.tables.items() if not table.kind.is_backed_up}
    omitted.add(GUARDS)
    return [record for record in store.cache.replica.records() if record.kind not in omitted]


def decodable[V](kind: Kind[V], records: Iterable[Record]) -> list[tuple[Record, V]]:
    """Return the existing objects of one kind among some records. Invalid records are logged and skipped."""
    objects = []
    for record in records:
        if record.kind != kind.name:
            continue
        try:
            value = kind.decode(record)
        except ValueError as error:
            log.error("cannot decode a cluster object; skipping it", key=record.key, why=str(error))
            continue
        if value is not None:
            objects.append((record, value))
    return objects

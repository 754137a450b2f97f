"""Key rotation, pruning and backups follow the declarations of the kinds."""

import pytest

from cluster import KeyRing
from cluster.store.replica import Record
from node.operations.program import Plan
from node.operations.runner import Caller, Operations, Output
from node.operations.services import Deploy
from node.security.secret_box import SecretBox
from node.security.tokens import Principal
from node.store.credentials import Credentials
from node.store.kinds import Kind, Reference
from node.store.maintenance import backed_up_records, reencrypt_durably, referenced
from node.store.stored_secrets import StoredSecrets
from node.store.tables import Table
from scheduler.queries.dependencies import DataKind
from tests.node.store.nodes import lone_store

OLD_KEY = b"o" * 32
NEW_KEY = b"n" * 32
DIGEST = f"sha256:{'0' * 64}"


async def start_deployment(store, box):
    body = {"image": DIGEST, "files": {"contents": [{"digest": DIGEST, "target": "/site"}]}}
    plan = Plan([Deploy("web", body)], ["web"])
    caller = Caller(Principal("ana", "user"))
    return await Operations(store, box, "n1").start(caller, "ana", "deployment", "shop", plan, Output(), ())


async def test_all_encrypted_objects_are_readable_with_only_the_new_key(tmp_path):
    ring = KeyRing(OLD_KEY)
    store = lone_store(tmp_path / "objects.db")
    box = SecretBox(ring, "test")
    operation = await start_deployment(store, box)
    await StoredSecrets(store, box).put("ana", "db", b"secret", replace=False)
    await Credentials(store, box).put("s3", "bucket", b"password")
    store.offer_soon([Record("secrets/ana/damaged", 1, 0, b"\xc1")])
    ring.use(ring.add(NEW_KEY))
    assert await reencrypt_durably(store) == []

    store = lone_store(tmp_path / "objects.db")
    box = SecretBox(KeyRing(NEW_KEY), "test")
    assert StoredSecrets(store, box).content("ana", "db") == b"secret"
    assert Credentials(store, box).get("s3", "bucket") == b"password"
    (stored,) = Operations(store, box, "n1").all()
    assert box.decrypt(stored.payload, operation.id)


def test_kind_cannot_use_a_box_without_declaring_its_encrypted_fields():
    with pytest.raises(AssertionError, match="declares encrypted fields"):
        Table(lone_store(), Kind("passwords", bytes), SecretBox(KeyRing(bytes(32)), "test"))


async def test_unfinished_operation_references_the_data_of_its_remaining_steps():
    store = lone_store()
    operation = await start_deployment(store, SecretBox(KeyRing(OLD_KEY), "test"))
    label = f"operation {operation.id}"
    assert referenced(store, DataKind.UPLOAD) == [Reference(DataKind.UPLOAD, f"ana/{DIGEST}", label)]
    assert referenced(store, DataKind.IMAGE) == [Reference(DataKind.IMAGE, DIGEST, label)]
    await store.tables["operations"].update(operation.id, lambda stored: stored.after_step(None, 1.0))
    assert referenced(store, DataKind.UPLOAD) == []


async def test_backup_includes_every_kind_that_does_not_opt_out():
    store = lone_store()
    await start_deployment(store, SecretBox(KeyRing(bytes(32)), "test"))
    await Table(store, Kind("counts", int)).update("a", lambda _: 7)
    assert [record.key for record in backed_up_records(store)] == ["counts/a"]

"""Stored secrets are replicated, private to their owner, and copied into the jobs that refer to them."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from cluster import KeyRing
from node.base.errors import Conflict, InvalidValue
from node.security.job_secrets import JobSecrets
from node.security.secret_box import SecretBox
from node.store.store import Store
from node.store.stored_secrets import PURPOSE, StoredSecrets
from scheduler.model.spec.files import SECRET_BYTES_MAX, Files, Secret
from tests.node.shell import SPEC, Wire
from tests.node.store.nodes import lone_store

RING = KeyRing(bytes(32))


async def test_job_gets_its_owners_secret_on_any_node(tmp_path: Path) -> None:
    wire = Wire()
    first, second = [
        StoredSecrets(Store(tmp_path / name, wire.join(name), others.copy), SecretBox(RING, PURPOSE))
        for name, others in (("n1", ["n2"]), ("n2", ["n1"]))
    ]
    await first.put("ana", "db", b"old password", replace=False)
    with pytest.raises(Conflict, match="already exists"):
        await first.put("ana", "db", b"new password", replace=False)
    await first.put("ana", "db", b"new password", replace=True)
    assert b"password" not in (tmp_path / "n2").read_bytes()
    jobs = JobSecrets(RING, second.content)
    spec = replace(SPEC, files=Files(secrets=(Secret(name="a", stored="db"),)))
    (secret,) = jobs.encrypt("ana", spec).files.secrets
    assert (secret.stored, jobs.decrypt("ana", secret)) == ("", b"new password")
    with pytest.raises(InvalidValue, match="bob has no secret"):
        jobs.encrypt("bob", spec)
    await second.remove("ana", "db")
    assert first.of("") == []


async def test_one_user_cannot_fill_the_store() -> None:
    store = StoredSecrets(lone_store(), SecretBox(RING, PURPOSE))
    for number in range(4):
        await store.put("ana", f"s{number}", bytes(SECRET_BYTES_MAX), replace=False)
    with pytest.raises(Conflict, match="secrets of user ana would exceed"):
        await store.put("ana", "more", bytes(SECRET_BYTES_MAX), replace=False)
    await store.put("ana", "s0", bytes(SECRET_BYTES_MAX), replace=True)
    for number in range(61):
        await store.put(f"user{number}", "more", bytes(SECRET_BYTES_MAX), replace=False)
    with pytest.raises(Conflict, match="secrets of all users would exceed 32768 KiB"):
        await store.put("bob", "more", bytes(SECRET_BYTES_MAX), replace=False)

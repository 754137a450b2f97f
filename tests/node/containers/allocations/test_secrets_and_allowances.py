"""Secrets are sealed from the home to the container, and what a node allows is what its jobs get."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster import KeyRing
from node.api.schema.job_schema import read_submission
from node.base.config.sections import FilesSection as FilesSettings
from node.base.config.sections import SecuritySection as SecuritySettings
from node.base.errors import DiskFull, InvalidConfig, InvalidValue
from node.base.host.mounts.secret_files import SecretFiles
from node.base.security.job_secrets import JobSecrets, SecretUnreadable
from node.containers.allocations.faults import is_nodes_fault
from node.containers.allocations.resources.allowances import Allowances, NotAllowed, read_allowances
from node.containers.allocations.resources.grants import Grants
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.spec import CAPABILITIES, ContainerSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.files import SECRET_BYTES_MAX, Files, Scratch, Secret, Tmpfs, Volume
from scheduler.model.spec.security import Security
from scheduler.model.task import Allocation, AllocationId
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import requirements
from tests.node.containers.runtime.fake_runtime import ALL_FEATURES

KEY, OTHER = b"k" * 32, b"o" * 32
CLEAR = b"hunter2"


def job(**parts: Any) -> JobSpec:
    return JobSpec(name="job", argv=("true",), request=Resources(100, 64 << 20), **parts)


def with_secret(content: bytes = CLEAR, **fields: Any) -> JobSpec:
    return job(files=Files(secrets=(Secret(name="key", content=content, **fields),)))


def allocation(spec: JobSpec, owner: str = "ana") -> Allocation:
    return Allocation(AllocationId(1001, 0, 1), "n1", owner, spec)


def test_a_sealed_secret_opens_for_its_owner_and_nobody_else() -> None:
    keys = JobSecrets(KeyRing(KEY))
    (sealed,) = keys.seal("ana", with_secret()).files.secrets
    assert sealed.content == b""
    assert keys.open("ana", sealed) == CLEAR
    with pytest.raises(SecretUnreadable):
        keys.open("bob", sealed)
    with pytest.raises(SecretUnreadable):
        keys.open("ana", msgspec.structs.replace(sealed, name="other"))
    with pytest.raises(SecretUnreadable):
        keys.open("ana", msgspec.structs.replace(sealed, sealed=sealed.sealed[:-1] + bytes([sealed.sealed[-1] ^ 1])))


def test_what_the_ledger_and_the_wire_carry_does_not_hold_the_content() -> None:
    keys = JobSecrets(KeyRing(KEY))
    spec = keys.seal("ana", with_secret())
    for encoded in (msgspec.msgpack.encode(spec), msgspec.json.encode(spec), repr(spec).encode()):
        assert CLEAR not in encoded
        assert b"aHVudGVyMg" not in encoded
    assert keys.seal("ana", with_secret()).files.secrets[0].sealed != spec.files.secrets[0].sealed


def test_secrets_outlive_a_new_key_but_not_the_removal_of_theirs() -> None:
    ring = KeyRing(KEY)
    (sealed,) = JobSecrets(ring).seal("ana", with_secret()).files.secrets
    new = ring.add(OTHER)
    ring.use(new)
    assert JobSecrets(ring).open("ana", sealed) == CLEAR
    with pytest.raises(SecretUnreadable, match="key it was sealed under was removed"):
        JobSecrets(KeyRing(OTHER)).open("ana", sealed)


@pytest.mark.parametrize(
    ("ring", "spec"),
    [
        (None, with_secret()),
        (KeyRing(KEY), with_secret(b"")),
        (KeyRing(KEY), with_secret(CLEAR * SECRET_BYTES_MAX)),
        (KeyRing(KEY), with_secret(b"", sealed=b"of somebody else's")),
    ],
)
def test_what_cannot_be_sealed_is_refused_without_quoting_it(ring: KeyRing | None, spec: JobSpec) -> None:
    with pytest.raises(InvalidValue) as refused:
        JobSecrets(ring).seal("ana", spec)
    assert "hunter2" not in str(refused.value)
    assert "files.secrets key" in str(refused.value)


def test_a_job_without_secrets_needs_no_key() -> None:
    assert JobSecrets(None).seal("ana", job()) == job()


def settled(tmp_path: Path, **volumes: str) -> Allowances:
    tmp_path.chmod(0o700)
    profiles = tmp_path / "profiles"
    profiles.mkdir()
    (profiles / "strict.seccomp").write_text("2\n")
    (profiles / "notes.txt").write_text("no profile")
    security = SecuritySettings(seccomp_directory=str(profiles), capabilities=("net_raw",))
    return read_allowances(FilesSettings(volumes=volumes), security)


def test_a_node_offers_what_it_has_by_labels_and_placement_reads_them(tmp_path: Path) -> None:
    labels = settled(tmp_path, homes=f"{tmp_path}:rw", data=f"{tmp_path}", gone="/not/there").labels(ALL_FEATURES)
    assert labels["volumes"] == "data,homes,homes:shared"
    assert labels["volumes-writable"] == "homes"
    assert (labels["seccomp"], labels["capabilities"]) == ("strict", "net_raw")
    wish = job(
        files=Files(volumes=(Volume(name="homes", target="/h"),), tmpfs=(Tmpfs(target="/t", size_bytes=4096),)),
        security=Security(seccomp="strict", capabilities_add=("net_raw",), masked_paths=("/proc/stat",)),
    )
    assert first_unmet(requirements(wish), labels) is None
    assert first_unmet(requirements(wish), settled_nothing()) is not None
    plain = {"files": "free-space", "processes": "stdin,terminal"}
    assert Allowances().labels(frozenset()) == plain, "plain processes can do no more"


def settled_nothing() -> dict[str, str]:
    return read_allowances(FilesSettings(), SecuritySettings()).labels(ALL_FEATURES)


@pytest.mark.parametrize(
    ("wish", "owner", "why"),
    [
        (job(files=Files(volumes=(Volume(name="none", target="/h"),))), "ana", "no volume none"),
        (job(files=Files(volumes=(Volume(name="data", target="/h"),))), "ana", "read-only on this node"),
        (job(files=Files(volumes=(Volume(name="private", target="/h"),))), "eve", "no volume private for eve"),
    ],
)
def test_what_an_operator_does_not_allow_is_refused_by_name(
    tmp_path: Path, wish: JobSpec, owner: str, why: str
) -> None:
    allowed = settled(tmp_path, data=f"{tmp_path}", private=f"{tmp_path}:rw,owners=ana")
    with pytest.raises(NotAllowed, match=why):
        allowed.files(allocation(wish, owner), None)


@pytest.mark.parametrize(
    ("wish", "why"),
    [
        (Security(seccomp="lax"), "no system call filter lax"),
        (Security(capabilities_add=("sys_admin",)), "no sys_admin"),
    ],
)
def test_less_confinement_than_allowed_is_refused_by_name(tmp_path: Path, wish: Security, why: str) -> None:
    with pytest.raises(NotAllowed, match=why):
        settled(tmp_path).privileges(allocation(job(security=wish)))


def test_a_profile_that_others_can_change_is_no_profile(tmp_path: Path) -> None:
    (tmp_path / "loose.seccomp").write_text("2\n")
    (tmp_path / "loose.seccomp").chmod(0o666)
    with pytest.raises(InvalidConfig, match="only root can change"):
        read_allowances(FilesSettings(), SecuritySettings(seccomp_directory=str(tmp_path)))


def test_no_profile_is_left_out_however_many_there_are(tmp_path: Path) -> None:
    names = {f"p{number}" for number in range(100)}
    for name in names:
        (tmp_path / f"{name}.seccomp").write_text("2\n")
    assert set(read_allowances(FilesSettings(), SecuritySettings(seccomp_directory=str(tmp_path))).seccomp) == names


async def test_a_runtime_without_secrets_refuses_before_anything_is_opened(tmp_path: Path) -> None:
    keys = JobSecrets(KeyRing(KEY))
    grants = Grants(Allowances(), keys, SecretFiles(tmp_path / "secrets"))
    spec = ContainerSpec(name="1001.0.1", argv=("true",))
    with pytest.raises(UnsupportedError, match="secrets"):
        await grants.add(spec, allocation(keys.seal("ana", with_secret())), "process", frozenset())
    plain = await grants.add(spec, allocation(job()), "process", frozenset())
    assert plain.privileges.capabilities == CAPABILITIES
    assert not (tmp_path / "secrets").exists()


@pytest.mark.root
@pytest.mark.skipif(os.geteuid() != 0, reason="mounts")
async def test_opened_secrets_lie_in_memory_until_the_container_ends(tmp_path: Path) -> None:
    keys = JobSecrets(KeyRing(KEY))
    files = SecretFiles(tmp_path / "secrets")
    grants = Grants(Allowances(), keys, files)
    spec = ContainerSpec(name="1001.0.1", argv=("true",), user_base=300_000)
    try:
        wish = keys.seal("ana", with_secret(user_id=7))
        for _ in range(2):  # the second time after a death in between
            granted = await grants.add(spec, allocation(wish), "lxc", ALL_FEATURES)
        folder = granted.files.secrets
        assert folder is not None
        status = (folder / "key").stat()
        assert (folder / "key").read_bytes() == CLEAR
        assert (status.st_mode & 0o777, status.st_uid) == (0o400, 300_007)
        assert os.statvfs(folder).f_blocks == 0, "ramfs has no blocks, on disk or in swap"
        assert b"hunter2" not in msgspec.json.encode(granted, enc_hook=str)
        grants.keep_only({"1001.0.1"})
        assert folder.exists()
        grants.forget("1001.0.1")
        assert not folder.exists()
    finally:
        files.close()
    assert not (tmp_path / "secrets").exists()


def test_a_node_whose_disk_has_less_free_than_asked_lets_others_try(tmp_path: Path) -> None:
    allowances = Allowances(disk=tmp_path)
    allowances.check_free(1 << 20)
    with pytest.raises(DiskFull, match="the job asks for 1P") as refused:
        allowances.check_free(1 << 50)
    assert is_nodes_fault(refused.value)


def test_scratch_is_offered_where_it_can_be_made(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = requirements(job(files=Files(scratch=Scratch(size_bytes=8 << 20))))
    monkeypatch.setattr("node.containers.allocations.resources.allowances.scratch_obstacle", lambda: None)
    assert first_unmet(asked, Allowances().labels(ALL_FEATURES)) is None
    monkeypatch.setattr("node.containers.allocations.resources.allowances.scratch_obstacle", lambda: "no loop devices")
    assert first_unmet(asked, Allowances().labels(ALL_FEATURES)) is not None


@pytest.mark.parametrize(
    "secret",
    [
        '{"name": "key", "content": "hunter2!"}',
        '{"name": "key", "value": "hunter2"}',
        '{"content": "aHVudGVyMg=="}',
        '"hunter2"',
    ],
)
def test_a_refused_submission_never_quotes_a_secret(secret: str) -> None:
    body = f'{{"argv": ["true"], "files": {{"secrets": [{secret}]}}}}'
    for text in (body, f"[{body}]"):
        with pytest.raises(InvalidValue) as refused:
            read_submission(text.encode())
        assert "files.secrets" in str(refused.value)
        assert "hunter2" not in str(refused.value)
        assert "aHVudGVyMg" not in str(refused.value)
    assert "hunter2" not in repr(Secret(name="key", content=CLEAR))

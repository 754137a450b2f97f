"""Tests that secrets stay encrypted from the home node to the container, and that jobs get only the access that the
node allows.
"""

import os
import subprocess
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster import KeyRing
from node.api.schema.job_schema import read_submission
from node.base.errors import DiskFull, InvalidConfig, InvalidValue
from node.config.sections import FilesSection as FilesSettings
from node.config.sections import SecuritySection as SecuritySettings
from node.containers.allocations.faults import is_node_fault
from node.containers.allocations.resources.allowances import Allowances, NotAllowed, read_allowances
from node.containers.allocations.resources.grants import Grants
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.spec import CAPABILITIES, ContainerSpec
from node.host.mounts import mount_calls
from node.host.mounts.secret_files import SecretFiles
from node.host.mounts.volumes import read_roots
from node.security.job_secrets import JobSecrets, SecretUnreadable
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.files import SECRET_BYTES_MAX, Files, Scratch, Secret, Tmpfs, Volume
from scheduler.model.spec.security import Security
from scheduler.model.spec.user import HostUser
from scheduler.model.task import Allocation, AllocationId
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import requirements
from tests.node.containers.runtime.fake_runtime import ALL_FEATURES

KEY = b"k" * 32
OTHER = b"o" * 32
PLAINTEXT = b"hunter2"


def job(**parts: Any) -> JobSpec:
    return JobSpec(name="job", argv=("true",), request=Resources(100, 64 << 20), **parts)


def with_secret(content: bytes = PLAINTEXT, **fields: Any) -> JobSpec:
    return job(files=Files(secrets=(Secret(name="key", content=content, **fields),)))


def allocation(spec: JobSpec, owner: str = "ana") -> Allocation:
    return Allocation(AllocationId(1001, 0, 1), "n1", owner, spec)


def test_encrypted_secret_decrypts_only_for_its_owner() -> None:
    keys = JobSecrets(KeyRing(KEY))
    (encrypted,) = keys.encrypt("ana", with_secret()).files.secrets
    assert encrypted.content == b""
    assert keys.decrypt("ana", encrypted) == PLAINTEXT
    with pytest.raises(SecretUnreadable):
        keys.decrypt("bob", encrypted)
    with pytest.raises(SecretUnreadable):
        keys.decrypt("ana", msgspec.structs.replace(encrypted, name="other"))
    with pytest.raises(SecretUnreadable):
        keys.decrypt(
            "ana", msgspec.structs.replace(encrypted, sealed=encrypted.sealed[:-1] + bytes([encrypted.sealed[-1] ^ 1]))
        )


def test_serialized_job_does_not_contain_plaintext_secret() -> None:
    keys = JobSecrets(KeyRing(KEY))
    spec = keys.encrypt("ana", with_secret())
    for encoded in (msgspec.msgpack.encode(spec), msgspec.json.encode(spec), repr(spec).encode()):
        assert PLAINTEXT not in encoded
        assert b"aHVudGVyMg" not in encoded
    assert keys.encrypt("ana", with_secret()).files.secrets[0].sealed != spec.files.secrets[0].sealed


def test_secret_survives_key_rotation_until_its_key_is_removed() -> None:
    ring = KeyRing(KEY)
    (encrypted,) = JobSecrets(ring).encrypt("ana", with_secret()).files.secrets
    new = ring.add(OTHER)
    ring.use(new)
    assert JobSecrets(ring).decrypt("ana", encrypted) == PLAINTEXT
    with pytest.raises(SecretUnreadable, match="key that encrypted it was removed"):
        JobSecrets(KeyRing(OTHER)).decrypt("ana", encrypted)


@pytest.mark.parametrize(
    "spec",
    [with_secret(b""), with_secret(PLAINTEXT * SECRET_BYTES_MAX), with_secret(b"", sealed=b"of somebody else's")],
)
def test_invalid_secret_is_rejected_without_echoing_it(spec: JobSpec) -> None:
    with pytest.raises(InvalidValue) as refused:
        JobSecrets(KeyRing(KEY)).encrypt("ana", spec)
    assert "hunter2" not in str(refused.value)
    assert "files.secrets key" in str(refused.value)


def make_allowances(tmp_path: Path, **volumes: str) -> Allowances:
    tmp_path.chmod(0o700)
    profiles = tmp_path / "profiles"
    profiles.mkdir()
    (profiles / "strict.seccomp").write_text("2\n")
    (profiles / "notes.txt").write_text("no profile")
    security = SecuritySettings(seccomp_directory=str(profiles), capabilities=("net_raw",))
    return read_allowances(FilesSettings(volumes=volumes), security)


def test_node_advertises_allowed_volumes_and_security_options_as_labels(tmp_path: Path) -> None:
    labels = make_allowances(tmp_path, homes=f"{tmp_path}:rw", data=f"{tmp_path}", gone="/not/there").labels(
        ALL_FEATURES, unavailable=frozenset({"gone"})
    )
    assert labels["volumes-unavailable"] == "gone"
    assert labels["volumes"] == "data,homes,homes:shared"
    assert labels["volumes-writable"] == "homes"
    assert (labels["seccomp"], labels["capabilities"]) == ("strict", "net_raw")
    job_spec = job(
        files=Files(volumes=(Volume(name="homes", target="/h"),), tmpfs=(Tmpfs(target="/t", size_bytes=4096),)),
        security=Security(seccomp="strict", capabilities_add=("net_raw",), masked_paths=("/proc/stat",)),
    )
    assert first_unmet(requirements(job_spec), labels) is None
    assert first_unmet(requirements(job_spec), default_labels()) is not None
    plain = {"files": "free-space,transfers", "processes": "stdin,terminal"}
    assert Allowances().labels(frozenset()) == plain, "plain processes can do no more"


def default_labels() -> dict[str, str]:
    return read_allowances(FilesSettings(), SecuritySettings()).labels(ALL_FEATURES)


@pytest.mark.parametrize(
    ("wish", "owner", "why"),
    [
        (job(files=Files(volumes=(Volume(name="none", target="/h"),))), "ana", "no volume none"),
        (job(files=Files(volumes=(Volume(name="data", target="/h"),))), "ana", "read-only on this node"),
        (job(files=Files(volumes=(Volume(name="private", target="/h"),))), "eve", "no volume private that eve can use"),
    ],
)
def test_disallowed_volume_is_rejected_by_name(tmp_path: Path, wish: JobSpec, owner: str, why: str) -> None:
    allowed = make_allowances(tmp_path, data=f"{tmp_path}", private=f"{tmp_path}:rw,owners=ana")
    with pytest.raises(NotAllowed, match=why):
        allowed.files(allocation(wish, owner), None)


@pytest.mark.parametrize(
    ("wish", "why"),
    [
        (Security(seccomp="lax"), "no seccomp filter named lax"),
        (Security(capabilities_add=("sys_admin",)), "does not allow these capabilities: sys_admin"),
    ],
)
def test_disallowed_seccomp_profile_or_capability_is_rejected_by_name(tmp_path: Path, wish: Security, why: str) -> None:
    with pytest.raises(NotAllowed, match=why):
        make_allowances(tmp_path).privileges(allocation(job(security=wish)))


def test_only_a_setting_exempts_host_accounts_from_the_selinux_context() -> None:
    context = "system_u:system_r:container_t:s0"
    of_account = allocation(job(user=HostUser("ana", 1000, 1000)))
    exempting = Allowances(selinux_context=context, selinux_host_accounts=False)
    assert Allowances(selinux_context=context).privileges(of_account).selinux_context == context
    assert exempting.privileges(of_account).selinux_context is None
    assert exempting.privileges(allocation(job())).selinux_context == context


def test_world_writable_seccomp_profile_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "loose.seccomp").write_text("2\n")
    (tmp_path / "loose.seccomp").chmod(0o666)
    with pytest.raises(InvalidConfig, match="not be writable by group or others"):
        read_allowances(FilesSettings(), SecuritySettings(seccomp_directory=str(tmp_path)))


def test_all_seccomp_profiles_are_loaded_regardless_of_count(tmp_path: Path) -> None:
    names = {f"p{number}" for number in range(100)}
    for name in names:
        (tmp_path / f"{name}.seccomp").write_text("2\n")
    assert set(read_allowances(FilesSettings(), SecuritySettings(seccomp_directory=str(tmp_path))).seccomp) == names


async def test_runtime_without_secret_support_rejects_job_before_decryption(tmp_path: Path) -> None:
    keys = JobSecrets(KeyRing(KEY))
    grants = Grants(Allowances(), keys, SecretFiles(tmp_path / "secrets"))
    spec = ContainerSpec(name="1001.0.1", argv=("true",))
    with pytest.raises(UnsupportedError, match="secrets"):
        await grants.add(spec, allocation(keys.encrypt("ana", with_secret())), "process", frozenset())
    plain = await grants.add(spec, allocation(job()), "process", frozenset())
    assert plain.privileges.capabilities == CAPABILITIES
    assert not (tmp_path / "secrets").exists()


@pytest.mark.root
async def test_decrypted_secrets_stay_in_memory_until_container_exits(tmp_path: Path) -> None:
    keys = JobSecrets(KeyRing(KEY))
    files = SecretFiles(tmp_path / "secrets")
    grants = Grants(Allowances(), keys, files)
    spec = ContainerSpec(name="1001.0.1", argv=("true",), user_base=300_000)
    try:
        job_spec = keys.encrypt("ana", with_secret(user_id=7))
        for _ in range(2):  # The second call simulates a crash and retry.
            granted = await grants.add(spec, allocation(job_spec), "lxc", ALL_FEATURES)
        directory = granted.files.secrets
        assert directory is not None
        status = (directory / "key").stat()
        assert (directory / "key").read_bytes() == PLAINTEXT
        assert (status.st_mode & 0o777, status.st_uid) == (0o400, 300_007)
        assert os.statvfs(directory).f_blocks == 0, "ramfs has no blocks, on disk or in swap"
        assert b"hunter2" not in msgspec.json.encode(granted, enc_hook=str)
        grants.keep_only({"1001.0.1"})
        assert directory.exists()
        grants.forget("1001.0.1")
        assert not directory.exists()
    finally:
        files.close()
    assert not (tmp_path / "secrets").exists()


def test_insufficient_free_disk_is_node_fault_so_other_nodes_are_tried(tmp_path: Path) -> None:
    allowances = Allowances(disk=tmp_path)
    allowances.check_free(1 << 20)
    with pytest.raises(DiskFull, match="the job requests 1P") as refused:
        allowances.check_free(1 << 50)
    assert is_node_fault(refused.value)


@pytest.mark.root
def test_only_host_volumes_are_offered_without_idmapped_mounts(tmp_path: Path) -> None:
    mount_calls.mount("ramfs", tmp_path)
    try:
        files = FilesSettings(volumes={"data": str(tmp_path)}, own_volumes_bytes=1 << 30)
        allowances = read_allowances(files, SecuritySettings(), user_volumes=tmp_path / "own")
        assert allowances.labels(ALL_FEATURES)["volumes"] == "data,own"
        assert allowances.without_unmappable_user_volumes().labels(ALL_FEATURES)["volumes"] == "data"
    finally:
        mount_calls.detach(tmp_path)


@pytest.mark.root
@pytest.mark.parametrize(("options", "is_offered"), [("rw,by-owner", True), ("rw", False), ("rw,ids=5000", True)])
def test_open_volume_without_idmapped_mounts_needs_nosuid(options: str, is_offered: bool) -> None:
    with tempfile.TemporaryDirectory() as directory:
        subprocess.run(["mount", "-t", "ramfs", "-o", "mode=755", "none", directory], check=True)
        try:
            reason = read_roots({"data": f"{directory}:{options}"})["data"].unavailable_reason()
        finally:
            mount_calls.detach(Path(directory))
    assert reason is None if is_offered else "with nosuid" in reason


def test_system_containers_are_offered_only_with_idmapped_layers() -> None:
    assert "root-volume" in Allowances().labels(ALL_FEATURES)["files"]
    assert "root-volume" not in Allowances().labels(ALL_FEATURES - {"root_volume"})["files"]


def test_scratch_is_offered_only_if_host_supports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    required = requirements(job(files=Files(scratch=Scratch(size_bytes=8 << 20))))
    monkeypatch.setattr("node.containers.allocations.resources.allowances.scratch_unavailable_reason", lambda: None)
    assert first_unmet(required, Allowances().labels(ALL_FEATURES)) is None
    monkeypatch.setattr(
        "node.containers.allocations.resources.allowances.scratch_unavailable_reason", lambda: "no loop devices"
    )
    assert first_unmet(required, Allowances().labels(ALL_FEATURES)) is not None


@pytest.mark.parametrize(
    "secret",
    [
        '{"name": "key", "content": "hunter2!"}',
        '{"name": "key", "value": "hunter2"}',
        '{"content": "aHVudGVyMg=="}',
        '"hunter2"',
    ],
)
def test_submission_error_never_quotes_a_secret(secret: str) -> None:
    body = f'{{"argv": ["true"], "files": {{"secrets": [{secret}]}}}}'
    for text in (body, f"[{body}]"):
        with pytest.raises(InvalidValue) as refused:
            read_submission(text.encode())
        assert "files.secrets" in str(refused.value)
        assert "hunter2" not in str(refused.value)
        assert "aHVudGVyMg" not in str(refused.value)
    assert "hunter2" not in repr(Secret(name="key", content=PLAINTEXT))

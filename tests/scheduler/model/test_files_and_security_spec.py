"""Tests for validating a job's file and security options, and for the node requirements that they imply."""

from typing import Any

import msgspec
import pytest

from scheduler.model.errors import InvalidSpec
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files, Scratch, Secret, Tmpfs, Volume, check, needs
from scheduler.model.spec.security import CAPABILITIES, CAPABILITIES_DEFAULT, Security, capabilities
from scheduler.model.spec.security import check as check_security
from scheduler.model.validate import validate
from scheduler.placement.fit import first_unmet
from scheduler.placement.requirements import describe_missing, requirements

ENCRYPTED_SECRET = Secret(name="key", sealed=b"sealed")


def job(**parts: Any) -> JobSpec:
    return JobSpec(name="job", argv=("true",), request=Resources(100, 64 << 20), **parts)


@pytest.mark.parametrize(
    "target",
    [
        "", "/", "data", "/data/", "/a/../b", "/a/./b", "//a", "/a b", "/a\nb", "/a,b", "/ä", "/a:b", "/proc",
        "/proc/x", "/sys/fs", "/dev/shm", "/" + "a" * 200,
    ],
)  # fmt: skip
def test_mount_target_must_be_plain_path_outside_kernel_file_systems(target: str) -> None:
    for files in (
        Files(volumes=(Volume(name="homes", target=target),)),
        Files(tmpfs=(Tmpfs(target=target, size_bytes=4096),)),
        Files(scratch=Scratch(target=target, size_bytes=8 << 20)),
    ):
        with pytest.raises(InvalidSpec, match="target"):
            check(files)


@pytest.mark.parametrize("folder", ["/etc", "..", "a/../b", "a//b", "a/", ".", "a/./b", "a\0b", "a\nb", "a/" * 600])
def test_volume_subdirectory_cannot_escape_volume(folder: str) -> None:
    with pytest.raises(InvalidSpec, match="folder"):
        check(Files(volumes=(Volume(name="homes", target="/home", folder=folder),)))


@pytest.mark.parametrize(("one", "other"), [("/data", "/data"), ("/data", "/data/in")])
def test_mount_inside_operator_volume_is_rejected(one: str, other: str) -> None:
    with pytest.raises(InvalidSpec, match="The path overlaps /data"):
        check(Files(volumes=(Volume(name="a", target=one),), tmpfs=(Tmpfs(target=other, size_bytes=4096),)))
    check(Files(volumes=(Volume(name="a", target="/data"), Volume(name="a", target="/database"))))


def test_mounts_inside_user_volume_or_tmpfs_require_node_support() -> None:
    user_volume = Volume(name="own", target="/data", folder="data")
    for files in (
        Files(volumes=(user_volume, Volume(name="a", target="/data/in"))),
        Files(secrets=(ENCRYPTED_SECRET,), tmpfs=(Tmpfs(target="/run", size_bytes=4096),)),
    ):
        check(files)
        assert ("files", "nested") in needs(files)
    with pytest.raises(InvalidSpec, match="The path overlaps /data"):
        check(Files(volumes=(user_volume, Volume(name="a", target="/data/in")), volume_files=("/data",)))
    with pytest.raises(InvalidSpec, match="volume_files"):
        check(Files(volumes=(user_volume,), volume_files=("/other",)))


@pytest.mark.parametrize("target", ["/run/secrets", "/run/secrets/key"])
def test_mount_over_secrets_is_rejected(target: str) -> None:
    with pytest.raises(InvalidSpec, match="/run/secrets"):
        check(Files(secrets=(ENCRYPTED_SECRET,), tmpfs=(Tmpfs(target=target, size_bytes=4096),)))


def test_plaintext_secret_is_rejected_without_leaking_it() -> None:
    for secret in (Secret(name="key", content=b"hunter2"), Secret(name="key", content=b"hunter2" * 10_000)):
        with pytest.raises(InvalidSpec) as refused:
            validate(job(files=Files(secrets=(secret,))))
        assert "hunter2" not in str(refused.value)
    validate(job(files=Files(secrets=(ENCRYPTED_SECRET,))))


@pytest.mark.parametrize("name", ["", "../x", "a/b", ".hidden", "a b", "x" * 64])
def test_secret_name_must_be_plain_file_name(name: str) -> None:
    with pytest.raises(InvalidSpec, match="name"):
        check(Files(secrets=(Secret(name=name, sealed=b"x"),)))


def test_capabilities_are_defaults_plus_added_minus_dropped() -> None:
    assert set(capabilities(Security())) == CAPABILITIES_DEFAULT <= CAPABILITIES
    assert capabilities(Security(capabilities_drop=("all",), capabilities_add=("kill",))) == ("kill",)
    assert "net_raw" in capabilities(Security(capabilities_add=("net_raw",)))
    assert "chown" not in capabilities(Security(capabilities_drop=("chown",)))


@pytest.mark.parametrize(
    "wish",
    [
        Security(capabilities_add=("CAP_SYS_ADMIN",)),
        Security(capabilities_add=("all",)),
        Security(capabilities_add=("kill",), capabilities_drop=("kill",)),
        Security(seccomp="../../etc/passwd"),
        Security(masked_paths=("/etc/passwd",)),
        Security(masked_paths=("/proc/../etc",)),
        Security(masked_paths=("/proc/a b",)),
        Security(masked_paths=("/proc/1/status",)),
        Security(masked_paths=("/proc/self/status",)),
    ],
)
def test_invalid_security_options_are_rejected(wish: Security) -> None:
    with pytest.raises(InvalidSpec, match="security"):
        check_security(wish)


@pytest.mark.parametrize(
    ("parts", "label", "said"),
    [
        ({"files": Files(volumes=(Volume(name="homes", target="/h"),))}, {"volumes-writable": "data,homes"}, "homes"),
        ({"files": Files(volumes=(Volume(name="homes", target="/h", read_only=True),))}, {"volumes": "homes"}, "homes"),
        ({"files": Files(scratch=Scratch(size_bytes=8 << 20))}, {"files": "scratch,tmpfs"}, "scratch"),
        ({"files": Files(root_bytes=8 << 20)}, {"files": "root-size"}, "root-size"),
        ({"files": Files(shm_bytes=8 << 20)}, {"files": "shm-size"}, "shm-size"),
        ({"files": Files(free_bytes=8 << 20)}, {"files": "free-space"}, "free-space"),
        ({"files": Files(secrets=(ENCRYPTED_SECRET,))}, {"files": "secrets"}, "secrets"),
        ({"files": Files(read_only_root=True)}, {"files": "read-only-root"}, "read-only-root"),
        ({"security": Security(seccomp="strict")}, {"seccomp": "strict"}, "seccomp profile strict"),
        ({"security": Security(capabilities_add=("net_raw",))}, {"capabilities": "net_raw"}, "net_raw"),
        ({"security": Security(masked_paths=("/proc/stat",))}, {"security": "masks"}, "masks"),
    ],
)
def test_node_without_required_feature_is_excluded_with_reason(
    parts: dict[str, Any], label: dict[str, str], said: str
) -> None:
    required = requirements(job(**parts))
    assert first_unmet(required, label) is None
    lacking = first_unmet(required, {"volumes": "other", "files": "", "seccomp": "other"})
    assert lacking is not None
    assert said in describe_missing(lacking)


def test_default_job_has_no_node_requirements() -> None:
    assert requirements(job()) == ()
    assert requirements(job(security=Security(capabilities_add=("kill",)))) == ()


def test_secret_content_is_base64_in_json_and_bytes_in_msgpack() -> None:
    files = msgspec.json.decode(b'{"secrets": [{"name": "key", "content": "aHVudGVyMg=="}]}', type=Files)
    assert files.secrets[0].content == b"hunter2"
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(files), type=Files) == files

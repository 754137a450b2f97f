"""Every input of the packages is pinned by checksum, and the build uses no other file."""

import email
import hashlib
import re
import shutil
from pathlib import Path

import pytest

from tools.packages import common, conda, debian, debian_index, pins

needs_apt = pytest.mark.skipif(shutil.which("apt-get") is None, reason="needs apt")
PIN = pins.Pin("example", "1", "example_1.deb", hashlib.sha256(b"pinned").hexdigest())


def test_every_input_has_a_checksum_and_a_path_without_a_host() -> None:
    programs = debian.GO_PROGRAMS.values()
    groups = {**conda.ENVIRONMENTS, debian.BINARY_GROUP: (*debian.STABLE_BINARIES, *programs), debian.SOURCE_GROUP: ()}
    groups |= {debian.library_group(package): ("golang-golang-x-sys-dev",) for package in programs}
    for group, specs in groups.items():
        pinned = pins.load(group)
        assert {spec.partition("=")[0] for spec in specs} <= {pin.name for pin in pinned}
        for pin in pinned:
            assert re.fullmatch("[0-9a-f]{64}", pin.sha256)
            assert pin.path.startswith(("linux-64/", "noarch/", "pool/"))


@pytest.mark.parametrize(
    ("version", "glibc", "reason"), [("3.6.5-1", "2.34", "data of etcd 3.4"), ("3.5.30-2", "2.38", "newer glibc")]
)
def test_program_that_would_fail_on_a_supported_host_is_not_pinned(version: str, glibc: str, reason: str) -> None:
    record = email.message_from_string(f"Package: etcd-server\nVersion: {version}\nDepends: libc6 (>= {glibc})")
    with pytest.raises(common.BuildError, match=reason):
        debian_index.check_supported(record)


@pytest.fixture
def mirrored_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(common, "CACHE", tmp_path / "cache")
    monkeypatch.setenv("DEBIAN_MIRROR", f"copy:{tmp_path}")
    return tmp_path / PIN.path


@needs_apt
def test_dropped_file_is_explained_unless_it_is_cached(mirrored_file: Path) -> None:
    with pytest.raises(common.BuildError, match=r"newer version.*make package-pins"):
        debian.download(PIN)
    mirrored_file.write_text("pinned")
    debian.download(PIN)
    mirrored_file.unlink()
    assert debian.download(PIN).read_text() == "pinned"


@needs_apt
def test_changed_file_is_refused(mirrored_file: Path) -> None:
    mirrored_file.write_text("changed")
    with pytest.raises(common.BuildError, match=hashlib.sha256(b"changed").hexdigest()):
        debian.download(PIN)

"""The extended library cache lists the same entries, in the same order, as one that ldconfig builds."""

import shutil
import subprocess
from pathlib import Path

import pytest

from node.containers.runtime.lxc.library_cache import HEADER, MAGIC, add_libraries
from node.host.devices.cdi import HostFile

pytestmark = [pytest.mark.root, pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")]


def ldconfig(*arguments: str | Path) -> list[str]:
    output = subprocess.run(["/sbin/ldconfig", *arguments], check=True, capture_output=True, text=True).stdout
    return [line for line in output.splitlines() if "=>" in line]


def build_library(image: Path, target: str) -> HostFile:
    path = image / target[1:]
    path.parent.mkdir(parents=True, exist_ok=True)
    subprocess.run(["cc", "-shared", "-nostdlib", "-o", path, "-x", "assembler", "/dev/null"], check=True)
    return HostFile(path, target)


@pytest.fixture
def image(tmp_path: Path) -> Path:
    (tmp_path / "etc").mkdir()
    (tmp_path / "image/etc").mkdir(parents=True)
    return tmp_path / "image"


@pytest.mark.parametrize(("form", "directory"), [("new", "/lib/glibc-hwcaps/x86-64-v2"), ("compat", "/lib")])
def test_cache_matches_that_of_ldconfig(tmp_path: Path, image: Path, form: str, directory: str) -> None:
    for target in ("/lib/libz.so.1", "/lib/libcuda.so.9", f"{directory}/libz.so.1", "/lib/libc2.so"):
        build_library(image, target)
    ldconfig("-r", image, "-c", form, "/lib")
    driver = [build_library(image, f"/driver/{name}") for name in ("libcuda.so.10", "libcuda.so", "libEGL.so.0")]
    add_libraries(tmp_path, (image,), driver, (0, 0))
    ldconfig("-r", image, "/lib", "/driver")
    listed = ldconfig("-p", "-C", tmp_path / "etc/ld.so.cache")
    assert len(listed) >= 6
    assert listed == ldconfig("-p", "-C", image / "etc/ld.so.cache")


@pytest.mark.parametrize("cache", [b"text", HEADER.pack(MAGIC, 1 << 30, 0, 0, 0), HEADER.pack(MAGIC, 0, 0, 0, 999)])
def test_damaged_cache_is_left_unchanged(tmp_path: Path, image: Path, cache: bytes) -> None:
    (image / "etc/ld.so.cache").write_bytes(cache)
    add_libraries(tmp_path, (image,), [build_library(image, "/driver/libcuda.so.1")], (0, 0))
    assert not (tmp_path / "etc/ld.so.cache").exists()

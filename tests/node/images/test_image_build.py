"""Tests for building images with mmdebstrap: progress, limits and cancellation.

A shell script replaces the real program.
"""

import os
from collections.abc import Callable
from contextlib import aclosing
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio

from node.base.errors import Busy
from node.config.sections import ImagesSection
from node.images import build
from node.images.build import BuildRequest
from node.images.errors import ArchiveError, ImageError
from node.images.store import Image, ImageStore
from tests.end_to_end.agents import is_running
from tests.waiting import HANG_S, until

REQUEST = BuildRequest("bookworm", ("curl", "g++"), "minbase")
InstallScript = Callable[[str], None]


@pytest.fixture
def play(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> InstallScript:
    """Return a function that installs a shell script as mmdebstrap. The script gets the output path in `$tar`."""

    def write(script: str) -> None:
        program = tmp_path / "bin/mmdebstrap"
        program.parent.mkdir(exist_ok=True)
        find_tar = 'for each; do case "$each" in /*.tar) tar="$each";; esac; done\n'
        program.write_text(f"#!/bin/sh\n{find_tar}{script}\n")
        program.chmod(0o755)

    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    return write


async def run_build(
    tmp_path: Path, request: BuildRequest = REQUEST, settings: ImagesSection | None = None
) -> tuple[ImageStore, list[str | Image]]:
    store = await ImageStore.open(tmp_path / "images")
    async with aclosing(store.build("deb:1", request, settings or ImagesSection())) as steps:
        return store, [step async for step in steps]


def leftovers(tmp_path: Path) -> list[str]:
    return sorted(os.listdir(tmp_path / "images/incoming"))


GOOD = """
echo "I: running with $*" >&2; echo "chatter" >&2; printf 'W: odd \\033[31m\\n' >&2
mkdir -p "$TMPDIR/root/etc" && echo 12 > "$TMPDIR/root/etc/debian_version" && tar -C "$TMPDIR/root" -cf "$tar" etc
"""


async def test_build_reports_progress_and_stores_image(tmp_path: Path, play: InstallScript) -> None:
    play(GOOD)
    store, steps = await run_build(tmp_path, settings=ImagesSection(build_mirror="copy:/srv/mirror"))
    image = steps.pop()
    assert isinstance(image, Image)
    assert (image.name, image.tag) == ("deb", "1")
    assert (store.rootfs(image.digest) / "etc/debian_version").read_text() == "12\n"
    output = "\n".join(str(step) for step in steps)
    assert "--include=curl,g++ bookworm" in output
    assert "copy:/srv/mirror" in output
    assert "chatter" not in output
    assert "\x1b" not in output
    assert leftovers(tmp_path) == []


async def test_build_failure_quotes_mmdebstrap_error(tmp_path: Path, play: InstallScript) -> None:
    play('echo "I: trying" >&2; echo "E: no such suite: bookwurm" >&2; echo "E: gave up" >&2; exit 25')
    with pytest.raises(ImageError, match="mmdebstrap failed: no such suite: bookwurm"):
        await run_build(tmp_path)
    assert leftovers(tmp_path) == []


async def test_build_output_is_validated_like_any_archive(tmp_path: Path, play: InstallScript) -> None:
    play('echo "this is no tar, whatever the exit code says" > "$tar"')
    with pytest.raises(ArchiveError):
        await run_build(tmp_path)
    assert leftovers(tmp_path) == []


async def test_missing_mmdebstrap_error_names_package_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ImageError, match="Install the mmdebstrap package"):
        await run_build(tmp_path)


async def test_build_does_not_run_without_its_size_limit(
    tmp_path: Path, play: InstallScript, monkeypatch: pytest.MonkeyPatch
) -> None:
    play("exit 0")
    monkeypatch.setenv("PATH", f"{tmp_path}/bin")
    with pytest.raises(ImageError, match="Install the util-linux package"):
        await run_build(tmp_path)
    assert leftovers(tmp_path) == []


async def test_build_timeout_kills_all_child_processes(tmp_path: Path, play: InstallScript) -> None:
    play(f"(sleep 300 & echo $! > {tmp_path}/child; wait) & sleep 300")
    with pytest.raises(ImageError, match="timed out after 2 s"):
        await run_build(
            tmp_path, settings=SimpleNamespace(build_mirror=None, build_timeout_s=2, disk_bytes_max=1 << 36)
        )
    child = int((tmp_path / "child").read_text())
    await until(lambda: not is_running(child))
    assert leftovers(tmp_path) == []


async def test_client_disconnect_cancels_build(tmp_path: Path, play: InstallScript) -> None:
    play('echo "I: first" >&2; sleep 300')
    store = await ImageStore.open(tmp_path / "images")
    with trio.move_on_after(10) as timeout:
        async with aclosing(store.build("deb:1", REQUEST, ImagesSection())) as steps:
            assert await anext(steps) == "I: first"
            with trio.move_on_after(0.05):
                await anext(steps)
    assert not timeout.cancelled_caught
    assert leftovers(tmp_path) == []
    assert store.images() == []


async def test_only_one_build_runs_at_a_time(tmp_path: Path, play: InstallScript) -> None:
    play('echo "I: first" >&2; sleep 300')
    store = await ImageStore.open(tmp_path / "images")
    async with aclosing(store.build("deb:1", REQUEST, ImagesSection())) as steps:
        await anext(steps)
        with pytest.raises(Busy, match="already building an image"):
            await anext(store.build("deb:2", REQUEST, ImagesSection()))
    assert leftovers(tmp_path) == []


async def test_build_output_is_bounded_in_line_length_and_count(
    tmp_path: Path, play: InstallScript, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(build, "LINES_MAX", 20)
    play("i=0; while [ $i -lt 300 ]; do i=$((i+1)); echo \"I: $i $(head -c 2000 /dev/zero | tr '\\0' x)\" >&2; done")
    store = await ImageStore.open(tmp_path / "images")
    lines: list[str] = []

    async def listen() -> None:
        async for step in store.build("deb:1", REQUEST, ImagesSection()):
            lines.append(str(step))

    with pytest.raises(ImageError), trio.fail_after(HANG_S):
        await listen()
    assert len(lines) <= 21
    assert max(map(len, lines)) <= build.LINE_BYTES_MAX


def test_build_uses_host_package_sources(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ubuntu 24.04 stores its sources in `ubuntu.sources` and leaves only a comment in `sources.list`."""
    old = tmp_path / "sources.list"
    ubuntu = tmp_path / "ubuntu.sources"
    old.write_text("# Ubuntu sources have moved; noble is in ubuntu.sources\n")
    ubuntu.write_text(
        "Types: deb\nURIs: http://mirror.internal/ubuntu\nSuites: noble noble-updates\nComponents: main\n"
    )
    monkeypatch.setattr(build, "HOST_SOURCES", (tmp_path / "debian.sources", ubuntu, old))
    assert build._sources("noble", "") == [str(ubuntu)]
    assert build._sources("jammy", "") == []
    assert build._sources("noble", "http://mirror") == ["http://mirror"]

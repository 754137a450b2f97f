"""Tests for importing OCI layouts and Docker archives.

Layers are applied according to the specification, or the whole image is rejected.
"""

import bz2
import gzip
import json
import lzma
import os
import shutil
import subprocess
import tarfile
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from node.images.archive.entries import ArchiveLimits
from node.images.config import ImageConfig
from node.images.errors import ArchiveError
from node.images.store import ImageStore
from tests.node.images.packing import (
    Entry,
    Layout,
    configuration,
    digest,
    docker_archive,
    entry,
    joined_archives,
    tar,
)

SMALL = ArchiveLimits(entries_max=60, total_bytes_max=2**20, depth_max=20, ratio_max=20, ratio_free_bytes=64 * 1024)
DIR = tarfile.DIRTYPE
LINK = tarfile.SYMTYPE
HARD = tarfile.LNKTYPE


async def chunks(content: bytes) -> AsyncIterator[bytes]:
    for start in range(0, len(content), 10_000):
        yield content[start : start + 10_000]


async def import_archive(tmp_path: Path, archive: bytes, bounds: ArchiveLimits | None = None) -> tuple[ImageStore, str]:
    store = await ImageStore.open(tmp_path / "images", bounds)
    return store, (await store.import_tar("app", chunks(archive))).digest


async def import_error(tmp_path: Path, archive: bytes, bounds: ArchiveLimits = SMALL) -> str:
    """Import an archive that must be rejected, check that no files remain, and return the error message."""
    store = await ImageStore.open(tmp_path / "images", bounds)
    with pytest.raises(ArchiveError) as caught:
        await store.import_tar("evil", chunks(archive))
    assert store.images() == []
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")) == ["images", "images/incoming"]
    assert "\n" not in str(caught.value)
    return str(caught.value)


async def files_of(tmp_path: Path, *layers: list[Entry]) -> dict[str, str]:
    """Apply the layers and map each path under opt/ to its content, its symlink target, or "/" for a directory."""
    store, image = await import_archive(tmp_path, Layout([tar(*layer) for layer in layers]).pack())
    root = store.rootfs(image) / "opt"
    return {str(path.relative_to(root)): _describe(path) for path in sorted(root.rglob("*"))}


def _describe(path: Path) -> str:
    if path.is_symlink():
        return f"-> {path.readlink()}"
    return "/" if path.is_dir() else path.read_text()


OLD = [entry("opt", kind=DIR), entry("opt/a", b"old"), entry("opt/d", kind=DIR), entry("opt/d/x", b"x")]


@pytest.mark.parametrize(
    ("upper", "expected"),
    [
        ([entry("opt/a", b"new")], {"a": "new", "d": "/", "d/x": "x"}),
        ([entry("opt/.wh.a")], {"d": "/", "d/x": "x"}),
        ([entry("opt/.wh.d")], {"a": "old"}),
        ([entry("opt/.wh.absent"), entry("absent/.wh.x")], {"a": "old", "d": "/", "d/x": "x"}),
        ([entry("opt/.wh.a"), entry("opt/a", b"new")], {"a": "new", "d": "/", "d/x": "x"}),
        ([entry("opt/a", b"new"), entry("opt/.wh.a")], {"a": "new", "d": "/", "d/x": "x"}),
        ([entry("opt/d", kind=DIR), entry("opt/d/.wh..wh..opq")], {"a": "old", "d": "/"}),
        ([entry("opt/d/y", b"y"), entry("opt/d/.wh..wh..opq")], {"a": "old", "d": "/", "d/y": "y"}),
        ([entry("opt/.wh.d"), entry("opt/d/y", b"y")], {"a": "old", "d": "/", "d/y": "y"}),
        ([entry("opt/d", b"a file now")], {"a": "old", "d": "a file now"}),
        ([entry("opt/d", kind=LINK, linkname="/etc")], {"a": "old", "d": "-> /etc"}),
        ([entry("opt/a", kind=DIR), entry("opt/a/z", b"z")], {"a": "/", "a/z": "z", "d": "/", "d/x": "x"}),
        ([entry("opt/.wh..wh.plnk", kind=DIR), entry("opt/.wh..wh.plnk/1.2", b"")], {"a": "old", "d": "/", "d/x": "x"}),
        ([entry(".wh..wh..opq"), entry("opt/only", b"me")], {"only": "me"}),
        ([entry("opt/b", kind=HARD, linkname="opt/a")], {"a": "old", "b": "old", "d": "/", "d/x": "x"}),
        ([entry("opt/a", b"1"), entry("opt/a", b"2")], {"a": "2", "d": "/", "d/x": "x"}),
        ([entry("opt/d/y", b"1"), entry("opt/d", b"2")], {"a": "old", "d": "2"}),
        ([entry("opt/a", kind=tarfile.BLKTYPE)], {"d": "/", "d/x": "x"}),
        ([entry("/opt/a", b"new"), entry("//opt/.wh.d")], {"a": "new"}),
        (
            [entry("opt/l", kind=LINK, linkname="d"), entry("opt/l/y", b"y")],
            {"a": "old", "d": "/", "d/x": "x", "d/y": "y", "l": "-> d"},
        ),
    ],
)
async def test_layer_adds_replaces_and_removes_files(
    tmp_path: Path, upper: list[Entry], expected: dict[str, str]
) -> None:
    assert await files_of(tmp_path, OLD, upper) == expected


async def test_later_layer_can_recreate_removed_path(tmp_path: Path) -> None:
    assert await files_of(tmp_path, OLD, [entry("opt/.wh.d")], [entry("opt/d", b"file")], [entry("opt/.wh.a")]) == {
        "d": "file"
    }


async def test_replacing_one_hard_link_leaves_the_other_unchanged(tmp_path: Path) -> None:
    lower = [entry("opt/a", b"old"), entry("opt/b", kind=HARD, linkname="opt/a")]
    assert await files_of(tmp_path, lower, [entry("opt/a", b"new")]) == {"a": "new", "b": "old"}


CONFIG = {
    "Entrypoint": ["/bin/app"],
    "Cmd": ["serve", "--all"],
    "Env": ["PATH=/app", "A=1=2", "A=last"],
    "User": "www:www",
    "WorkingDir": "/srv",
    "ExposedPorts": {"80/tcp": {}},
}


async def test_every_archive_format_yields_same_image_and_config(tmp_path: Path) -> None:
    layers = [tar(*OLD), tar(entry("opt/.wh.a"))]
    docker = docker_archive(layers, **CONFIG)
    archives = [docker, Layout(layers, **CONFIG).pack()]
    archives.append(Layout(layers, [gzip.compress(layers[0]), layers[1]], **CONFIG).pack())
    archives += [compress(docker) for compress in (gzip.compress, lzma.compress, bz2.compress)]
    if program := shutil.which("zstd"):
        zstd = lambda data: subprocess.run([program, "-c"], input=data, stdout=subprocess.PIPE, check=True).stdout  # noqa: E731
        archives += [zstd(docker), Layout(layers, [zstd(layer) for layer in layers], **CONFIG).pack()]
    store = await ImageStore.open(tmp_path / "images")
    digests = {(await store.import_tar("app", chunks(archive))).digest for archive in archives}
    assert len(digests) == 1
    assert store.metadata(digests.pop()).config == ImageConfig(
        ("/bin/app",), ("serve", "--all"), (("PATH", "/app"), ("A", "last")), "www:www", "/srv"
    )


async def test_run_config_affects_digest_and_survives_export(tmp_path: Path) -> None:
    layers = [tar(*OLD)]
    store, plain = await import_archive(tmp_path, docker_archive(layers))
    image = (await store.import_tar("app", chunks(docker_archive(layers, **CONFIG)))).digest
    assert plain == (await store.import_tar("bare", chunks(layers[0]))).digest
    assert image != plain
    exported = b"".join([chunk async for chunk in store.export(image)])
    assert digest(exported) == image
    (tmp_path / "exported.tar").write_bytes(exported)
    assert "opt/a" in subprocess.run(["tar", "tf", tmp_path / "exported.tar"], capture_output=True, text=True).stdout
    for offset in (1, 511, 512, 700, 1024, 1536, 2000):
        assert b"".join([chunk async for chunk in store.export(image, offset)]) == exported[offset:], offset
    other = await ImageStore.open(tmp_path / "other")
    assert (await other.import_tar("app", chunks(exported))).digest == image
    again = await ImageStore.open(tmp_path / "other")
    assert again.metadata(image).config.command == ("/bin/app", "serve", "--all")


async def test_symlinks_in_older_docker_archives_resolve_within_archive(tmp_path: Path) -> None:
    layer = tar(*OLD)
    text = configuration([layer, layer])
    real = "a" * 64
    alias = "b" * 64
    manifest = [{"Config": f"{digest(text)[7:]}.json", "Layers": [f"{real}/layer.tar", f"{alias}/layer.tar"]}]
    archive = tar(
        entry(f"{real}/layer.tar", layer),
        entry(f"{alias}/layer.tar", kind=LINK, linkname=f"../{real}/layer.tar"),
        entry(f"{digest(text)[7:]}.json", text),
        entry("manifest.json", json.dumps(manifest).encode()),
    )
    store, image = await import_archive(tmp_path, archive)
    assert (store.rootfs(image) / "opt/a").read_text() == "old"


async def test_rootfs_containing_manifest_json_is_imported_as_rootfs(tmp_path: Path) -> None:
    store, image = await import_archive(tmp_path, tar(entry("manifest.json", b"[]"), entry("bin/app", b"x")))
    assert (store.rootfs(image) / "manifest.json").read_text() == "[]"
    store, image = await import_archive(tmp_path, tar(entry("manifest.json", b"{}"), entry("app", b"x")))
    assert (store.rootfs(image) / "app").read_text() == "x"


@pytest.mark.parametrize("name", ["blobs/sha256/" + "0" * 64, "0" * 64 + ".tar.gz", "0" * 64 + "/layer.tar"])
async def test_partial_image_archive_is_not_imported_as_rootfs(tmp_path: Path, name: str) -> None:
    assert "Export the whole image" in await import_error(tmp_path, tar(entry(name, b"x")))


@pytest.mark.parametrize(
    ("reason", "upper"),
    [
        ("contains '..'", [entry("opt/../../.wh.etc")]),
        ("must name one entry", [entry("opt/.wh.")]),
        ("must name one entry", [entry("opt/.wh..")]),
        ("must name one entry", [entry("opt/.wh...")]),
        ("must name one entry", [entry("opt/.wh.d/x")]),
        ("is a file", [entry("opt/a/x")]),
        ("not an earlier entry", [entry("opt/.wh.a"), entry("opt/b", kind=HARD, linkname="opt/a")]),
        ("contains '..'", [entry("opt/b", kind=HARD, linkname="../../etc/passwd")]),
        ("more than 60 entries", [entry(f"opt/.wh.{number}") for number in range(60)]),
        ("more than 1048576 bytes", [entry(f"opt/r{number}", os.urandom(200_000)) for number in range(6)]),
        ("must be a directory", [entry(".wh.tmp"), entry("tmp", kind=LINK, linkname="/")]),
    ],
)
async def test_malicious_layer_rejects_whole_image(tmp_path: Path, reason: str, upper: list[Entry]) -> None:
    lower = [*OLD, entry("opt/l", kind=LINK, linkname="/etc")]
    bounds = replace(SMALL, total_bytes_max=8 * 2**20) if "bytes" not in reason else SMALL
    archive = docker_archive([tar(*lower), tar(*upper)])
    if "bytes" in reason:  # Use a layout, so the content is too large.
        archive = Layout([tar(*lower), tar(*upper)]).pack()
        assert len(archive) > SMALL.total_bytes_max
    message = await import_error(tmp_path, archive, bounds)
    assert reason in message or "exceeds the size limit" in message
    assert "layer 2 of 2" in message or "must be" in message or "size limit" in message


def _layout(change: Callable[[Layout], object], layers: list[bytes] | None = None, **config: Any) -> bytes:
    layout = Layout(layers or [tar(*OLD)], **config)
    change(layout)
    return layout.pack()


def _swap(layout: Layout, which: dict[str, Any], content: bytes) -> None:
    layout.files["blobs/sha256/" + which["digest"].removeprefix("sha256:")] = content


def _update_manifest(layout: Layout, **changes: Any) -> None:
    layout.manifest |= changes
    layout.remanifest()


def _replace_config(layout: Layout, text: bytes) -> None:
    _update_manifest(layout, config=layout.add(text))


GONE = {"digest": "sha256:" + "0" * 64, "size": 3}
BAD_LAYOUTS: list[tuple[str, Callable[[Layout], object]]] = [
    ("was expected", lambda layout: _swap(layout, layout.manifest["layers"][0], tar(entry("opt/evil", b"x")))),
    ("was expected", lambda layout: _swap(layout, layout.manifest["config"], b"{}")),
    ("was expected", lambda layout: _swap(layout, layout.index["manifests"][0], b"{}")),
    ("its descriptor specifies", lambda layout: _update_manifest(layout, layers=[{**layout.manifest["layers"][0],
        "size": 5}])),
    ("missing from the archive", lambda layout: _update_manifest(layout, layers=[GONE])),
    ("Only sha256", lambda layout: _update_manifest(layout, layers=[{**GONE, "digest": "sha512:" + "0" * 128}])),
    ("Only sha256", lambda layout: _update_manifest(layout, layers=[{**GONE, "digest": "sha256:../../index.json"}])),
    ("1 layers and 2 layer digests", lambda layout: _replace_config(layout, configuration([tar(*OLD)] * 2))),
    ("the configuration specifies", lambda layout: _replace_config(layout, configuration([b"other"]))),
    ("Cannot parse the image metadata", lambda layout: _replace_config(layout, b'{"rootfs": 7}')),
    ("Cannot parse the image metadata", lambda layout: _replace_config(layout, b"[" * 100_000)),
    ("limit for JSON files", lambda layout: _replace_config(layout, b" " * (5 << 20))),
    ("contains 0 images", lambda layout: layout.index.update(manifests=[])),
    ("missing from the archive", lambda layout: layout.index.update(manifests=[*layout.index["manifests"], GONE])),
    (
        "contains 0 images for linux",
        lambda layout: layout.index["manifests"][0].update(platform={"os": "linux", "architecture": "s390x"}),
    ),
    ("linux/s390x", lambda layout: _replace_config(layout, layout.config.replace(b'"linux"', b'"linux"').replace(
        layout.config.split(b'"architecture": "')[1].split(b'"')[0], b"s390x"))),
    ("layer 1 of 1", lambda layout: _update_manifest(layout, layers=[layout.add(b"no tar at all")])),
]  # fmt: skip


@pytest.mark.parametrize(("reason", "change"), BAD_LAYOUTS, ids=[f"{n}-{r}" for n, (r, _) in enumerate(BAD_LAYOUTS)])
async def test_inconsistent_layout_is_rejected(tmp_path: Path, reason: str, change: Callable[[Layout], object]) -> None:
    bounds = replace(SMALL, total_bytes_max=16 * 2**20)
    assert reason in await import_error(tmp_path, _layout(change), bounds)


async def test_index_nesting_depth_is_bounded(tmp_path: Path) -> None:
    layout = Layout([tar(*OLD)])
    for _ in range(5):
        inner = layout.add(json.dumps(layout.index).encode())
        layout.index = {"manifests": [{**inner, "mediaType": "application/vnd.oci.image.index.v1+json"}]}
    assert "more than 3 levels deep" in await import_error(tmp_path, layout.pack())


async def test_archive_with_two_images_is_rejected_and_error_names_them(tmp_path: Path) -> None:
    one, other = (docker_archive([tar(*OLD)], Cmd=[name], tags=[f"{name}:1"]) for name in ("web", "db"))
    assert "2 images for linux/" in (message := await import_error(tmp_path, joined_archives(one, other)))
    assert "(web:1, db:1)" in message


async def test_archive_symlinks_cannot_escape_archive(tmp_path: Path) -> None:
    text = configuration([b"x"])
    manifest = [{"Config": f"{digest(text)[7:]}.json", "Layers": ["a" * 64 + "/layer.tar"]}]
    for target in ("/etc/passwd", "../../../etc/passwd", "../" + "a" * 64 + "/layer.tar"):
        archive = tar(
            entry("a" * 64 + "/layer.tar", kind=LINK, linkname=target),
            entry(f"{digest(text)[7:]}.json", text),
            entry("manifest.json", json.dumps(manifest).encode()),
        )
        assert "missing from the archive" in await import_error(tmp_path, archive)


async def test_decompression_bomb_in_layer_is_rejected(tmp_path: Path) -> None:
    bomb = tar(entry("opt/zeros", bytes(4 << 20)))
    message = await import_error(
        tmp_path, Layout([bomb], [lzma.compress(bomb)]).pack(), replace(SMALL, total_bytes_max=64 << 20)
    )
    assert "bomb" in message


@pytest.mark.parametrize(
    ("field", "config"),
    [
        ("env", {"Env": ["=x"]}),
        ("env", {"Env": ["A=\0"]}),
        ("command", {"Cmd": ["a\0b"]}),
        ("command", {"Cmd": ["a"] * 1001}),
        ("user", {"User": "../../root"}),
        ("user", {"User": "a b"}),
        ("workdir", {"WorkingDir": "srv"}),
        ("workdir", {"WorkingDir": "/a\nlxc.mount.entry=x"}),
        ("size", {"Env": ["A=" + "x" * 70_000]}),
    ],
)
async def test_invalid_image_configuration_is_rejected(tmp_path: Path, field: str, config: dict[str, Any]) -> None:
    assert f"configuration: {field}" in await import_error(tmp_path, docker_archive([tar(*OLD)], **config))


async def test_tar_with_forged_configuration_record_is_rejected(tmp_path: Path) -> None:
    from node.images.archive.canonical_tar import extended_header

    for record in (b'{"user": "a b"}', b'{"unknown": 1}', b"no json", b"[" * 90_000):
        forged = extended_header(b"g", {b"FOFOCA.config": record}) + tar(*OLD)
        assert "configuration" in await import_error(tmp_path, forged)

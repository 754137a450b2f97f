"""Tests that an image imports identically from every tool's archive format, and that common root file system archives
are accepted.
"""

import gzip
import io
import json
import os
import shutil
import subprocess
import tarfile
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from node.images import upload
from node.images.store import Image, ImageStore
from tests.node.images.packing import (
    PLATFORM,
    Layout,
    configuration,
    digest,
    docker_archive,
    entry,
    files_in,
    tar,
)

DIR = tarfile.DIRTYPE
LINK = tarfile.SYMTYPE
HARD = tarfile.LNKTYPE
FIFO = tarfile.FIFOTYPE
INDEX = "application/vnd.oci.image.index.v1+json"
BASE = tar(entry("bin", kind=LINK, linkname="usr/bin"), entry("usr/bin/sh", b"sh"), entry("etc/old", b"old"))
APP = tar(entry("/ko-app/web", b"web"), entry("bin/tool", b"tool"), entry("etc/.wh.old"))
LAYERS = [BASE, APP]
RUN = {"Entrypoint": ["/ko-app/web"], "Env": ["spring.profiles.active=prod"], "User": "1000"}
CONFIG = configuration(LAYERS, **RUN)


async def imported(tmp_path: Path, archive: bytes) -> tuple[ImageStore, Image]:
    async def stream() -> AsyncIterator[bytes]:
        for start in range(0, len(archive), 50_000):
            yield archive[start : start + 50_000]

    store = await ImageStore.open(tmp_path / "images")
    return store, await store.import_tar("app", stream())


def as_docker(config: str, names: list[str], layers: list[bytes], text: bytes = CONFIG) -> bytes:
    manifest = [{"Config": config, "RepoTags": None, "Layers": names}]
    files = dict(zip(names, layers, strict=True)) | {config: text, "manifest.json": json.dumps(manifest).encode()}
    return tar(*(entry(*file) for file in files.items()))


def jib() -> bytes:
    compressed = [gzip.compress(layer, mtime=0) for layer in LAYERS]
    return as_docker("config.json", [f"{digest(layer)[7:]}.tar.gz" for layer in compressed], compressed)


def rules_oci() -> bytes:
    compressed = [gzip.compress(layer, mtime=0) for layer in LAYERS]
    names = [f"blobs/sha256/{digest(layer)[7:]}.tar.gz" for layer in compressed]
    return as_docker(f"blobs/sha256/{digest(CONFIG)[7:]}", names, compressed)


def kaniko() -> bytes:
    compressed = [gzip.compress(layer, mtime=0) for layer in LAYERS]
    return as_docker(digest(CONFIG), [f"{digest(layer)[7:]}.tar.gz" for layer in compressed], compressed)


def arbitrary_names() -> bytes:
    return as_docker("about", ["base", "sub/app.tar"], LAYERS)


def docker_25() -> bytes:
    """Return an archive with both a Docker manifest and an OCI index that refer to the same blobs."""
    layout = Layout(LAYERS, **RUN)
    names = [f"blobs/sha256/{layer['digest'][7:]}" for layer in layout.manifest["layers"]]
    config = f"blobs/sha256/{layout.manifest['config']['digest'][7:]}"
    layout.files["manifest.json"] = json.dumps([{"Config": config, "RepoTags": ["a:1"], "Layers": names}]).encode()
    layout.files["repositories"] = b"{}"
    return layout.pack()


def two_tags_for_one_image() -> bytes:
    layout = Layout(LAYERS, **RUN)
    only = layout.index["manifests"][0]
    layout.index["manifests"] = [
        {**only, "annotations": {"org.opencontainers.image.ref.name": tag}} for tag in ("app:1", "app:2")
    ]
    return layout.pack()


def buildx(**others: Any) -> bytes:
    """Return an archive with a nested index that also lists an attestation and other platforms, whose blobs are
    absent.
    """
    layout = Layout(LAYERS, **RUN)
    only = layout.index["manifests"][0]
    gone = {"digest": "sha256:" + "0" * 64, "size": 3, "mediaType": ""}
    inner = [
        {**gone, "platform": {"os": "linux", "architecture": "s390x"}},
        {**gone, "platform": {"os": "unknown", "architecture": "unknown"}},
        {**only, "platform": PLATFORM},
        {**gone, "platform": {**PLATFORM, "variant": "v4"}},
        {**gone, "platform": PLATFORM},
    ]
    index = layout.add(json.dumps({"manifests": inner}).encode())
    layout.index["manifests"] = [{**index, "mediaType": INDEX}]
    return layout.pack()


def with_a_signature() -> bytes:
    layout = Layout(LAYERS, **RUN)
    kind = "application/vnd.in-toto+json"
    signature = {"config": {**layout.add(b"{}"), "mediaType": kind}, "layers": []}
    layout.index["manifests"].append(layout.add(json.dumps(signature).encode()))
    return layout.pack()


def in_a_directory() -> bytes:
    """Return the result of `tar c app-image`, where that directory contains a layout."""
    return tar(*(entry(f"app-image/{name}", content) for name, content in files_in(docker_25()).items()))


def skopeo_dir() -> bytes:
    layout = Layout(LAYERS, **RUN)
    blobs = {name.rpartition("/")[2]: content for name, content in layout.files.items() if "/" in name}
    manifest = blobs.pop(layout.index["manifests"][0]["digest"][7:])
    files = {"version": b"Directory Transport Version: 1.1\n", "manifest.json": manifest, **blobs}
    return tar(*(entry(f"./{name}", content) for name, content in files.items()))


def skopeo_dir_of_all_platforms() -> bytes:
    layout = Layout(LAYERS, **RUN)
    only = {**layout.index["manifests"][0], "platform": PLATFORM}
    blobs = {name.rpartition("/")[2]: content for name, content in layout.files.items() if "/" in name}
    blobs[f"{only['digest'][7:]}.manifest.json"] = blobs.pop(only["digest"][7:])
    return tar(
        *(entry(*file) for file in {"manifest.json": json.dumps({"manifests": [only]}).encode(), **blobs}.items())
    )


def old_podman() -> bytes:
    """Return an archive in which each layer has two names, one of them a symlink."""
    names = [f"{digest(layer)[7:]}.tar" for layer in LAYERS]
    aliases = [f"{number:064x}/layer.tar" for number in range(2)]
    manifest = json.dumps([{"Config": "c.json", "RepoTags": [], "Layers": aliases}]).encode()
    links = [entry(alias, kind=LINK, linkname=f"../{name}") for alias, name in zip(aliases, names, strict=True)]
    files = [entry(name, layer) for name, layer in zip(names, LAYERS, strict=True)]
    return tar(*files, *links, entry("c.json", CONFIG), entry("manifest.json", manifest))


def zstd_layers() -> bytes:
    program = shutil.which("zstd")
    if program is None:
        pytest.skip("no zstd on this host")
    compressed = [
        subprocess.run([program, "-c"], input=layer, capture_output=True, check=True).stdout for layer in LAYERS
    ]
    return Layout(LAYERS, compressed, **RUN).pack()


def made_by_pzstd() -> bytes:
    """Return an archive in which a skippable frame precedes each zstd frame."""
    layers = [subprocess.run(["zstd", "-q"], input=layer, capture_output=True, check=True).stdout for layer in LAYERS]
    return Layout(
        LAYERS, [b"\x50\x2a\x4d\x18\x04\0\0\0" + len(layer).to_bytes(4, "little") + layer for layer in layers], **RUN
    ).pack()


def index_without_types() -> bytes:
    """Return an archive with a nested index, where neither index has a media type."""
    layout = Layout(LAYERS, **RUN)
    layout.index = {"manifests": [layout.add(json.dumps(layout.index).encode())]}
    return layout.pack()


def uname_architecture() -> bytes:
    text = CONFIG.replace(PLATFORM["architecture"].encode(), os.uname().machine.encode())
    return as_docker("config.json", ["1.tar", "2.tar"], LAYERS, text)


FORMS: list[Callable[[], bytes]] = [
    jib, rules_oci, kaniko, arbitrary_names, docker_25, two_tags_for_one_image, buildx, with_a_signature,
        in_a_directory,
    skopeo_dir, skopeo_dir_of_all_platforms, old_podman, zstd_layers, made_by_pzstd, index_without_types,
    uname_architecture,
]  # fmt: skip


@pytest.mark.parametrize("form", FORMS, ids=lambda form: form.__name__)
async def test_image_is_identical_from_every_tool(tmp_path: Path, form: Callable[[], bytes]) -> None:
    _, plain = await imported(tmp_path, docker_archive(LAYERS, **RUN))
    store, image = await imported(tmp_path, form())
    assert image.digest == plain.digest
    root = store.rootfs(image.digest)
    assert (root / "ko-app/web").read_text() == "web"
    assert (root / "usr/bin/tool").read_text() == "tool"  # The lower layer's symlink is kept.
    assert not (root / "etc/old").exists()


async def test_empty_and_unterminated_layers_are_accepted(tmp_path: Path) -> None:
    layers = [b"", tar(), BASE, BASE.rstrip(b"\0") + bytes(-len(BASE.rstrip(b"\0")) % 512)]
    _, image = await imported(tmp_path, docker_archive(layers))
    assert image.digest == (await imported(tmp_path, docker_archive([BASE])))[1].digest


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        ({"User": "1000:"}, {"user": "1000"}),
        ({"User": ":100"}, {"user": "0:100"}),
        ({"WorkingDir": "/srv//app/../web/"}, {"workdir": "/srv/web"}),
        ({"Cmd": "serve"}, {"cmd": ("serve",)}),
        ({"Entrypoint": None, "Cmd": None, "Env": None, "Labels": None}, {}),
        ({"Env": ["", "A=1=2", "B"]}, {"env": (("A", "1=2"), ("B", ""))}),
    ],
)
async def test_run_configuration_is_parsed_like_docker(
    tmp_path: Path, said: dict[str, Any], expected: dict[str, Any]
) -> None:
    _, image = await imported(tmp_path, docker_archive([BASE], **said))
    assert {name: getattr(image.config, name) for name in expected} == expected


async def test_parent_directory_may_be_dangling_symlink(tmp_path: Path) -> None:
    links = [entry("var/run", kind=LINK, linkname="/run"), entry("a", kind=LINK, linkname="../../../b/c")]
    store, image = await imported(tmp_path, tar(*links, entry("var/run/ko/x", b"x"), entry("a/y", b"y")))
    root = store.rootfs(image.digest)
    assert [(root / name).read_text() for name in ("run/ko/x", "b/c/y")] == ["x", "y"]


async def test_fifos_are_imported_and_devices_are_skipped_with_note(tmp_path: Path) -> None:
    archive = tar(
        entry("usr/fifo", kind=FIFO, mode=0o620, uid=7),
        entry("dev/null", kind=tarfile.CHRTYPE, devmajor=1, devminor=3),
        entry("dev/fuse", kind=tarfile.CHRTYPE, devmajor=10, devminor=229),
        entry("srv/x", b"x", uid=1_000_620_000, gid=5),
    )
    store, image = await imported(tmp_path, archive)
    root = store.rootfs(image.digest)
    assert (root / "usr/fifo").is_fifo()
    assert not (root / "dev/fuse").exists()
    assert [line.partition(":")[2] for line in image.notes] == [" 'dev/fuse'", " 'srv/x'"]
    if os.geteuid() == 0:
        assert ((root / "srv/x").stat().st_uid, (root / "srv/x").stat().st_gid) == (65_534, 5)
    exported = b"".join([chunk async for chunk in store.export(image.digest)])
    with tarfile.open(fileobj=__import__("io").BytesIO(exported)) as opened:
        assert (opened.getmember("srv/x").uid, opened.getmember("usr/fifo").mode) == (1_000_620_000, 0o620)
    assert (await imported(tmp_path / "again", exported))[1].digest == image.digest


async def test_hard_links_to_devices_are_skipped(tmp_path: Path) -> None:
    archive = tar(
        entry("dev/null", kind=tarfile.CHRTYPE, devmajor=1, devminor=3),
        entry("srv/jail/null", kind=HARD, linkname="dev/null"),
        entry("srv/x", b"x"),
    )
    store, image = await imported(tmp_path, archive)
    assert os.listdir(store.rootfs(image.digest) / "srv") == ["x"]
    assert "'srv/jail/null'" in image.notes[0]


def rootfs(directory: str) -> list[Any]:
    files = [entry(f"{directory}{name}/x", b"x") for name in ("bin", "etc", "usr")]
    return [*files, entry(f"{directory}bin/y", kind=HARD, linkname=f"{directory}bin/x")]


async def test_lxc_and_incus_archives_import_their_rootfs_directory(tmp_path: Path) -> None:
    _, plain = await imported(tmp_path, tar(*rootfs("")))
    for directory in ("rootfs/", "./rootfs/"):
        _, image = await imported(tmp_path, tar(entry("metadata.yaml", b"x"), *rootfs(directory)))
        assert image.digest == plain.digest
        assert [note.rpartition(": ")[2] for note in image.notes] == ["'rootfs'"]


async def test_archive_with_enclosing_directory_gets_note(tmp_path: Path) -> None:
    store, image = await imported(tmp_path, tar(*rootfs("conda/")))
    assert (store.rootfs(image.digest) / "conda/bin/x").read_text() == "x", "it may well belong there"
    assert [note.rpartition(": ")[2] for note in image.notes] == ["'conda'"]
    assert (await imported(tmp_path, tar(entry("ko-app/web", b"x"))))[1].notes == ()


async def test_gnu_tar_incremental_backup_is_accepted(tmp_path: Path) -> None:
    (tmp_path / "root/etc").mkdir(parents=True)
    (tmp_path / "root/etc/x").write_text("x")
    (tmp_path / "root/bin").mkdir()
    command = [
        "tar",
        "-C",
        tmp_path / "root",
        "--format=gnu",
        "--label=mine",
        f"--listed-incremental={tmp_path}/list",
        "-c",
        ".",
    ]
    store, image = await imported(tmp_path, subprocess.run(command, capture_output=True, check=True).stdout)
    assert (store.rootfs(image.digest) / "etc/x").read_text() == "x"
    assert not (store.rootfs(image.digest) / "mine").exists()


async def test_appended_entries_replace_earlier_ones(tmp_path: Path) -> None:
    archive = tar(entry("opt/a", b"old"), entry("opt/b", b"b"), entry("opt/a", b"new"), entry("opt/b", kind=DIR))
    store, image = await imported(tmp_path, archive)
    assert (store.rootfs(image.digest) / "opt/a").read_text() == "new"
    assert (store.rootfs(image.digest) / "opt/b").is_dir()


SPARSE = ("--format=gnu", *(f"--sparse-version={version}" for version in ("0.0", "0.1", "1.0")))


@pytest.mark.parametrize("form", SPARSE)
async def test_sparse_file_is_restored(tmp_path: Path, form: str) -> None:
    """GNU tar writes the file. It has holes at both ends and more segments than one header can describe."""
    source = tmp_path / "source"
    source.mkdir()
    with (source / "lastlog").open("wb") as file:
        for piece in range(1, 40):
            file.seek(piece * 65_536)
            file.write(b"%d" % piece * 1000)
        file.truncate(50 << 20)
    (source / "after").write_text("after")
    subprocess.run(["tar", "-C", source, "-cS", form, "-f", tmp_path / "packed.tar", "lastlog", "after"], check=True)
    compressed = (tmp_path / "packed.tar").read_bytes()
    assert len(compressed) < 1 << 20
    store, image = await imported(tmp_path, compressed)
    stored = store.rootfs(image.digest) / "lastlog"
    assert stored.read_bytes() == (source / "lastlog").read_bytes()
    assert stored.stat().st_blocks * 512 < 1 << 20
    assert (stored.parent / "after").read_text() == "after"


async def test_uploaded_directory_preserves_fifos_and_capabilities(tmp_path: Path) -> None:
    source = tmp_path / "source"
    (source / "bin").mkdir(parents=True)
    (source / "bin/ping").write_text("ping")
    os.mkfifo(source / "queue")
    capability = bytes.fromhex("0100000200200000000000000000000000000000")
    if os.geteuid() == 0:
        os.setxattr(source / "bin/ping", "security.capability", capability)
    store, image = await imported(tmp_path, b"".join(upload.read(source)))
    root = store.rootfs(image.digest)
    assert (root / "queue").is_fifo()
    if os.geteuid() == 0:
        assert os.getxattr(root / "bin/ping", "security.capability") == b"\0" + capability[1:]


async def test_dropped_acls_are_reported_in_notes(tmp_path: Path) -> None:
    """Images do not store access control lists, so a user who relies on them must set them again."""
    file = io.BytesIO()
    with tarfile.open(fileobj=file, mode="w", format=tarfile.PAX_FORMAT) as archive:
        for name, headers in (("srv/open", {}), ("srv/for-ana", {"SCHILY.acl.access": "user::rw-,user:ana:r--"})):
            member = tarfile.TarInfo(name)
            member.pax_headers = headers
            archive.addfile(member)
    _, image = await imported(tmp_path, file.getvalue())
    assert [note.rpartition(": ")[2] for note in image.notes] == ["'srv/for-ana'"]

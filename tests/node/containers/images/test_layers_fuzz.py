"""Whatever layers say, in whatever order: a root file system as the rules make it, or the image is refused."""

from __future__ import annotations

import json
import os
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

from hypothesis import given, settings
from hypothesis import strategies as st

from node.containers.images import sources
from node.containers.images.archive.entries import Bounds, Kind, Member
from node.containers.images.archive.layers import LayeredBuilder
from node.containers.images.archive.rootfs_builder import MOUNT_DIRECTORIES, MOUNT_FILES
from node.containers.images.errors import ArchiveError
from tests.node.containers.images.packing import Layout, docker_archive, entry, tar

BOUNDS = Bounds(entries_max=200, total_bytes_max=200_000)
PARTS = ("a", "b", "a", "b", "c", ".wh.a", ".wh.b", ".wh..wh..opq")
names = st.lists(st.sampled_from(PARTS), min_size=1, max_size=3).map("/".join)
members = st.builds(
    lambda name, kind, text: Member(name.encode(), kind, target=text.encode(), content=iter([text.encode()])),
    names,
    st.sampled_from([Kind.FILE, Kind.FILE, Kind.DIRECTORY, Kind.SYMLINK, Kind.HARD_LINK]),
    st.sampled_from(["a", "b", "a/b", "/etc", ".."]),
)
layers = st.lists(st.lists(members, max_size=6), min_size=1, max_size=4)


Tree = dict[str, str]
"""What a path is: "directory", "file", or the text of a link after an arrow."""


def led_to(tree: Tree, folder: str, depth: int = 0) -> str:
    """Where a directory is, once the links on the way are followed; nothing is above the root."""
    done = ""
    for part in folder.split("/"):
        done = done.rpartition("/")[0] if part == ".." else f"{done}/{part}".strip("/")
        if tree.get(done, "").startswith("-> ") and depth < 9:
            text = tree[done].removeprefix("-> ")
            done = led_to(tree, text if text.startswith("/") else f"{done.rpartition('/')[0]}/{text}", depth + 1)
    return done


def placed(tree: Tree, path: str) -> str:
    folder, _, name = path.rpartition("/")
    return f"{led_to(tree, folder)}/{name}".strip("/")


def cleared(tree: Tree, folder: str, fresh: set[str]) -> None:
    """Remove what is at and below a path, but for what is fresh and where that is."""
    for path in sorted(tree, reverse=True):
        below = f"{path}/".startswith(f"{folder}/") or not folder
        if below and path not in fresh and not any(other.startswith(f"{path}/") for other in tree):
            del tree[path]


def model(tree: Tree, layer: list[Member]) -> None:
    """The specification in its plainest form, one entry after the other."""
    fresh: set[str] = set()
    for member in layer:
        name = member.name.decode()
        path = placed(tree, name)
        if name.endswith(".wh..wh..opq"):
            folder = placed(tree, name.rpartition("/")[0])
            cleared(tree, folder, fresh | {folder})
        elif ".wh..wh..opq/" in name:
            continue
        elif ".wh." in name:
            cleared(tree, placed(tree, name.replace(".wh.", "")), fresh)
        else:
            target = tree.get(placed(tree, member.target.decode()), "")
            if tree.get(path) != "directory" or member.kind is not Kind.DIRECTORY:
                cleared(tree, path, set())
            parents = path.split("/")
            came = ["/".join(parents[:depth]) for depth in range(1, len(parents) + 1)]
            fresh.update(each for each in came if each not in tree or each == path)
            tree.update({each: "directory" for each in came if each not in tree})
            links = {Kind.SYMLINK: f"-> {member.target.decode()}", Kind.HARD_LINK: target, Kind.FILE: "file"}
            tree[path] = links.get(member.kind, "directory")


def kinds(root: Path, paths: set[str]) -> Tree:
    return {path: _kind(root / path) for path in paths}


def _kind(path: Path) -> str:
    return f"-> {path.readlink()}" if path.is_symlink() else "directory" if path.is_dir() else "file"


@given(layers)
@settings(max_examples=400, deadline=None)
def test_layers_make_what_the_specification_says_or_are_refused(drawn: list[list[Member]]) -> None:
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder) / "rootfs"
        builder, expected = LayeredBuilder(root, BOUNDS), Tree()
        try:
            for layer in drawn:
                builder.begin_layer()
                for member in layer:
                    builder.add(member)
                model(expected, layer)
            entries = builder.finish()
        except ArchiveError:
            assert os.listdir(folder) == ["rootfs"]
            return
        ours = {path.decode() for path in (*MOUNT_DIRECTORIES, *MOUNT_FILES)} | {"var", "etc"}
        listed = {each.path.decode() for each in entries} - ours
        assert kinds(root, listed) == {path: what for path, what in expected.items() if path not in ours}
        assert {
            os.path.relpath(Path(top) / name, root) for top, folders, files in os.walk(root) for name in folders + files
        } - ours == listed


LAYER = tar(entry("opt", kind=tarfile.DIRTYPE), entry("opt/a", b"x" * 100), entry("opt/.wh.b"))
SAMPLES = (Layout([LAYER, LAYER]).pack(), docker_archive([LAYER, LAYER], Cmd=["/bin/sh"]))


@given(st.sampled_from(SAMPLES), st.lists(st.tuples(st.floats(0, 1), st.binary(min_size=1, max_size=8)), max_size=4))
@settings(max_examples=200, deadline=None)
def test_a_damaged_packed_image_is_refused_or_whole(sample: bytes, damage: list[tuple[float, bytes]]) -> None:
    archive = bytearray(sample)
    for share, value in damage:
        at = int(share * (len(archive) - len(value)))
        archive[at : at + len(value)] = value
    with tempfile.TemporaryDirectory() as folder:
        path, root = Path(folder) / "archive", Path(folder) / "rootfs"
        path.write_bytes(archive)
        with suppress(ArchiveError):
            sources.from_archive(path, BOUNDS)(root, lambda: None)
        assert set(os.listdir(folder)) <= {"archive", "rootfs"}


KEYS = st.sampled_from(["manifests", "digest", "size", "config", "layers", "rootfs", "diff_ids", "Config", "Layers"])
LEAVES = st.none() | st.integers() | st.text(max_size=5)
documents = st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner))


@given(documents)
@settings(max_examples=150, deadline=None)
def test_any_json_in_the_place_of_a_manifest_is_refused(document: object) -> None:
    text = json.dumps(document).encode()
    for name in ("index.json", "manifest.json"):
        mark = [entry("oci-layout", b"{}")] if name == "index.json" else []
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder) / "archive"
            path.write_bytes(tar(*mark, entry(name, text)))
            try:
                sources.from_archive(path, BOUNDS)(Path(folder) / "rootfs", lambda: None)
            except ArchiveError:
                continue
            raise AssertionError(f"{name} with {text!r} made an image")

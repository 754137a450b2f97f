"""Fuzz tests for image layers.

Any sequence of layers yields the root file system that the specification defines, or is rejected.
"""

import json
import os
import tarfile
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from fofoca.tar.members import ArchiveMember, EntryKind
from node.images import sources
from node.images.archive.entries import ArchiveLimits
from node.images.archive.layers import LayeredBuilder
from node.images.archive.rootfs_builder import MOUNT_DIRECTORIES, MOUNT_FILES
from node.images.errors import ArchiveError
from tests.node.images.packing import Layout, docker_archive, entry, tar

BOUNDS = ArchiveLimits(entries_max=200, total_bytes_max=200_000)
PARTS = ("a", "b", "a", "b", "c", ".wh.a", ".wh.b", ".wh..wh..opq")
names = st.lists(st.sampled_from(PARTS), min_size=1, max_size=3).map("/".join)
members = st.builds(
    lambda name, kind, text: ArchiveMember(name.encode(), kind, target=text.encode(), content=iter([text.encode()])),
    names,
    st.sampled_from([EntryKind.FILE, EntryKind.FILE, EntryKind.DIRECTORY, EntryKind.SYMLINK, EntryKind.HARD_LINK]),
    st.sampled_from(["a", "b", "a/b", "/etc", ".."]),
)
layers = st.lists(st.lists(members, max_size=6), min_size=1, max_size=4)


Tree = dict[str, str]
"""A map from each path to "directory", "file" or "-> TARGET" for a symlink."""


def resolve_directory(tree: Tree, directory: str, depth: int = 0) -> str:
    """Resolve the symlinks in a directory path. `..` never leads above the root."""
    done = ""
    for part in directory.split("/"):
        done = done.rpartition("/")[0] if part == ".." else f"{done}/{part}".strip("/")
        if tree.get(done, "").startswith("-> ") and depth < 9:
            text = tree[done].removeprefix("-> ")
            done = resolve_directory(
                tree, text if text.startswith("/") else f"{done.rpartition('/')[0]}/{text}", depth + 1
            )
    return done


def resolve_parent(tree: Tree, path: str) -> str:
    directory, _, name = path.rpartition("/")
    return f"{resolve_directory(tree, directory)}/{name}".strip("/")


def clear_path(tree: Tree, directory: str, fresh: set[str]) -> None:
    """Remove a path and its descendants, except for the paths in `fresh` and their ancestors."""
    for path in sorted(tree, reverse=True):
        below = f"{path}/".startswith(f"{directory}/") or not directory
        if below and path not in fresh and not any(other.startswith(f"{path}/") for other in tree):
            del tree[path]


def model(tree: Tree, layer: list[ArchiveMember]) -> None:
    """Apply a layer to `tree` one entry at a time, as a reference model of the specification."""
    fresh: set[str] = set()
    for member in layer:
        name = member.name.decode()
        path = resolve_parent(tree, name)
        if name.endswith(".wh..wh..opq"):
            directory = resolve_parent(tree, name.rpartition("/")[0])
            clear_path(tree, directory, fresh | {directory})
        elif ".wh..wh..opq/" in name:
            continue
        elif ".wh." in name:
            clear_path(tree, resolve_parent(tree, name.replace(".wh.", "")), fresh)
        else:
            target = tree.get(resolve_parent(tree, member.target.decode()), "")
            if tree.get(path) != "directory" or member.kind is not EntryKind.DIRECTORY:
                clear_path(tree, path, set())
            parents = path.split("/")
            prefixes = ["/".join(parents[:depth]) for depth in range(1, len(parents) + 1)]
            fresh.update(prefix for prefix in prefixes if prefix not in tree or prefix == path)
            tree.update({prefix: "directory" for prefix in prefixes if prefix not in tree})
            links = {
                EntryKind.SYMLINK: f"-> {member.target.decode()}",
                EntryKind.HARD_LINK: target,
                EntryKind.FILE: "file",
            }
            tree[path] = links.get(member.kind, "directory")


def kinds(root: Path, paths: set[str]) -> Tree:
    return {path: _kind(root / path) for path in paths}


def _kind(path: Path) -> str:
    return f"-> {path.readlink()}" if path.is_symlink() else "directory" if path.is_dir() else "file"


@given(layers)
@settings(max_examples=400, deadline=None)
@pytest.mark.slow
def test_layers_match_reference_model_or_are_rejected(drawn: list[list[ArchiveMember]]) -> None:
    with tempfile.TemporaryDirectory() as directory:
        root = Path(directory) / "rootfs"
        builder = LayeredBuilder(root, BOUNDS)
        expected = Tree()
        try:
            for layer in drawn:
                builder.begin_layer()
                for member in layer:
                    builder.add(member)
                model(expected, layer)
            entries = builder.finish()
        except ArchiveError:
            assert os.listdir(directory) == ["rootfs"]
            return
        ours = {path.decode() for path in (*MOUNT_DIRECTORIES, *MOUNT_FILES)} | {"var", "etc"}
        listed = {entry.path.decode() for entry in entries} - ours
        assert kinds(root, listed) == {path: kind for path, kind in expected.items() if path not in ours}
        assert {
            os.path.relpath(Path(top) / name, root)
            for top, directories, files in os.walk(root)
            for name in directories + files
        } - ours == listed


LAYER = tar(entry("opt", kind=tarfile.DIRTYPE), entry("opt/a", b"x" * 100), entry("opt/.wh.b"))
SAMPLES = (Layout([LAYER, LAYER]).pack(), docker_archive([LAYER, LAYER], Cmd=["/bin/sh"]))


@given(st.sampled_from(SAMPLES), st.lists(st.tuples(st.floats(0, 1), st.binary(min_size=1, max_size=8)), max_size=4))
@settings(max_examples=200, deadline=None)
def test_corrupt_image_archive_is_rejected_or_imported_cleanly(
    sample: bytes, damage: list[tuple[float, bytes]]
) -> None:
    archive = bytearray(sample)
    for share, value in damage:
        at = int(share * (len(archive) - len(value)))
        archive[at : at + len(value)] = value
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory) / "archive"
        root = Path(directory) / "rootfs"
        path.write_bytes(archive)
        with suppress(ArchiveError):
            sources.from_archive(path, BOUNDS)(root, lambda: None)
        assert set(os.listdir(directory)) <= {"archive", "rootfs"}


KEYS = st.sampled_from(["manifests", "digest", "size", "config", "layers", "rootfs", "diff_ids", "Config", "Layers"])
LEAVES = st.none() | st.integers() | st.text(max_size=5)
documents = st.recursive(LEAVES, lambda inner: st.lists(inner) | st.dictionaries(KEYS, inner))


@given(documents)
@settings(max_examples=150, deadline=None)
@pytest.mark.slow
def test_arbitrary_json_as_manifest_is_rejected(document: object) -> None:
    text = json.dumps(document).encode()
    for name in ("index.json", "manifest.json"):
        mark = [entry("oci-layout", b"{}")] if name == "index.json" else []
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "archive"
            path.write_bytes(tar(*mark, entry(name, text)))
            try:
                sources.from_archive(path, BOUNDS)(Path(directory) / "rootfs", lambda: None)
            except ArchiveError:
                continue
            raise AssertionError(f"{name} with {text!r} made an image")

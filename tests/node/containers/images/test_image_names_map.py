"""Tests for the replicated map from image names to digests.

The newest entry wins regardless of the order of arrival. A removal is stored as a tombstone entry.
"""

from __future__ import annotations

import tempfile
from pathlib import Path

import msgspec
import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

from node.base.host.errors import HostError
from node.containers.images import names as image_names
from node.containers.images.errors import ImageError
from node.containers.images.names import ImageNames, NamedImage, decode
from node.peers.shared_map import VERSION_MAX, encode

DIGESTS = ["sha256:" + letter * 64 for letter in "abc"]

entries = st.builds(
    NamedImage,
    name=st.sampled_from(["busybox:latest", "web:1", "web:2"]),
    digest=st.sampled_from(["", *DIGESTS]),
    version=st.integers(0, 20),
)


def empty_names() -> ImageNames:
    return ImageNames(Path(tempfile.gettempdir()) / "fofoca-no-such-file")


def entry_set(names: ImageNames) -> set[tuple[str, str, int]]:
    return {(entry.name, entry.digest, entry.version) for entry in names.entries()}


@given(st.lists(entries, max_size=12).flatmap(lambda some: st.tuples(st.just(some), st.permutations(some))))
def test_newest_entry_wins_in_any_merge_order(both: tuple[list[NamedImage], list[NamedImage]]) -> None:
    received, permuted = both
    all_at_once, one_by_one = empty_names(), empty_names()
    all_at_once.merge(received)
    for entry in permuted:
        one_by_one.merge([entry])
    assert entry_set(all_at_once) == entry_set(one_by_one)
    for name in {entry.name for entry in received}:
        newest = max(
            (entry for entry in received if entry.name == name), key=lambda entry: (entry.version, entry.digest)
        )
        assert all_at_once.digest(name) == (newest.digest or None)


@given(st.lists(entries, max_size=12), st.lists(entries, max_size=12))
def test_name_exchange_converges_and_is_idempotent(one: list[NamedImage], other: list[NamedImage]) -> None:
    first, second = empty_names(), empty_names()
    first.merge(one)
    second.merge(other)
    second.merge(decode(encode(first.entries())))
    first.merge(decode(encode(second.entries())))
    assert entry_set(first) == entry_set(second)
    assert first.merge(second.entries()) == []


def test_stale_entry_does_not_restore_removed_name() -> None:
    names = empty_names()
    assigned = names.assign(NamedImage("busybox:latest", DIGESTS[0], 1000, 10))
    names.assign(NamedImage("busybox:latest", "", 2000, 0))
    assert names.merge([assigned]) == []
    assert names.digest("busybox:latest") is None


def test_new_assignment_wins_even_if_node_clock_is_behind() -> None:
    names = empty_names()
    names.assign(NamedImage("busybox:latest", DIGESTS[0], 5000, 10))
    assert names.assign(NamedImage("busybox:latest", DIGESTS[1], 3, 10)).version == 5001
    assert names.digest("busybox:latest") == DIGESTS[1]


def test_oldest_tombstones_are_evicted_before_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(image_names, "NAMES_MAX", 3)
    names = empty_names()
    for version, (name, digest) in enumerate([("a:1", DIGESTS[0]), ("b:1", ""), ("c:1", ""), ("d:1", DIGESTS[1])]):
        names.merge([NamedImage(name, digest, version)])
    assert {entry.name for entry in names.entries()} == {"a:1", "c:1", "d:1"}


def test_name_over_limit_is_rejected_without_evicting_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a name were evicted, a job that waits for that image would find it missing."""
    monkeypatch.setattr(image_names, "NAMES_MAX", 3)
    names = empty_names()
    names.merge([NamedImage("hub/pulled:1", DIGESTS[2], 9, registry_digest=DIGESTS[0])])
    for version, name in enumerate(("a:1", "b:1", "c:1")):
        names.require_capacity(name)
        names.merge([NamedImage(name, DIGESTS[0], version)])
    assert {entry.name for entry in names.entries()} == {"a:1", "b:1", "c:1"}, "a registry knows its own"
    names.require_capacity("a:1")
    with pytest.raises(ImageError, match="limit of 3 image names"):
        names.require_capacity("d:1")
    names.merge([NamedImage("d:1", DIGESTS[0], 4)])  # from a node that lacked the other names
    assert len(names.entries()) == 4


@pytest.mark.parametrize(
    "entry",
    [
        NamedImage("no tag", DIGESTS[0], 1),
        NamedImage("busybox", DIGESTS[0], 1),
        NamedImage("../etc:1", DIGESTS[0], 1),
        NamedImage("busybox:1", "sha256:short", 1),
        NamedImage("busybox:1", DIGESTS[0], -1),
        NamedImage("busybox:1", DIGESTS[0], VERSION_MAX + 1),
        NamedImage("busybox:1", DIGESTS[0], 1, stop_signal="KILL"),
    ],
)
def test_invalid_entry_is_dropped_when_decoding(entry: NamedImage) -> None:
    valid = NamedImage("sound:1", DIGESTS[0], 1)
    assert decode(encode([entry, valid])) == [valid]


def test_loaded_names_are_normalized_like_docker_and_newest_wins(tmp_path: Path) -> None:
    """A node of an older release may store two spellings of the same name."""
    long, short = "docker.io/library/busybox:latest", "busybox:latest"
    for first, second in ((long, short), (short, long)):
        (tmp_path / "names").write_bytes(encode([NamedImage(first, DIGESTS[0], 2), NamedImage(second, DIGESTS[1], 1)]))
        assert entry_set(ImageNames(tmp_path / "names")) == {(short, DIGESTS[0], 2)}


def test_stop_signal_survives_relay_by_node_that_omits_it() -> None:
    names, other = empty_names(), empty_names()
    entry = names.assign(NamedImage("web:1", DIGESTS[0], 1, 10, "QUIT"))
    without = msgspec.msgpack.encode([list(msgspec.to_builtins(entry))[:4]])
    other.merge(decode(without))
    other.merge([entry])
    other.merge(decode(without))
    assert other.stop_signal(DIGESTS[0]) == "QUIT"


async def test_saved_names_survive_restart(tmp_path: Path) -> None:
    names = ImageNames(tmp_path / "names")
    names.assign(NamedImage("busybox:latest", DIGESTS[0], 1, 10))
    assert ImageNames(tmp_path / "names").entries() == []
    async with trio.open_nursery() as nursery:
        for index in range(20):
            names.assign(NamedImage(f"web:{index}", DIGESTS[1], index, 10))
            nursery.start_soon(names.persist)
    assert entry_set(ImageNames(tmp_path / "names")) == entry_set(names)


async def test_names_are_saved_by_next_attempt_after_failed_save(tmp_path: Path) -> None:
    names = ImageNames(tmp_path / "missing" / "names")
    names.assign(NamedImage("busybox:latest", DIGESTS[0], 1, 10))
    with pytest.raises(OSError):
        await names.persist()
    (tmp_path / "missing").mkdir()
    await names.persist()
    assert ImageNames(tmp_path / "missing" / "names").digest("busybox:latest") == DIGESTS[0]


async def test_failed_assignment_leaves_name_unchanged(tmp_path: Path) -> None:
    names = ImageNames(tmp_path / "missing" / "names")
    names.assign(NamedImage("busybox:latest", DIGESTS[0], 1, 10))
    for name in ("busybox:latest", "web:1"):
        with pytest.raises(OSError):
            await names.put(NamedImage(name, DIGESTS[1], 2, 10))
    assert entry_set(names) == {("busybox:latest", DIGESTS[0], 1)}


def test_corrupt_file_error_names_the_file(tmp_path: Path) -> None:
    (tmp_path / "names").write_bytes(b"\xc1 rubbish")
    with pytest.raises(HostError, match="names is damaged"):
        ImageNames(tmp_path / "names")

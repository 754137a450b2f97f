"""Tests for the replicated map from image names to digests.

The newest entry wins regardless of the order of arrival. A removal is stored as a tombstone entry.
"""

import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from node.images import names as image_names
from node.images.errors import ImageError
from node.images.names import ImageNames, NamedImage, decode
from node.store.kinds import VERSION_MAX, encode_list
from tests.node.store.nodes import lone_store

NOW = int(time.time() * 1000)
DIGESTS = ["sha256:" + letter * 64 for letter in "abc"]

entries = st.builds(
    NamedImage,
    name=st.sampled_from(["busybox:latest", "web:1", "web:2"]),
    digest=st.sampled_from(["", *DIGESTS]),
    version=st.integers(NOW, NOW + 20),
)


def empty_names() -> ImageNames:
    return ImageNames(lone_store())


def entry_set(names: ImageNames) -> set[tuple[str, str, int]]:
    return {(entry.name, entry.digest, entry.version) for entry in names.entries()}


@given(st.lists(entries, max_size=12).flatmap(lambda some: st.tuples(st.just(some), st.permutations(some))))
def test_newest_entry_wins_in_any_merge_order(both: tuple[list[NamedImage], list[NamedImage]]) -> None:
    received, permuted = both
    all_at_once = empty_names()
    one_by_one = empty_names()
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
    first = empty_names()
    second = empty_names()
    first.merge(one)
    second.merge(other)
    second.merge(decode(encode_list(first.entries())))
    first.merge(decode(encode_list(second.entries())))
    assert entry_set(first) == entry_set(second)
    assert first.store.cache.replica.digest == second.store.cache.replica.digest


async def test_stale_entry_does_not_restore_removed_name() -> None:
    names = empty_names()
    assigned = NamedImage("busybox:latest", DIGESTS[0], NOW, 10)
    names.merge([assigned])
    await names.put(NamedImage("busybox:latest", "", 0))
    names.merge([assigned])
    assert names.digest("busybox:latest") is None


async def test_new_assignment_wins_even_if_node_clock_is_behind() -> None:
    names = empty_names()
    names.merge([NamedImage("busybox:latest", DIGESTS[0], 2 * NOW, 10)])
    await names.put(NamedImage("busybox:latest", DIGESTS[1], 0, 10))
    assert names.digest("busybox:latest") == DIGESTS[1]


def test_name_over_limit_is_rejected_without_evicting_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """If a name were evicted, a job that waits for that image would find it missing."""
    monkeypatch.setattr(image_names, "NAMES_MAX", 3)
    names = empty_names()
    names.merge([NamedImage("hub/pulled:1", DIGESTS[2], 9, registry_digest=DIGESTS[0])])
    for version, name in enumerate(("a:1", "b:1", "c:1")):
        names.require_capacity(name)
        names.merge([NamedImage(name, DIGESTS[0], version)])
    names.require_capacity("a:1")
    with pytest.raises(ImageError, match="limit of 3 image names"):
        names.require_capacity("d:1")
    names.merge([NamedImage("d:1", DIGESTS[0], 4)])  # from a node that lacked the other names
    assert len(names.entries()) == 5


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
    assert decode(encode_list([entry, valid])) == [valid]


def test_loaded_names_are_normalized_like_docker_and_newest_wins() -> None:
    """The file of an older release may have two spellings of the same name."""
    long = "docker.io/library/busybox:latest"
    short = "busybox:latest"
    for first, second in ((long, short), (short, long)):
        names = empty_names()
        stored = encode_list([NamedImage(first, DIGESTS[0], 2), NamedImage(second, DIGESTS[1], 1)])
        names.store.cache.merge(image_names.IMAGE_NAMES.read_list(stored))
        assert entry_set(names) == {(short, DIGESTS[0], 2)}

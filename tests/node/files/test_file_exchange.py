"""Archives are private, limited by a quota, expire, and survive the loss of a node."""

import os
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio

from node.base.errors import InvalidValue, NotFound, PeerUnreachable, TooLarge
from node.files.exchange import READ_BYTES, FileExchange, FilesUnreachable
from node.files.store import FileStore
from node.peers.fan_out import Targets
from tests.node.shell import Wire
from tests.waiting import until

NAMES = ("n1", "n2", "n3")


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.peers.replicator.INTERVAL_S", 0.02)


async def chunks_of(content: bytes) -> AsyncIterator[bytes]:
    await trio.lowlevel.checkpoint()
    yield content


def cluster(directory: Path, wire: Wire, nursery: trio.Nursery) -> dict[str, FileExchange]:
    def node(name: str) -> FileExchange:
        def alive() -> list[str]:
            return [peer for peer in NAMES if peer != name and peer not in wire.cut]

        return FileExchange(FileStore(directory / name, 1 << 30, 3600), wire.join(name), alive, nursery)

    return {name: node(name) for name in NAMES}


async def test_download_continues_and_second_copy_returns_after_a_node_fails(
    tmp_path: Path, nursery: trio.Nursery
) -> None:
    wire = Wire()
    content = os.urandom(READ_BYTES + 10)
    nodes = cluster(tmp_path, wire, nursery)
    digest, (_, second) = await nodes["n1"].add("ana", chunks_of(content))
    (third,) = set(NAMES) - {"n1", second}
    _, stream = await nodes[third].open("ana", digest)
    wire.cut.add(second)
    assert b"".join([chunk async for chunk in stream]) == content
    nursery.start_soon(nodes["n1"].run)
    await until(lambda: nodes[third].store.size("ana", digest))
    wire.cut.add("n1")
    assert (await nodes[third].fetch("ana", digest)).read_bytes() == content


async def test_digest_gives_no_access_to_another_users_archive(tmp_path: Path, nursery: trio.Nursery) -> None:
    nodes = cluster(tmp_path, Wire(), nursery)
    digest, _ = await nodes["n1"].add("ana", chunks_of(b"data"))
    for node in nodes.values():
        assert (await node.missing("ana", [digest]), await node.missing("eve", [digest])) == ([], [digest])
        with pytest.raises(NotFound):
            await node.fetch("eve", digest)


async def test_rejected_archive_uses_no_quota_and_quota_survives_a_restart(tmp_path: Path) -> None:
    store = FileStore(tmp_path, 20_000, 3600)
    with pytest.raises(InvalidValue):
        await store.add("ana", chunks_of(bytes(15_000)), f"sha256:{'0' * 64}")
    digest = await store.add("ana", chunks_of(bytes(15_000)))
    store = FileStore(tmp_path, 20_000, 3600)
    with pytest.raises(TooLarge):
        await store.add("ana", chunks_of(bytes(10_000)))
    await store.add("ben", chunks_of(bytes(10_000)))
    store.remove("ana", digest)
    await store.add("ana", chunks_of(bytes(10_000)))
    assert not list((tmp_path / "incoming").iterdir())


async def test_archive_expires_unless_it_is_used(tmp_path: Path, nursery: trio.Nursery) -> None:
    nodes = cluster(tmp_path, Wire(), nursery)
    used, unused = [(await nodes["n1"].add("ana", chunks_of(content)))[0] for content in (b"a", b"b")]
    for path in await trio.Path(tmp_path).glob("*/user-ana/*"):
        os.utime(path, (1, 1))
    assert await nodes["n3"].missing("ana", [used]) == []
    for node in nodes.values():
        await node.store.remove_expired()
    located = await nodes["n2"].locate("ana", [used, unused])
    assert {digest: len(copies) for digest, copies in located.items()} == {used: 2}


async def test_result_expires_only_after_its_download(tmp_path: Path, nursery: trio.Nursery, monkeypatch) -> None:
    monkeypatch.setattr("node.files.exchange.DOWNLOADS_BATCH_S", 0)
    nodes = cluster(tmp_path, Wire(), nursery)
    digest, holders = await nodes["n1"].add("ana", chunks_of(b"result"), is_result=True)
    await nodes["n1"].add("ana", chunks_of(b"result"))
    for name in holders:
        os.utime(nodes[name].store.path("ana", digest), (1, 1))
        restarted = FileStore(tmp_path / name, 10_000, 3600)
        await restarted.remove_expired()
        with pytest.raises(TooLarge, match=f"not downloaded never expire.*`fofoca file rm {digest[7:19]}`"):
            await restarted.add("ana", chunks_of(bytes(10_000)))
    nodes["n3"].mark_downloaded_soon("ana", digest)
    await until(lambda: all(nodes[name].store.expires_unix_s("ana", digest) < time.time() + 3601 for name in holders))
    assert FileStore(tmp_path / "n1", 10_000, 3600).expires_unix_s("ana", digest) == pytest.approx(time.time() + 3600)


async def test_single_copies_are_listed_by_owner_and_node(tmp_path: Path, nursery: trio.Nursery) -> None:
    nodes = cluster(tmp_path, Wire(), nursery)
    await nodes["n1"].add("ana", chunks_of(b"two copies"))
    await nodes["n2"].store.add("ben", chunks_of(b"one copy"))
    assert (await nodes["n1"].single_copies(), await nodes["n1"].single_copies("ana")) == ([("ben", "n2")], [])


async def test_repaired_copy_expires_with_its_source(tmp_path: Path, nursery: trio.Nursery) -> None:
    nodes = cluster(tmp_path, Wire(), nursery)
    digest, (_, second) = await nodes["n1"].add("ana", chunks_of(b"data"))
    nodes[second].store.remove("ana", digest)
    nodes["n1"].store.shorten("ana", digest, expires_unix_s := time.time() + 100)
    await nodes["n1"].copy(f"ana/{digest}", second)
    assert nodes[second].store.expires_unix_s("ana", digest) == pytest.approx(expires_unix_s, abs=1)
    await nodes[second].fetch("ana", digest)
    assert nodes[second].store.expires_unix_s("ana", digest) > expires_unix_s + 3000


async def test_expired_archive_is_not_a_source_for_copies(tmp_path: Path, nursery: trio.Nursery) -> None:
    node = cluster(tmp_path, Wire(), nursery)["n1"]
    digest = await node.store.add("ana", chunks_of(b"data"))
    assert await node.holders(node.needed()) == {f"ana/{digest}": ["n1"]}
    node.store.shorten("ana", digest, time.time() - 1)
    assert await node.holders(node.needed()) == {}


async def test_download_retries_the_only_reachable_copy(tmp_path, nursery, monkeypatch):
    nodes = cluster(tmp_path, Wire(), nursery)
    digest = await nodes["n1"].store.add("ana", chunks_of(b"data"))
    _, stream = await nodes["n2"].open("ana", digest)
    peers = nodes["n2"]._peers
    call = peers.call

    async def fail_once(node, *_):
        monkeypatch.setattr(peers, "call", call)
        raise PeerUnreachable(node, "connection reset")

    monkeypatch.setattr(peers, "call", fail_once)
    assert [chunk async for chunk in stream] == [b"data"]


async def test_archive_that_is_uploaded_again_is_no_longer_expendable(tmp_path: Path, nursery: trio.Nursery) -> None:
    nodes = cluster(tmp_path, Wire(), nursery)
    digest, _ = await nodes["n1"].add("ana", chunks_of(b"argument"))
    await nodes["n1"].locate("ana", [digest], "expend")
    assert await nodes["n1"].missing("ana", [digest]) == []
    assert not any(node.store.expendable("ana") for node in nodes.values())
    assert FileStore(tmp_path / "n1", 45_000, 3600).expendable("ana") == []


async def test_quota_evicts_the_oldest_expendable_archives_that_no_workload_needs(
    tmp_path: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def archives_of(_dependents: object, _owner: str) -> set[str]:
        return {needed}

    monkeypatch.setattr("node.peers.dependents.Dependents.archives_of", archives_of)
    nodes = cluster(tmp_path, Wire(), nursery)
    node = nodes["n1"]
    node.store.quota_bytes = 45_000
    digests = [(await node.add("ana", chunks_of(os.urandom(10_000))))[0] for _ in range(4)]
    ordinary, needed, older, newer = digests
    for age_s, digest in enumerate(reversed(digests)):
        node.store.shorten("ana", digest, time.time() + 3000 - age_s)
    await nodes["n2"].locate("ana", [needed, older, newer], "expend")
    assert FileStore(tmp_path / "n1", 45_000, 3600).expendable("ana") == [needed, older, newer]
    await node.add("ana", chunks_of(os.urandom(10_000)))
    assert set(await node.locate("ana", digests)) == {ordinary, needed, newer}
    await node.add("ana", chunks_of(os.urandom(10_000)))
    with pytest.raises(TooLarge):
        await node.add("ana", chunks_of(os.urandom(10_000)))
    assert set(await node.locate("ana", digests)) == {ordinary, needed}


@pytest.mark.parametrize("alive", [["n2", "n3"], ["n2"]], ids=["silent", "not yet connected"])
async def test_archive_is_gone_only_if_every_host_has_responded(
    tmp_path: Path, nursery: trio.Nursery, alive: list[str]
) -> None:
    wire = Wire()
    files = cluster(tmp_path, wire, nursery)["n1"]
    digest = f"sha256:{'0' * 64}"
    with pytest.raises(NotFound, match="have expired or were removed"):
        await files.fetch("ana", digest)

    hosts = Targets(["n2", "n3"])
    files = FileExchange(files.store, wire.join("n1"), lambda: alive, nursery, hosts=lambda: hosts)
    wire.cut.add("n3")
    with pytest.raises(FilesUnreachable, match=r"absent hosts: n3\."):
        await files.fetch("ana", digest)

"""Tests for key rotation.

All nodes apply key changes in the same order, and write each key to disk before they use it.
"""

import base64
import stat
from dataclasses import dataclass
from pathlib import Path

import pytest
import trio

from cluster import BodyCipher, KeyRing
from node.base.errors import AgentUnreachable, InvalidConfig, InvalidValue, KeysNotInSync
from node.peers.key_rotation import KeyRotation
from node.peers.rpc import Peers
from node.security.keys import ClusterKeys, read_keys, write_keys
from tests.waiting import until

OLD = bytes(32)
NEW = bytes([7]) * 32
OTHER = bytes([9]) * 32


@dataclass
class KeyNode:
    exchange: KeyRotation
    ring: KeyRing
    path: Path
    peers: Peers


class KeyNodes:
    """Nodes with real encryption and key files, on an in-memory network. Nodes in `cut` are unreachable."""

    def __init__(self, directory: Path, *names: str) -> None:
        self.directory = directory
        self.nodes: dict[str, KeyNode] = {}
        self.cut: set[str] = set()
        for name in names:
            self.start(name, ClusterKeys(0, (OLD,)))

    def start(self, name: str, held: ClusterKeys) -> None:
        path = self.directory / name / "key"
        path.parent.mkdir(exist_ok=True)
        write_keys(path, held)
        ring = KeyRing(*held.keys)
        session = f"{name:-<8}".encode()
        peers = Peers(name, BodyCipher(ring, name, session, lambda: 0.0), self)  # type: ignore[arg-type]
        for other, node in self.nodes.items():
            peers.set_member(other, None, other)
            node.peers.set_member(name, None, name)
        exchange = KeyRotation(held, ring, path, peers, lambda: [node for node in self.nodes if node != name])
        self.nodes[name] = KeyNode(exchange, ring, path, peers)

    def __getitem__(self, name: str) -> KeyNode:
        return self.nodes[name]

    async def post(
        self, address: str, body: bytes, timeout_s: float, answer_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        if address in self.cut:
            raise AgentUnreachable(address, "connection refused")
        return await self.nodes[address].peers.handle(body)


@pytest.fixture
def nodes(tmp_path: Path) -> KeyNodes:
    return KeyNodes(tmp_path, "n1", "n2", "n3")


def test_key_file_round_trips_and_stays_private(tmp_path: Path) -> None:
    path = tmp_path / "key"
    path.write_bytes(base64.b64encode(OLD))
    path.chmod(0o600)
    assert read_keys(path) == ClusterKeys(0, (OLD,))
    write_keys(path, ClusterKeys(4, (NEW, OLD)))
    assert read_keys(path) == ClusterKeys(4, (NEW, OLD))
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert [file.name for file in tmp_path.iterdir()] == ["key"]


@pytest.mark.parametrize("count", [0, 2, 9])
def test_key_file_with_no_duplicate_or_too_many_keys_is_rejected(tmp_path: Path, count: int) -> None:
    path = tmp_path / "key"
    path.write_bytes(b"# version 3\n" + (base64.b64encode(OLD) + b"\n") * count)
    path.chmod(0o600)
    with pytest.raises(InvalidConfig, match="1 to 8 lines"):
        read_keys(path)


def test_key_sets_are_ordered_by_version_with_tie_break() -> None:
    assert ClusterKeys(2, (OLD,)) > ClusterKeys(1, (NEW, OLD))
    assert ClusterKeys(2, (NEW,)) > ClusterKeys(2, (OLD,))
    assert NEW.hex() not in repr(ClusterKeys(1, (NEW,)))
    assert repr(NEW) not in repr(ClusterKeys(1, (NEW,)))


async def test_rotation_updates_every_node_and_key_file(nodes: KeyNodes) -> None:
    key_id, table = await nodes["n1"].exchange.add(NEW)
    assert not table.lacking
    await nodes["n2"].exchange.use(key_id)
    table = await nodes["n3"].exchange.remove(table.nodes[0].ids[0])
    assert [row.ids for row in table.nodes] == [(key_id,)] * 3
    for node in nodes.nodes.values():
        assert node.ring.keys == read_keys(node.path).keys == (NEW,)
    await nodes["n1"].exchange.table()


async def test_key_cannot_become_primary_while_live_node_may_lack_it(nodes: KeyNodes) -> None:
    nodes.cut.add("n3")
    key_id, table = await nodes["n1"].exchange.add(None)
    assert table.lacking == ("n3",)
    with pytest.raises(KeysNotInSync, match="n3"):
        await nodes["n1"].exchange.use(key_id)
    assert nodes["n1"].ring.keys[0] == OLD
    nodes.cut.clear()
    await nodes["n1"].exchange.use(key_id)
    assert nodes["n3"].ring.keys[0] != OLD


async def test_key_commands_are_idempotent_and_list_nodes_that_missed_them(nodes: KeyNodes) -> None:
    key_id, before = await nodes["n1"].exchange.add(NEW)
    assert await nodes["n1"].exchange.add(NEW) == (key_id, before)
    used = await nodes["n1"].exchange.use(key_id)
    assert await nodes["n2"].exchange.use(key_id) == used
    old = before.nodes[0].ids[0]
    nodes.cut.add("n3")
    assert (await nodes["n1"].exchange.remove(old)).lacking == ("n3",)
    nodes.cut.clear()
    assert not (await nodes["n1"].exchange.remove(old)).lacking
    assert nodes["n3"].ring.keys == (NEW,)


async def test_removing_primary_key_or_using_invalid_key_is_rejected(nodes: KeyNodes) -> None:
    exchange = nodes["n1"].exchange
    only = (await exchange.table()).nodes[0].ids[0]
    with pytest.raises(InvalidValue, match="Switch to another key first"):
        await exchange.remove(only)
    with pytest.raises(InvalidValue, match="not in the key ring"):
        await exchange.use("ffff")
    with pytest.raises(InvalidValue) as refused:
        await exchange.add(b"short")
    assert "short" not in str(refused.value)


async def test_node_that_missed_key_addition_and_activation_catches_up(nodes: KeyNodes) -> None:
    key_id, _ = await nodes["n1"].exchange.add(NEW)
    await nodes["n1"].exchange.use(key_id)
    nodes.start("n4", ClusterKeys(0, (OLD,)))
    await nodes["n4"].exchange.sync_with("n1")
    assert nodes["n4"].ring.keys == read_keys(nodes["n4"].path).keys == (NEW, OLD)


async def test_outdated_key_ring_never_replaces_newer_one(nodes: KeyNodes) -> None:
    await nodes["n1"].exchange.add(NEW)
    nodes.start("n4", ClusterKeys(0, (OLD, OTHER)))
    await nodes["n4"].exchange.table()
    assert {node.ring.keys for node in nodes.nodes.values()} == {(OLD, NEW)}


async def test_key_change_is_not_applied_if_it_cannot_be_persisted(nodes: KeyNodes) -> None:
    nodes["n2"].path.unlink()
    nodes["n2"].path.parent.rmdir()
    key_id, table = await nodes["n1"].exchange.add(NEW)
    assert table.lacking == ("n2",)
    assert "cannot write" in table.nodes[1].why
    assert nodes["n2"].ring.keys == (OLD,)
    with pytest.raises(KeysNotInSync, match="n2"):
        await nodes["n1"].exchange.use(key_id)
    with pytest.raises(KeysNotInSync, match="cannot write"):
        await nodes["n2"].exchange.add(OTHER)


async def test_concurrent_key_changes_converge_and_loser_gets_error(nodes: KeyNodes) -> None:
    done: dict[str, str] = {}
    lost: list[str] = []

    async def add(name: str, key: bytes) -> None:
        try:
            done[name], _ = await nodes[name].exchange.add(key)
        except KeysNotInSync:
            lost.append(name)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(add, "n1", NEW)
        nursery.start_soon(add, "n2", OTHER)
    table = await nodes["n3"].exchange.table()
    assert not table.lacking
    assert len({row.ids for row in table.nodes}) == 1
    assert set(done) | set(lost) == {"n1", "n2"}
    for key_id in done.values():
        assert key_id in table.nodes[0].ids


async def test_paused_node_syncs_keys_on_message_under_unknown_key(
    nodes: KeyNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("node.peers.key_rotation.REPAIR_INTERVAL_S", 3600.0)
    nodes.cut.add("n3")
    exchange = nodes["n1"].exchange
    await exchange.add(NEW)
    nodes["n1"].ring.replace(NEW, OLD)  # as after `use`, which ignores dead nodes
    nodes.cut.clear()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(nodes["n3"].exchange.run)
        assert (await exchange.table()).lacking == ("n3",)
        await until(lambda: NEW in nodes["n3"].ring.keys)
        nursery.cancel_scope.cancel()

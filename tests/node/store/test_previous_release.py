"""The files and calls of earlier releases, before and after the cluster version rises."""

from __future__ import annotations

import time

import msgspec
import pytest
import trio

from node.agent.earlier_formats import EARLIER_FORMATS
from node.base.host.errors import HostError
from node.store.entries import encode
from node.store.previous_release import PreviousReleaseBridge
from node.store.store import Store
from node.store.suspensions import Suspension, Suspensions
from node.store.token_registry import TokenRegistry
from scheduler.model.cluster_version import CURRENT, ActiveVersion
from tests.node.shell import Wire
from tests.node.store.nodes import eventually, lone_store

ANA = Suspension("ana", True, "olga", 1.0, int(time.time() * 1000))


def upgraded_node(directory, wire, version, others=()):
    peers = wire.join("n1")
    store = Store(directory / "objects.db", peers, lambda: others)
    return store, PreviousReleaseBridge(store, EARLIER_FORMATS, directory, peers, lambda: others, version)


def users_in(data):
    return sorted(each["user"] for each in msgspec.msgpack.decode(data))


async def test_files_are_imported_kept_for_a_rollback_and_deleted_after_the_rise(tmp_path, monkeypatch):
    monkeypatch.setattr("node.store.previous_release.INTERVAL_S", 0.01)
    file, version = tmp_path / "suspensions", ActiveVersion(4)
    file.write_bytes(encode([ANA]))
    store, bridge = upgraded_node(tmp_path, Wire(), version)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(bridge.run)
        await Suspensions(store).change("bo", "olga", suspended=True)
        await eventually(lambda: users_in(file.read_bytes()) == ["ana", "bo"])
        version.rise_to(CURRENT)
    assert not file.exists()
    assert [each.user for each in Suspensions(lone_store(tmp_path / "objects.db")).active()] == ["ana", "bo"]


async def test_changes_flow_both_ways_with_a_node_of_the_previous_release(tmp_path):
    wire, received = Wire(), []
    store, _ = upgraded_node(tmp_path, wire, ActiveVersion(4), ["n2"])
    old = wire.join("n2")

    async def on_suspended(sender, payload):
        received.append(users_in(payload))
        return encode([ANA])

    old.register("users.suspended", on_suspended)
    suspensions, tokens = Suspensions(store), TokenRegistry(None, store)
    assert await suspensions.change("bo", "olga", suspended=True) == []
    assert (received, suspensions.get("ana")) == ([["bo"]], ANA)
    revoked = msgspec.msgpack.encode({"3fa9": 2_000_000_000})
    assert await old.call("n1", "tokens.revoked", revoked, 5.0) == revoked
    assert tokens.is_revoked("3fa9")


def test_damaged_file_is_named(tmp_path):
    (tmp_path / "image_names").write_bytes(b"\xc1 rubbish")
    with pytest.raises(HostError, match="image_names is damaged"):
        upgraded_node(tmp_path, Wire(), ActiveVersion())

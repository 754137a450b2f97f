"""Replicas of a file-backed map skip the exchange if their digests are equal, and drop old tombstones."""

from __future__ import annotations

import time
from pathlib import Path

import trio
import trio.testing

from node.containers.volumes.registry import UserVolume, VolumeRegistry
from node.peers.shared_map import DIGEST_ENTRIES_MIN, EXPIRY_INTERVAL_S, TOMBSTONE_TTL_S, MapExchange
from tests.node.shell import Wire


async def test_equal_replicas_exchange_only_their_digests(tmp_path: Path) -> None:
    wire = Wire()
    first, second = VolumeRegistry(tmp_path / "n1"), VolumeRegistry(tmp_path / "n2")
    exchange = MapExchange(first, "map", wire.join("n1"), lambda: ["n2"])
    MapExchange(second, "map", wire.join("n2"), lambda: ["n1"])
    first.merge(UserVolume("ana", f"v{number}", "n1", 1) for number in range(DIGEST_ENTRIES_MIN))
    assert await exchange.sync_with("n2")
    assert (wire.posts, second.sorted_entries()) == (2, first.sorted_entries())
    assert await exchange.sync_with("n2")
    assert wire.posts == 3
    second.merge([UserVolume("ana", "v0", "n1", 1, created=True)])
    await exchange.sync_with("n2")
    assert first.entries()[0].created


async def test_only_old_tombstones_expire(tmp_path: Path, autojump_clock: trio.testing.MockClock) -> None:
    registry = VolumeRegistry(tmp_path / "n1")
    exchange = MapExchange(registry, "map", Wire().join("n1"), list)
    now_ms, old_ms = int(time.time() * 1000), int((time.time() - TOMBSTONE_TTL_S - 60) * 1000)
    kept = [UserVolume("ana", "old", "n1", old_ms), UserVolume("ana", "just-removed", "", now_ms)]
    await exchange.apply([*kept, UserVolume("ana", "long-removed", "", old_ms)])
    with trio.move_on_after(EXPIRY_INTERVAL_S + 60):
        await exchange.retry_forever()
    await registry.persist()
    assert VolumeRegistry(tmp_path / "n1").entries() == kept

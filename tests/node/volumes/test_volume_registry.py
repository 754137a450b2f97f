"""Tests for the registry of users' volumes: persistence, conflict resolution that agrees on all nodes, and quotas."""

import time
from itertools import permutations
from pathlib import Path

import msgspec
import pytest

from node.base.errors import Busy
from node.volumes.quotas import QuotaEntry, VolumeQuota, VolumeQuotas, quota_refusal
from node.volumes.registry import (
    VOLUMES_MAX,
    VOLUMES_PER_OWNER_MAX,
    UserVolume,
    VolumeRegistry,
)
from scheduler.model.job import Constraint
from scheduler.model.settings import Account, User
from tests.node.store.nodes import lone_store

NOW = int(time.time() * 1000)
FIRST = UserVolume("ana", "data", "n1", NOW + 5)
SECOND = UserVolume("ana", "data", "n2", NOW + 5)
REMOVED = UserVolume("ana", "old", "", NOW + 9)
OLDER = UserVolume("ana", "old", "n3", NOW + 8)


def test_registry_converges_in_any_merge_order() -> None:
    for entries in permutations((FIRST, SECOND, REMOVED, OLDER)):
        registry = VolumeRegistry(lone_store())
        for entry in entries:
            registry.merge([entry])
        assert (registry.node_of("ana", "data"), registry.node_of("ana", "old")) == ("n2", "")
        assert [volume.name for volume in registry.of("ana")] == ["data"]


async def test_entries_and_tombstones_survive_restart(tmp_path: Path) -> None:
    registry = VolumeRegistry(lone_store(tmp_path / "book"))
    await registry.offer([FIRST, REMOVED])
    again = VolumeRegistry(lone_store(tmp_path / "book"))
    again.merge([OLDER])
    assert again.get("ana", "old") is None
    assert again.node_of("ana", "data") == "n1"


def test_per_user_volume_limit_still_allows_removal() -> None:
    registry = VolumeRegistry(lone_store())
    registry.merge(UserVolume("ana", f"v{number}", "n1", 1) for number in range(VOLUMES_PER_OWNER_MAX))
    with pytest.raises(Busy, match="ana has 1000 volumes"):
        registry.next_entry("ana", "more", "n1", 0.0)
    assert registry.next_entry("bo", "more", "n1", 0.0).node == "n1"
    assert registry.next_entry("ana", "v1", "", 0.0).version > 1


def test_deleted_volumes_do_not_count_against_the_limit() -> None:
    registry = VolumeRegistry(lone_store())
    registry.merge([FIRST, *(UserVolume("eve", f"v{number}", "", NOW) for number in range(VOLUMES_MAX))])
    assert registry.next_entry("bo", "new", "n1", 0.0).node == "n1"
    assert registry.is_superseded("eve", f"v{VOLUMES_MAX - 1}", "n1")
    registry.merge(UserVolume(f"user{number}", "data", "n1", 1) for number in range(VOLUMES_MAX - 2))
    registry.check_limits("bo", 1)
    with pytest.raises(Busy, match="the limit is 50,000"):
        registry.check_limits("bo", 2)


def test_volume_created_flag_never_undoes_a_deletion() -> None:
    created = msgspec.structs.replace(FIRST, created=True)
    registry = VolumeRegistry(lone_store())
    registry.merge([FIRST, created, FIRST])
    assert registry.get("ana", "data") == created
    registry.merge([UserVolume("ana", "data", "", FIRST.version + 1), created])
    assert registry.get("ana", "data") is None


def test_superseded_volume_is_renamed_to_unused_name() -> None:
    registry = VolumeRegistry(lone_store())
    registry.merge([FIRST, SECOND, REMOVED, UserVolume("ana", "data-on-n1", "n3", 1)])
    queries = (("data", "n1"), ("data", "n2"), ("old", "n3"), ("unheard-of", "n1"))
    assert [registry.is_superseded("ana", name, node) for name, node in queries] == [True, False, True, False]
    aside = registry.renamed_entry("ana", "data", "n1", ["data", "data-on-n1-2"], 0.0)
    assert (aside.name, aside.node, aside.former_name) == ("data-on-n1-3", "n1", "data")
    registry.merge([aside])
    assert registry.renamed_entry("ana", "data", "n1", ["data", "data-on-n1-2"], 0.0).name == aside.name, (
        "after a crash"
    )


def test_volume_quota_applies_to_its_nodes_and_accounts_and_is_enforced() -> None:
    quotas = VolumeQuotas(lone_store())
    quota = VolumeQuota(size_bytes_max=100 << 20, constraints=(Constraint("ssd"),), accounts=("physics",))
    quotas.merge([QuotaEntry("fast", quota, 1)])
    assert (quotas.for_node({"ssd": ""}), quotas.for_node({"node": "n2"})) == ([quota], [])
    settings = {"account/physics": Account(users=("ana", "bo")), "user/cleo": User(account="physics")}

    def quota_error(owner: str, **taken_mib: int) -> str:
        return quota_refusal([quota], owner, {user: size << 20 for user, size in taken_mib.items()}, settings)

    assert quota_error("ana", ana=49, eve=500) == quota_error("cleo") == ""
    assert "eve has no volume quota" in quota_error("eve")
    assert quota_error("ana", ana=50) == "the volumes of ana there use 50 of 50 MiB"
    assert quota_error("ana", bo=50, cleo=50) == "the volumes of all users there use 100 of 100 MiB"

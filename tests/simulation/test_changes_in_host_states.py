"""Guarantee 13 for every kind of object, in every state of the host through which the objects were created."""

import sys

import pytest
import trio

from cluster.store.quorum import GUARDS
from node.features.backup.volumes.catalogue import STORAGE
from node.store.kinds import Kind as StoredKind
from tests.simulation.cluster import Cluster, HostSpec, simulated
from tests.simulation.edges.power import CONFIG
from tests.simulation.support.objects import (
    BACKUP_POLICIES,
    NAMED_KINDS,
    VERSION_HOLD,
    VOLUMES,
    Changes,
)
from tests.simulation.support.persistent_data import ACCEPT_ALL

pytestmark = pytest.mark.slow

HOST = "n4"
OTHERS = ("n1", "n2", "n3")
SETTLE_S = 30
BUCKET = {"s3_url": "https://s3.example/bucket", "access_key_id": "id", "secret_access_key": "secret"}
CHANGED_HERE = {name for kind in (*NAMED_KINDS, BACKUP_POLICIES, VERSION_HOLD) for name in kind.stored_as}
CHANGED_HERE.add(STORAGE.name)
CHANGED_ELSEWHERE = {
    "cordons": "test_absent_cordons.py",
    "file-removals": "test_removed_files.py",
    "host-power": "test_sleep_under_faults.py",
    "hosts": "test_host_removal.py",
}
"""The kinds that users change only with requests about a host or during its absence, each with its tests."""
WRITTEN_BY_AGENTS = {
    *("backup-shortages", "known-homes", "lenient-defaults", "local-facts", "problem-deliveries", "snapshots"),
    *("backup-layouts", "backup-statuses", "certificate-attempts", "history-expired", "history-removals"),
    *("history-segments", "home-activity", "host-power-homes", "ingress-problems", "ingress-reports"),
    *("operation-parts", "rebalances", "schedule-runs", "usage", "version"),
}
"""The kinds that record facts. No response acknowledges a change of them."""


@simulated
async def test_every_stored_kind_is_covered(cluster: Cluster) -> None:
    """Add a new kind to support/objects.py, or to one of the exceptions above."""
    await cluster.start([HostSpec()])
    modules = [module for name, module in sys.modules.items() if name.startswith("node.")]
    declared = {value.name for module in modules for value in vars(module).values() if isinstance(value, StoredKind)}
    subscribed = cluster.hosts["n1"].base.store.cache._listeners.keys() - {GUARDS}
    assert declared | subscribed == CHANGED_HERE | CHANGED_ELSEWHERE.keys() | WRITTEN_BY_AGENTS


async def send(cluster: Cluster, method: str, path: str, body: dict | None = None) -> dict:
    response = await cluster.request("n1", method, f"/v1/{path}", json=body, headers=ACCEPT_ALL)
    assert response.is_success, response.text
    return response.json()


async def wait_for(cluster: Cluster, field: str, value: object) -> None:
    with trio.fail_after(300):
        while next(node for node in await send(cluster, "GET", "nodes") if node["name"] == HOST)[field] != value:
            await trio.sleep(1)


async def enter(cluster: Cluster, state: str) -> None:
    host = cluster.hosts[HOST]
    match state:
        case "cordoned":
            await send(cluster, "POST", f"nodes/{HOST}/cordon")
        case "draining":
            await send(cluster, "POST", f"nodes/{HOST}/drain")
        case "asleep" | "starting":
            await send(cluster, "POST", "power/sleep", {"nodes": [HOST]})
            await wait_for(cluster, "state", "asleep")
            await trio.sleep(15)
            if state == "starting":
                await send(cluster, "POST", "power/wake", {"nodes": [HOST]})
                await trio.sleep(2)
        case "cut off":
            cluster.network.partition([HOST], OTHERS)
        case "failed":
            host.power_cut()
        case "taken over" | "returning" | "removed":
            host.power_cut()
            await trio.sleep(SETTLE_S)
            if state == "returning":
                host.start()
            elif state == "removed":
                await send(cluster, "DELETE", f"nodes/{HOST}")
                await trio.sleep(SETTLE_S)


async def create_on_host(changes: Changes, *, with_backup: bool) -> None:
    """Create two objects of each kind through HOST, with their data on its disk."""
    for node in OTHERS:
        await send(changes.cluster, "POST", f"nodes/{node}/cordon")
    await trio.sleep(2)
    async with trio.open_nursery() as nursery:
        for number, kind in enumerate(NAMED_KINDS):
            for name in (f"stays{number:02}", f"gone{number:02}"):
                nursery.start_soon(changes.create, HOST, kind, name)
        for name in ("saved1", "saved2"):
            nursery.start_soon(changes.create, HOST, VOLUMES, name)
    for node in OTHERS:
        await send(changes.cluster, "POST", f"nodes/{node}/uncordon")
    await changes.create(HOST, BACKUP_POLICIES, "saved1")
    if not with_backup:
        await changes.remove(HOST, BACKUP_POLICIES, "saved1")
    await changes.create(HOST, VERSION_HOLD, "hold")
    await trio.sleep(10)


async def change_all(changes: Changes, node: str) -> None:
    """Remove one object of each kind, and create another."""
    async with trio.open_nursery() as nursery:
        for number, kind in enumerate(NAMED_KINDS):
            nursery.start_soon(changes.remove, node, kind, f"gone{number:02}")
            nursery.start_soon(changes.create, node, kind, f"later{number:02}")
        if changes.exists[BACKUP_POLICIES, "saved1"]:
            nursery.start_soon(changes.remove, node, BACKUP_POLICIES, "saved1")
        nursery.start_soon(changes.create, node, BACKUP_POLICIES, "saved2")
        nursery.start_soon(changes.remove, node, VERSION_HOLD, "hold")


RUNNING = ("alive", "cordoned", "draining", "cut off")
ABSENT = ("failed", "returning", "removed")
ONLY_WITH_HA = ("asleep", "starting", "taken over")


@pytest.mark.parametrize(
    ("ha", "state"),
    [*((True, state) for state in RUNNING + ABSENT + ONLY_WITH_HA), *((False, state) for state in RUNNING + ABSENT)],
)
@simulated
async def test_only_acknowledged_changes_take_effect(cluster: Cluster, ha: bool, state: str) -> None:
    await cluster.start([HostSpec(config=CONFIG)] * 4, ha=ha)
    await send(cluster, "PUT", "settings/power/default", {"stop_timeout_s": 5})
    changes = Changes(cluster)
    await changes.prepare()
    await create_on_host(changes, with_backup=state not in ("asleep", "starting"))  # Backups keep a host awake.
    assert changes.refusals == []
    assert await changes.differences(["n1"]) == []

    await enter(cluster, state)
    node = HOST if state in RUNNING else "n1"
    await change_all(changes, node)
    has_bucket = await changes.outcome(node, ("PUT", "backup-storage", {"json": BUCKET}))
    await trio.sleep(SETTLE_S)
    is_lost = state == "removed" and not ha  # No list names a removed host, and no node has taken over its ledger.
    if state != "cut off" and not is_lost:
        assert await changes.differences(["n1"], HOST) == []
    cluster.heal()
    await trio.sleep(SETTLE_S)
    assert await changes.differences(["n1", HOST]) == []
    for host in cluster.hosts.values():
        host.power_cut()
    cluster.heal()
    await trio.sleep(SETTLE_S)
    assert await changes.differences(["n1", HOST]) == []
    stored = {record.key.partition("/")[0] for record in cluster.hosts["n1"].base.store.cache.replica.records()}
    assert CHANGED_HERE - stored <= {STORAGE.name}
    assert has_bucket in (None, STORAGE.name in stored)  # No route shows this setting.

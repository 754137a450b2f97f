"""Backups resume without an operator after a repository is damaged, full or lost, and the history survives."""

import shutil

import pytest
import trio

from node.features.backup.volumes import copies, maintenance
from node.features.backup.volumes.capture import Capture
from node.features.backup.volumes.catalogue import BackupCatalogue
from node.features.backup.volumes.restic import Restic
from tests.simulation.cluster import simulated
from tests.simulation.support.backups import Volume, repositories_of


def damage(cluster, node, directory="data"):
    (repository,) = repositories_of(cluster, node)
    for path in (repository / directory).rglob("?" * 64):
        if directory == "data":
            path.write_bytes(b"damage")
        else:
            path.unlink()


@pytest.mark.parametrize(("position", "directory"), [(0, "data"), (1, "data"), (0, "snapshots")])
@simulated
async def test_daily_verification_repairs_one_copy_from_the_other(cluster, position, directory):
    volume = await Volume.create(cluster, 3)
    before = await volume.back_up("one")
    damaged = before["nodes"][position]
    damage(cluster, damaged, directory)
    cluster.jump_wall_clock(86_400)
    await trio.sleep(15)
    after = await volume.policy()
    assert (after["state"], after["note"]) == ("ok", f"damage on {damaged} was repaired")
    assert after["verified_unix_s"] > before["verified_unix_s"]
    cluster.hosts[before["nodes"][1 - position]].destroy()
    await trio.sleep(30)
    assert await volume.history() == ["one"]


@simulated
async def test_older_backup_that_the_first_copy_has_lost_returns_from_the_second(cluster):
    volume = await Volume.create(cluster, 3)
    first, _ = (await volume.back_up("one"))["nodes"]
    (repository,) = repositories_of(cluster, first)
    (oldest,) = (repository / "snapshots").iterdir()
    await volume.back_up("two")
    oldest.unlink()
    assert (await volume.back_up("three"))["note"] == f"damage on {first} was repaired"
    assert await volume.history() == ["one", "two", "three"]


@pytest.fixture
def prunes(monkeypatch):
    """The snapshots that each prune has deleted."""
    calls = []
    prune = Restic.prune

    async def record(restic, snapshots):
        calls.append(snapshots)
        await prune(restic, snapshots)

    monkeypatch.setattr(Restic, "prune", record)
    return calls


@simulated
async def test_prune_waits_for_an_expired_backup_or_many_leftovers(cluster, prunes, monkeypatch):
    volume = await Volume.create(cluster, 2)
    await volume.back_up("one")
    await volume.back_up("two")
    assert prunes == [[]]
    cluster.jump_wall_clock(400 * 86_400)
    await volume.back_up("three")
    assert len(prunes) == 2
    assert "one" not in await volume.history()
    monkeypatch.setattr(maintenance, "LEFTOVERS_MAX", -1)
    await volume.back_up("four")
    assert len(prunes) == 3


@simulated
async def test_backup_after_an_interrupted_one_prunes(cluster, prunes):
    volume = await Volume.create(cluster, 2)
    await volume.back_up("one")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Restic, "complete", lambda *_: trio.sleep_forever())
        status = await volume.request("POST", "/v1/volumes/data/transfers", {"kind": "backup"})
        await trio.sleep(10)
        await cluster.request(volume.node, "DELETE", f"/v1/nodes/{volume.node}/transfers/{status['id']}", user="ana")
    await trio.sleep(5)
    await volume.back_up("two")
    assert [len(snapshots) for snapshots in prunes] == [0, 1]


@simulated
async def test_copy_that_has_missed_a_prune_loses_the_expired_backup_later(cluster):
    volume = await Volume.create(cluster, 3)
    _, second = (await volume.back_up("one"))["nodes"]
    await volume.back_up("two")
    cluster.hosts[second].power_cut()
    await trio.sleep(30)
    cluster.jump_wall_clock(400 * 86_400)
    await volume.back_up("three")
    cluster.heal()
    await trio.sleep(45)
    stored = [
        sorted(path.name for path in cluster.hosts[node].data_dir.glob("backups/*/snapshots/*"))
        for node in (await volume.back_up("four"))["nodes"]
    ]
    assert stored[0] == stored[1]


@simulated
async def test_loss_of_all_copies_is_reported_despite_an_earlier_repair(cluster):
    volume = await Volume.create(cluster, 3)
    damage(cluster, (await volume.back_up("one"))["nodes"][0])
    for node in (await volume.back_up("two"))["nodes"]:
        shutil.rmtree(*repositories_of(cluster, node))
    await trio.sleep(90)
    assert (await volume.back_up("three"))["note"].endswith("were lost")
    assert "were lost" in (await cluster.request(volume.node, "GET", "/v1/events", user="ana")).text


@simulated
async def test_damaged_only_copy_is_replaced_and_expires_later(cluster):
    volume = await Volume.create(cluster, 2)
    (node,) = (await volume.back_up("one"))["nodes"]
    damage(cluster, node)
    assert await volume.history() == [None]
    assert (await volume.policy())["state"] == "failing"
    await trio.sleep(20)
    assert (await volume.policy())["state"] == "ok"
    assert await volume.history() == [None, "one"]
    cluster.jump_wall_clock(30 * 86_400)
    await volume.back_up("two")
    assert len(repositories_of(cluster, node)) == 1


@simulated
async def test_history_survives_successive_failures_of_both_hosts(cluster):
    volume = await Volume.create(cluster, 3)
    first, second = (await volume.back_up("one"))["nodes"]
    cluster.hosts[first].power_cut()
    await trio.sleep(30)
    assert (await volume.policy())["note"] == f"{first} is unreachable"
    assert (await volume.back_up("two"))["nodes"] == [second]
    cluster.heal()
    await trio.sleep(45)
    assert (await volume.policy())["nodes"] == [second, first]
    cluster.hosts[second].destroy()
    await trio.sleep(30)
    assert await volume.history() == ["one", "two"]


@simulated
async def test_backups_continue_in_a_new_repository_while_both_copies_are_down(cluster):
    volume = await Volume.create(cluster, 5)
    await trio.sleep(30)
    for node in (await volume.back_up("one"))["nodes"]:
        cluster.hosts[node].stop()
    await trio.sleep(30)
    assert (await volume.back_up("two"))["note"].startswith("earlier backups are on")
    cluster.heal()
    await trio.sleep(45)
    assert await volume.history() == ["one", "two"]


@simulated
async def test_repository_leaves_a_full_disk(cluster):
    volume = await Volume.create(cluster, 4)
    full = (await volume.back_up("one"))["repository"]
    cluster.hosts[full].disk.is_full = True
    volume.file().write_text("two")
    assert await volume.transfer(kind="backup")
    policy = await volume.back_up("two")
    assert (policy["state"], len(set(policy["nodes"]) - {full})) == ("ok", 2)
    assert await volume.history() == ["one", "two"]


@simulated
async def test_missing_repository_is_reported_while_the_host_of_its_volume_is_lost(cluster):
    volume = await Volume.create(cluster, 2)
    (node,) = (await volume.back_up("one"))["nodes"]
    cluster.hosts[volume.node].destroy()
    volume.node = node
    (repository,) = repositories_of(cluster, node)
    aside = shutil.move(repository, repository.parents[1] / "aside")
    await trio.sleep(30)
    (listed,) = await volume.request("GET", "/v1/volumes")
    assert (listed["backup"], listed["backup_unix_s"]) == ("failing", None)
    shutil.move(aside, repository)
    await trio.sleep(20)
    assert (await volume.policy())["state"] == "ok"


@simulated
async def test_set_aside_volume_is_a_single_copy_and_the_build_cache_is_not(cluster):
    volume = await Volume.create(cluster, 2)
    backup = (await volume.back_up("one"))["latest"]["id"]
    for name in ("build-cache", "other", ""):
        assert await volume.transfer(kind="restore", backup=backup, to=name) == ""
    assert len(await volume.request("GET", "/v1/volumes")) == 4
    single = await volume.request("GET", "/v1/cluster/single-copies")
    set_aside, other = (copy["name"] for copy in single if copy["kind"] == "volume")
    assert (set_aside.startswith("ana/data-"), other) == (True, "ana/other")
    assert 'fofoca_volumes{backup="none"} 1.0' in (await cluster.request("n1", "GET", "/metrics")).text


@simulated
async def test_backup_after_damage_is_whole_and_the_damaged_one_stays_marked(cluster):
    volume = await Volume.create(cluster, 4)
    for node in (await volume.back_up("one"))["nodes"]:
        damage(cluster, node)
    policy = await volume.back_up("one")
    assert volume.warnings == ["earlier backups are damaged"]
    assert await volume.history() == [None, "one"]
    assert sum(len(repositories_of(cluster, node)) for node in cluster.hosts) == 4
    backups = await volume.request("GET", "/v1/volumes/data/backups")
    assert [backup["is_damaged"] for backup in backups] == [True, False]

    for options, advice in (({"backup": backups[0]["id"]}, "--partial"), ({"to": "../x"}, '"field":"to"')):
        body = {"volumes": ["data"], **options}
        refusal = await cluster.request("n1", "POST", "/v1/volume-restores", user="ana", json=body)
        assert refusal.is_client_error
        assert advice in refusal.text

    node = policy["nodes"][0]
    repaired = f"damage on {node} was repaired"
    for kind in ("verify", "backup"):
        next(cluster.hosts[node].data_dir.glob(f"backups/{policy['repository_id']}/data/*/*")).unlink()
        assert await volume.transfer(kind=kind) == ""
        assert volume.warnings == [repaired]
    assert (await volume.policy())["note"] == f"{repaired}; earlier backups are damaged"
    assert repaired in str(await volume.request("GET", "/v1/events"))


@simulated
async def test_backup_does_not_verify_a_repository_whose_files_were_only_touched(cluster):
    volume = await Volume.create(cluster, 2)
    before = await volume.back_up("one")
    next(cluster.hosts[before["repository"]].data_dir.glob("backups/*/data/*/*")).touch()
    assert (await volume.back_up("two"))["verified_unix_s"] == before["verified_unix_s"]


@simulated
async def test_restarted_agent_completes_the_second_copy_of_an_interrupted_backup(cluster):
    volume = await Volume.create(cluster, 3)
    first, _ = (await volume.back_up("one"))["nodes"]
    volume.file().write_text("two")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(copies, "synchronize", lambda *_, **__: trio.sleep_forever())
        await volume.request("POST", "/v1/volumes/data/transfers", {"kind": "backup"})
        await trio.sleep(10)
        cluster.hosts[volume.node].crash()
    await trio.sleep(1)
    cluster.heal()
    await trio.sleep(45)
    cluster.hosts[first].destroy()
    await trio.sleep(30)
    assert await volume.history() == ["one", "two"]


@pytest.mark.parametrize("is_scheduled_again", [False, True])
@simulated
async def test_backup_stops_if_the_backups_are_deleted_meanwhile(cluster, monkeypatch, is_scheduled_again):
    volume = await Volume.create(cluster, 2)
    set_layout = BackupCatalogue.set_layout

    async def set_layout_and_delete(catalogue, key, layout):
        await set_layout(catalogue, key, layout)
        monkeypatch.undo()
        with trio.CancelScope(shield=True):  # The backup continues until its next checkpoint.
            await catalogue.remove(key)
            if is_scheduled_again:
                await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})

    monkeypatch.setattr(BackupCatalogue, "set_layout", set_layout_and_delete)

    assert "were deleted" in await volume.transfer(kind="backup")

    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
    await trio.sleep(5)
    assert (await volume.policy())["state"] != "failing"
    await volume.back_up("new")
    assert await volume.history() == ["new"]


@simulated
async def test_new_schedule_does_not_wait_for_a_deleted_backup_or_inherit_its_failure(cluster, monkeypatch):
    volume = await Volume.create(cluster, 3)
    await volume.back_up("old")
    monkeypatch.setattr(Capture, "run_before", lambda *_: trio.sleep(300))
    await volume.request("PATCH", "/v1/volumes/data/backups", {"before": "sleep 300"})

    async def start_over():
        await trio.sleep(10)
        await volume.request("DELETE", "/v1/volumes/data/backups")
        volume.file().write_text("new")
        await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 3600})
        await trio.sleep(20)
        assert (await volume.policy())["state"] == "ok"

    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_over)
        assert "were deleted" in await volume.transfer(kind="backup")
    assert await volume.history() == ["new"]

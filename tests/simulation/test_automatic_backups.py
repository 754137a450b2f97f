"""Volumes are backed up without any command, within a share of the disk, and survive the loss of their host."""

import random
import shutil

import pytest
import trio

from cluster import automatic_backups as rules
from node.features.backup.volumes import shortfalls
from node.features.backup.volumes.catalogue import BackupCatalogue
from scheduler.model.cluster_version import CURRENT
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.edges.disk import BLOCK_BYTES, BLOCKS
from tests.simulation.edges.power import CONFIG
from tests.simulation.edges.programs import SimulatedRestic, SimulatedView
from tests.simulation.support.backups import Volume, repositories_of

QUOTA = {"files": {"own_volumes_bytes": 1 << 30}}
BACKUP = {"kind": "backup"}
SPEC = HostSpec(config=QUOTA)
DISK_BYTES = BLOCKS * BLOCK_BYTES


@pytest.fixture
def reported(monkeypatch):
    """Return a function that lists the kinds and reasons of the shortfalls, as the host n1 sees them."""
    catalogues = {}
    initialize = BackupCatalogue.__init__

    def remember(catalogue, **arguments):
        initialize(catalogue, **arguments)
        catalogues[catalogue.node] = catalogue

    monkeypatch.setattr(BackupCatalogue, "__init__", remember)
    return lambda: [(shortfall.kind, shortfall.reason) for shortfall in shortfalls.find(catalogues["n1"])]


async def use(cluster, text, name="data"):
    """Let a task create a volume on n1, and write to it."""
    volume = Volume(cluster)
    files = {"volumes": [{"name": "own", "folder": name, "target": "/data"}]}
    job = {"argv": ["exit", "0"], "image": IMAGE, "files": files, "constraints": ["node=n1"]}
    await volume.request("POST", "/v1/jobs", job)
    await trio.sleep(5)
    volume.file(name).write_text(text)
    cluster.hosts["n1"].disk.sync_tree(volume.file(name).parent)
    return volume


async def backed_up(cluster, host_count, spec=SPEC, text="one"):
    await cluster.start([spec] * host_count, ha=host_count > 2)
    volume = await use(cluster, text)
    await trio.sleep(100)
    assert (await volume.policy())["state"] == "ok"
    return volume


async def next_day(cluster, days=1):
    cluster.jump_wall_clock(days * rules.DAY_S)
    await trio.sleep(30)


async def policies(volume):
    return {policy["name"]: policy for policy in await volume.request("GET", "/v1/volume-backups")}


async def contents(volume, name="data"):
    """Return the start of each backup's file, without leaving a volume that would get backups itself."""
    texts = []
    for backup in await volume.request("GET", f"/v1/volumes/{name}/backups"):
        await restore(volume, volumes=[name], backup=backup["id"], to="copy")
        (copy,) = (listed for listed in await volume.request("GET", "/v1/volumes") if listed["name"] == "copy")
        texts.append((volume.cluster.hosts[copy["node"]].data_dir / "volumes/ana/copy/file").read_text()[:5].strip())
        await volume.request("DELETE", "/v1/volumes/copy")
    return texts


async def restore(volume, **body):
    operation = await volume.request("POST", "/v1/volume-restores", body)
    while operation["state"] not in ("succeeded", "failed"):
        await trio.sleep(1)
        operation = await volume.request("GET", f"/v1/operations/{operation['id']}")
    assert operation["state"] == "succeeded", operation


@pytest.mark.parametrize(("host_count", "seed"), [(2, 0), (2, 1), (3, 2)])
@simulated
async def test_volume_survives_power_cuts_and_the_loss_of_its_host(cluster, host_count, seed):
    rng = random.Random(seed)
    await cluster.start([SPEC] * host_count, ha=host_count > 2)
    volume = await use(cluster, "rows")
    with trio.fail_after(90):
        while not await policies(volume):
            await trio.sleep(0.5)
    await trio.sleep(rng.uniform(0, 4))
    for host in rng.sample(list(cluster.hosts.values()), rng.randint(1, host_count)):
        host.power_cut()
    cluster.heal()
    await trio.sleep(30)
    with trio.fail_after(300):
        while not (await volume.policy())["latest"]:
            await trio.sleep(1)
    cluster.hosts["n1"].destroy()
    volume.node = "n2"
    await trio.sleep(30)
    assert (await cluster.request("n2", "GET", "/v1/volume-backups", user="eve")).json() == []
    assert (await cluster.request("n2", "GET", "/v1/volumes/data/backups?owner=ana", user="eve")).status_code == 403
    await restore(volume, lost_host="n1")
    volume.node = (await volume.request("GET", "/v1/volumes"))[0]["node"]
    assert volume.file().read_text() == "rows"


@simulated
async def test_volume_that_is_missing_on_its_host_is_reported_and_restored(cluster, reported):
    volume = await backed_up(cluster, 2)
    shutil.rmtree(volume.file().parent)
    await trio.sleep(30)
    assert "run `fofoca volume restore data`" in reported()[0][1]
    await restore(volume, lost_host="n1")
    await trio.sleep(30)
    assert (volume.file().read_text(), reported()) == ("one", [])


@simulated
async def test_missing_volume_without_a_backup_is_a_problem(cluster):
    await cluster.start([SPEC] * 2)
    volume = await use(cluster, "rows")
    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
    shutil.rmtree(volume.file().parent)
    await trio.sleep(60)
    (problem,) = (await cluster.request("n2", "GET", "/v1/cluster/problems", user="ana")).json()
    assert (problem["kind"], problem["instruction"].split(",")[0]) == ("volume-lost", "Mount its disk")


@simulated
async def test_backups_begin_when_the_cluster_version_permits_them(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(rules, "SINCE", CURRENT + 1)
        await cluster.start([SPEC] * 2)
        volume = await use(cluster, "one")
        await trio.sleep(100)
        assert (await cluster.request("n1", "POST", "/v1/volumes/data/transfers", user="ana", json=BACKUP)).is_error
        assert await policies(volume) == {}
    await trio.sleep(100)
    assert await contents(volume) == ["one"]


@simulated
async def test_set_aside_volume_is_backed_up_once_a_task_uses_it(cluster):
    await cluster.start([SPEC] * 2)
    volume = await use(cluster, "one")
    assert await volume.transfer(**BACKUP) == ""
    await restore(volume, volumes=["data"])
    await trio.sleep(100)
    assert list(await policies(volume)) == ["data"]
    files = {"volumes": [{"name": "own", "folder": "data-on-n1", "target": "/data"}]}
    await volume.request("POST", "/v1/jobs", {"argv": ["sleep", "3600"], "image": IMAGE, "files": files})
    await trio.sleep(100)
    assert await contents(volume, "data-on-n1") == ["one"]


@simulated
async def test_returning_host_does_not_replace_a_schedule_that_it_has_missed(cluster):
    await cluster.start([SPEC] * 2)
    volume = await use(cluster, "one")
    cluster.hosts["n1"].stop()
    volume.node = "n2"
    await trio.sleep(10)
    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
    cluster.heal()
    await trio.sleep(120)
    assert (await volume.policy())["every_s"] == 0


@simulated
async def test_single_host_is_reported_until_a_host_with_a_disk_joins(cluster, reported):
    await cluster.start([SPEC, HostSpec(config=QUOTA | {"node": {"diskless": True}})])
    volume = await use(cluster, "one")
    await trio.sleep(100)
    assert (await policies(volume), reported()) == ({}, [("impossible", "no other host can store a backup")])
    await cluster.add_host(SPEC).wait_ready()
    await trio.sleep(100)
    assert ((await volume.policy())["nodes"], reported()) == (["n3"], [])


@simulated
async def test_unchanged_volume_is_skipped_and_retains_its_history(cluster, reported):
    volume = await backed_up(cluster, 2)
    first = (await volume.policy())["latest"]
    await next_day(cluster, days=30)
    assert ((await volume.policy())["latest"], reported()) == (first, [])
    volume.file().write_text("two")
    await next_day(cluster)
    assert await contents(volume) == ["one", "two"]


@simulated
async def test_backup_follows_a_move_a_drain_and_the_loss_of_its_host(cluster):
    await cluster.start([SPEC] * 4)
    volume = await use(cluster, "one")
    await trio.sleep(100)
    assert (await volume.policy())["nodes"] == ["n2"]
    assert await volume.transfer(kind="move", node="n2") == ""
    await trio.sleep(30)
    assert ((await volume.policy())["nodes"], repositories_of(cluster, "n2")) == (["n1"], [])
    volume.node = "n2"
    assert (await cluster.request("n2", "POST", "/v1/nodes/n1/drain")).is_success
    await trio.sleep(30)
    assert (await volume.policy())["nodes"] == ["n3"]
    cluster.hosts["n3"].destroy()
    await trio.sleep(30)
    assert (await volume.policy())["state"] == "late"
    removal = await cluster.request("n2", "DELETE", "/v1/nodes/n3", headers={"x-fofoca-consent": "running-writers"})
    assert removal.is_success, removal.text
    await trio.sleep(30)
    assert ((await volume.policy())["nodes"], await contents(volume)) == (["n4"], ["one"])


@simulated
async def test_backup_waits_for_a_reboot_but_not_for_a_failed_host(cluster):
    await cluster.start([SPEC] * 3)
    volume = await use(cluster, "one")
    await trio.sleep(100)
    cluster.hosts["n2"].destroy()
    await trio.sleep(500)
    assert (await volume.policy())["nodes"] == ["n2"]
    await trio.sleep(150)
    policy = await volume.policy()
    assert (policy["nodes"], policy["state"]) == (["n3"], "ok")


@simulated
async def test_backups_of_a_deleted_volume_stay_apart_from_its_successor_and_expire(cluster):
    volume = await backed_up(cluster, 2)
    await volume.request("DELETE", "/v1/volumes/data")
    await use(cluster, "new")
    await trio.sleep(100)
    _, earlier = await policies(volume)
    assert (await contents(volume), await contents(volume, earlier)) == (["new"], ["one"])
    await volume.request("DELETE", "/v1/volumes/data")
    await next_day(cluster, days=0.1)
    await next_day(cluster, days=6)
    assert len(await policies(volume)) == 2
    await restore(volume, volumes=["data"], node="n1")
    await next_day(cluster, days=2)
    assert (list(await policies(volume)), len(repositories_of(cluster, "n2"))) == (["data"], 1)
    assert set(await contents(volume)) == {"new"}


@pytest.mark.parametrize("has_schedule", [False, True])
@simulated
async def test_lost_volume_does_not_get_the_backup_of_its_deleted_namesake(cluster, has_schedule):
    volume = await backed_up(cluster, 2)
    if has_schedule:
        await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 3600})
    await volume.request("DELETE", "/v1/volumes/data")
    await use(cluster, "new")
    cluster.hosts["n1"].destroy()
    volume.node = "n2"
    await trio.sleep(30)
    assert "has no backup" in str(await volume.request("GET", "/v1/cluster/problems"))
    for selection in ({"lost_host": "n1"}, {"volumes": ["data"]}):
        with pytest.raises(AssertionError, match="a deleted volume of that name"):
            await restore(volume, **selection)
    backups = await volume.request("GET", "/v1/volumes/data/backups")
    await restore(volume, volumes=["data"], backup=backups[-1]["id"])
    assert volume.file().read_text() == "one"


@simulated
async def test_volume_whose_backup_is_on_its_own_host_has_no_second_copy(cluster):
    volume = await backed_up(cluster, 2)
    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 3600})
    cluster.hosts["n1"].power_cut()
    volume.node = "n2"
    await trio.sleep(30)
    await restore(volume, lost_host="n1")

    async def single_copies():
        copies = await volume.request("GET", "/v1/cluster/single-copies")
        return [copy["name"] for copy in copies if copy["kind"] == "volume" and not copy["backup_unix_s"]]

    assert await single_copies() == ["ana/data"]
    cluster.heal()
    await trio.sleep(300)
    assert await single_copies() == ["ana/data-on-n1"]


@simulated
async def test_expiry_waits_for_the_host_that_has_the_files(cluster):
    volume = await backed_up(cluster, 2)
    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
    await volume.request("DELETE", "/v1/volumes/data")
    cluster.hosts["n2"].stop()
    await trio.sleep(30)
    await next_day(cluster, days=8)
    assert len(await policies(volume)) == 1
    cluster.heal()
    await trio.sleep(45)
    assert (await policies(volume), repositories_of(cluster, "n2")) == ({}, [])


@simulated
async def test_opt_out_stops_the_backups_and_ends_with_its_volume(cluster, reported):
    volume = await backed_up(cluster, 2)
    await volume.request("PATCH", "/v1/volumes/data/backups", {"every_s": 0})
    await next_day(cluster, days=8)
    await trio.sleep(70)
    assert (list(await policies(volume)), repositories_of(cluster, "n2"), reported()) == (["data"], [], [])
    await volume.request("DELETE", "/v1/volumes/data")
    await use(cluster, "new")
    await trio.sleep(110)
    assert await contents(volume) == ["new"]


@simulated
async def test_backups_on_hosts_remain_while_a_new_bucket_fails(cluster, reported):
    volume = await backed_up(cluster, 2)
    bucket = {"s3_url": "https://s3.example/bucket", "access_key_id": "id", "secret_access_key": "secret"}
    assert (await cluster.request("n1", "PUT", "/v1/backup-storage", json=bucket)).is_success
    await trio.sleep(100)
    await next_day(cluster, days=8)
    assert reported() == [("failing", "restic failed: Fatal: the S3 server is unreachable")]
    _, earlier = await policies(volume)
    assert await contents(volume, earlier) == ["one"]


@simulated
async def test_own_schedule_continues_the_history_at_once_and_outlives_its_volume(cluster):
    volume = await backed_up(cluster, 3)
    volume.file().write_text("two")
    policy = await volume.request("PATCH", "/v1/volumes/data/backups", {})
    assert (policy["is_automatic"], policy["every_s"], policy["keep"]) == (False, 3600, "24h,7d,4w")
    await trio.sleep(20)
    await volume.request("DELETE", "/v1/volumes/data")
    await trio.sleep(20)
    await next_day(cluster, days=8)
    assert (len((await volume.policy())["nodes"]), await contents(volume)) == (2, ["one", "two"])


@simulated
async def test_full_share_takes_old_backups_of_all_volumes_and_then_fails(cluster, monkeypatch, reported):
    monkeypatch.setattr(rules, "DISK_SHARE", 500_000 / DISK_BYTES)
    volume = await backed_up(cluster, 2, text="one".ljust(100_000))
    for text in ("two", "three", "four"):
        await volume.back_up(text.ljust(100_000))
    await use(cluster, "other".ljust(200_000), "other")
    await trio.sleep(200)
    assert (await contents(volume), await contents(volume, "other")) == (["three", "four"], ["other"])
    await use(cluster, "huge".ljust(600_000), "huge")
    await trio.sleep(200)
    ((kind, reason),) = reported()
    assert (kind, "automatic backups have used their" in reason) == ("failing", True)
    assert (await contents(volume), await contents(volume, "other")) == (["four"], ["other"])
    await volume.request("PATCH", "/v1/volumes/huge/backups", {})
    await trio.sleep(20)
    assert reported() == []


@simulated
async def test_backups_give_way_to_tasks_before_the_disk_is_low(cluster, reported):
    volume = await backed_up(cluster, 2)
    await volume.back_up("two")
    cluster.hosts["n2"].disk.written_bytes["task"] = int(DISK_BYTES * 0.46)
    await trio.sleep(40)
    assert await contents(volume) == ["two"]
    volume.file().write_text("three")
    await next_day(cluster)
    assert "of its disk free" in reported()[0][1]
    assert await contents(volume) == ["two"]


@pytest.mark.parametrize("step", ["scan", "capture"])
@simulated
async def test_move_interrupts_a_backup_instead_of_being_refused(cluster, monkeypatch, step):
    await cluster.start([SPEC] * 2)
    volume = await use(cluster, "one")
    has_begun = trio.Event()

    async def slow(_view):
        has_begun.set()
        await trio.sleep(50)

    with monkeypatch.context() as patch:
        patch.setattr(SimulatedView, step, slow)
        with trio.fail_after(100):
            await has_begun.wait()
    assert await volume.transfer(kind="move", node="n2") == ""
    await trio.sleep(40)
    assert ((await volume.policy())["nodes"], await contents(volume)) == (["n1"], ["one"])


@simulated
async def test_export_postpones_a_backup_without_a_failure(cluster, monkeypatch, reported):
    volume = await backed_up(cluster, 2)
    volume.file().write_text("two")
    monkeypatch.setattr("node.volumes.transfers.pack", lambda *_: trio.sleep_forever())
    await volume.request("POST", "/v1/volumes/data/transfers", {"kind": "export"})
    await next_day(cluster)
    assert reported() == []
    await trio.sleep(90)
    assert await contents(volume) == ["one", "two"]


@simulated
async def test_host_without_restic_is_reported(cluster, monkeypatch, reported):
    monkeypatch.delattr(SimulatedRestic, "_execute")
    monkeypatch.setattr("node.host.bundled_programs.find", lambda *_: None)
    await cluster.start([SPEC] * 2)
    await use(cluster, "one")
    await trio.sleep(100)
    assert reported() == [("failing", "restic is not installed on the node. Install the package restic")]


@pytest.mark.slow
@simulated
async def test_hosts_sleep_between_backups_and_wake_for_them(cluster, reported):
    await cluster.start([HostSpec(config=CONFIG | QUOTA)] * 4, ha=True)
    volume = await use(cluster, "one")
    for node in ("n2", "n3"):
        await cluster.request("n1", "POST", f"/v1/nodes/{node}/cordon")
    await trio.sleep(100)
    assert (await volume.policy())["nodes"] == ["n4"]
    response = await cluster.request("n1", "POST", "/v1/power/sleep", json={"nodes": ["n4"]})
    assert response.is_success, response.text
    await trio.sleep(800)
    assert (cluster.hosts["n4"].is_powered, reported(), (await volume.policy())["nodes"]) == (False, [], ["n4"])
    volume.file().write_text("two")
    await next_day(cluster)
    await trio.sleep(200)
    assert ((await volume.policy())["nodes"], await contents(volume)) == (["n4"], ["one", "two"])

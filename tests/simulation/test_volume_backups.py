"""A volume's backup survives faults and the loss of the volume's host."""

import random

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated


async def as_owner(cluster, node, method, path, body=None):
    response = await cluster.request(node, method, path, user="ana", json=body)
    assert response.is_success, response.text
    return response.json()


def file_on(host):
    return host.data_dir / "volumes" / "ana" / "data" / "file"


@pytest.mark.parametrize("seed", range(3))
@simulated
async def test_interrupted_backup_is_repeated_and_restored_on_another_host(cluster, seed):
    rng = random.Random(seed)
    await cluster.start([HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})] * 3, ha=True)
    files = {"volumes": [{"name": "own", "folder": "data", "target": "/data"}]}
    await as_owner(cluster, "n1", "POST", "/v1/jobs", {"argv": ["exit", "0"], "image": IMAGE, "files": files})
    await trio.sleep(5)
    holder = cluster.hosts[cluster.runs()[0].host]
    file_on(holder).write_text("data")
    holder.disk.sync_tree(file_on(holder).parent)
    await as_owner(cluster, "n1", "PATCH", "/v1/volumes/data/backups", {"every_s": 60, "auto_restore_s": 60})
    await trio.sleep(rng.uniform(0, 3))
    for host in rng.sample(list(cluster.hosts.values()), rng.randint(1, 3)):
        host.power_cut()
    cluster.heal()
    await trio.sleep(15)
    with trio.fail_after(600):
        while not (await as_owner(cluster, "n1", "GET", "/v1/volume-backups"))[0]["latest"]:
            await trio.sleep(5)
    holder.destroy()
    others = [host for host in cluster.hosts.values() if host is not holder]
    with trio.fail_after(300):
        while not (restored := [host for host in others if file_on(host).exists()]):
            await trio.sleep(1)
    restored[0].power_cut()
    cluster.heal()
    await trio.sleep(45)
    (volume,) = await as_owner(cluster, others[0].name, "GET", "/v1/volumes")
    assert volume["node"] != holder.name
    assert file_on(cluster.hosts[volume["node"]]).read_text() == "data"

"""A new cluster is strict and has volumes, and an upgraded one keeps its choices."""

import pytest
import trio

from node.agent import own_data
from node.agent.data_directory import DataDirectory
from node.images.errors import ImageError
from node.volumes import implied
from tests.node.images.packing import docker_archive, entry, tar
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL, SERVER, send

DATABASE = SERVER | {"image": "postgres"}


async def strict_hosts(cluster):
    """Return the hosts that lower the stop grace period of a user's job."""
    strict = []
    for name in cluster.hosts:
        job = await send(cluster, "POST", "jobs", SERVER | {"stop_grace_s": 99}, node=name)
        if any("lowered to 30" in warning for warning in job.get("warnings", ())):
            strict.append(name)
    return strict


async def restart_as_upgraded(host):
    host.crash()
    DataDirectory(host.data_dir).strictness.unlink()
    host.start()
    await host.wait_ready()


async def import_database(cluster, content=b"a database"):
    image = docker_archive([tar(entry("bin/sh", content))], Volumes={"/data": {}})
    return await send(cluster, "PUT", "images/postgres", user=None, content=image)


async def refusal(cluster, method, path, body=None):
    response = await cluster.request("n1", method, f"/v1/{path}", user="ana", json=body)
    assert response.json().get("code") == "ephemeral-volume", response.text
    return response.json()["detail"]


@simulated
async def test_new_cluster_is_strict_until_its_setting_says_otherwise(cluster):
    await cluster.start([HostSpec(), HostSpec(config={"limits": {"strict_defaults": False}})])
    assert await strict_hosts(cluster) == ["n1"]
    for strict, expected in ((True, ["n1", "n2"]), (False, [])):
        await send(cluster, "PUT", "settings/policy/default", {"strict": strict}, user=None)
        await trio.sleep(5)
        assert await strict_hosts(cluster) == expected


@pytest.mark.parametrize("was_strict", [False, True])
@simulated
async def test_upgraded_cluster_passes_its_choice_to_new_hosts(cluster, was_strict):
    await cluster.start([HostSpec(config={"limits": {"strict_defaults": True}} if was_strict else {})])
    await restart_as_upgraded(cluster.hosts["n1"])
    await trio.sleep(5)
    assert await strict_hosts(cluster) == (["n1"] if was_strict else [])
    # A single host must not bring its choice to a cluster that it joins.
    assert b"lenient-defaults" not in DataDirectory(cluster.hosts["n1"].data_dir).objects.read_bytes()
    await cluster.add_host(HostSpec()).wait_ready()
    await trio.sleep(10)
    assert await strict_hosts(cluster) == (["n1", "n2"] if was_strict else [])


@simulated
async def test_hosts_with_disks_have_volumes_until_a_setting_restricts_them(cluster):
    async def offering():
        await trio.sleep(20)
        nodes = await send(cluster, "GET", "nodes")
        return [node["name"] for node in nodes if "own" in node["labels"].get("volumes", "").split(",")]

    diskless = HostSpec(config={"node": {"diskless": True}})
    await cluster.start([HostSpec(), HostSpec(), diskless, HostSpec(config={"files": {"own_volumes_bytes": 0}})])
    assert await offering() == ["n1", "n2"]
    await send(
        cluster, "PUT", "settings/volumes/few", {"size_bytes_max": 1 << 30, "constraints": ["node=n2"]}, user=None
    )
    assert await offering() == ["n2"]
    await send(cluster, "DELETE", "settings/volumes/few", user=None)
    assert await offering() == ["n1", "n2"]


@simulated
async def test_service_keeps_its_volume_after_its_image_has_lost_its_name(cluster):
    await cluster.start([HostSpec()])
    digest = (await import_database(cluster))["digest"]
    (volume,) = (await send(cluster, "PUT", "services/db", DATABASE))["volumes"]
    await import_database(cluster, b"a newer database")
    assert (await send(cluster, "PATCH", "services/db", {"env": {"V": "2"}}))["volumes"] == [volume]
    assert "Cannot check whether" in await refusal(cluster, "PUT", "services/other", SERVER | {"image": digest})


@simulated
async def test_deployment_that_leaves_the_images_volume_behind_needs_consent(cluster):
    await cluster.start([HostSpec()])
    await import_database(cluster)
    await send(cluster, "PUT", "services/db", DATABASE)
    (name,) = (volume["name"] for volume in await send(cluster, "GET", "volumes"))

    def mounting(volume):
        return DATABASE | {"files": {"volumes": [{"name": volume, "target": "/data"}]}}

    assert name in await refusal(cluster, "PUT", "services/db", mounting("named"))
    moved = docker_archive([tar(entry("bin/sh", b"the next release"))], Volumes={"/other": {}})
    await send(cluster, "PUT", "images/postgres", user=None, content=moved)
    assert name in await refusal(cluster, "PUT", "services/db", DATABASE)
    await send(cluster, "PUT", "services/db", mounting(name))
    await import_database(cluster)
    await send(cluster, "PUT", "services/other", mounting("named"))
    assert "volume named." in await refusal(cluster, "PUT", "services/other", DATABASE)
    await send(cluster, "PUT", "services/other", mounting("chosen"))


@simulated
async def test_image_whose_volumes_cannot_be_read_is_refused(cluster, monkeypatch):
    async def fail(self, digests):
        raise ImageError("The registry did not respond.")

    await cluster.start([HostSpec()])
    await import_database(cluster)
    (volume,) = (await send(cluster, "PUT", "services/db", DATABASE))["volumes"]
    monkeypatch.setattr("node.images.exchange.ImageExchange.volumes", fail)
    assert "registry did not respond" in await refusal(cluster, "PUT", "services/other", DATABASE)
    assert (await send(cluster, "PATCH", "services/db", {"env": {"V": "2"}}))["volumes"] == [volume]


@simulated
async def test_service_of_an_older_release_does_not_lose_its_files_silently(cluster, monkeypatch):
    await cluster.start([HostSpec()])
    await import_database(cluster)
    with monkeypatch.context() as older_release:
        older_release.setattr(implied, "unmounted", lambda spec, paths: [])
        await send(cluster, "PUT", "services/db", DATABASE)
    assert "fofoca job cp" in await refusal(cluster, "POST", "services/db/restart")
    assert "fofoca job cp" in await refusal(cluster, "PUT", "services/db", DATABASE)
    assert (await send(cluster, "PUT", "services/db", DATABASE, headers=ACCEPT_ALL))["volumes"]
    await send(cluster, "POST", "services/db/restart")


@simulated
async def test_volume_that_a_new_version_declares_is_not_dropped_for_lack_of_quota(cluster):
    await cluster.start([HostSpec(config={"files": {"own_volumes_bytes": 0}})])
    await send(cluster, "PUT", "images/postgres", user=None, content=docker_archive([tar(entry("bin/sh", b"old"))]))
    await send(cluster, "PUT", "services/db", DATABASE)
    await import_database(cluster)
    assert "quota" in await refusal(cluster, "PUT", "services/db", DATABASE)
    anonymous = DATABASE | {"project": "shop", "replicas": 2, "deploy": {"volumes": ["/data"]}}
    assert "its own volume" in await refusal(cluster, "PUT", "services/shop-db", anonymous)


@simulated
async def test_data_that_another_key_or_name_would_lose_is_found(cluster):
    await cluster.start([HostSpec()])
    host = cluster.hosts["n1"]
    directory = DataDirectory(host.data_dir)
    other_keys = [bytes(32)]

    async def call(function, *arguments):
        return await host.call(trio.to_thread.run_sync, function, directory, *arguments)

    assert (await call(own_data.unreadable_with, other_keys), await call(own_data.name_in_use)) == ([], "")
    await send(cluster, "PUT", "secrets/word", {"content": "b3Blbg=="})
    await send(cluster, "PUT", "services/db", SERVER | {"files": {"secrets": [{"name": "word", "stored": "word"}]}})
    await trio.sleep(5)
    assert await call(own_data.name_in_use) == "n1"
    assert await call(own_data.unreadable_with, host.keys.keys) == []
    secret, service = await call(own_data.unreadable_with, other_keys)
    assert (secret, "db" in service) == ("secret ana/word", True)
    await call(own_data.discard_unreadable, other_keys)
    assert await call(own_data.unreadable_with, other_keys) == [service]

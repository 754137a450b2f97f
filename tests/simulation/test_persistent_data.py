"""Workloads get the volumes and secrets that their owners expect, or the owners are warned."""

import base64

import trio

from node.security.job_secrets import JobSecrets
from tests.node.images.packing import docker_archive, entry, tar
from tests.simulation.cluster import HostSpec, image_archive, simulated
from tests.simulation.support.persistent_data import ACCEPT_ALL, SERVER, WITH_QUOTA, operate, send

ASK = {"x-fofoca-consent": "ask"}


def mounting(*names):
    return {"files": {"volumes": [{"name": "own", "folder": name, "target": f"/{name}"} for name in names]}}


async def questions(cluster, method, path, body=None):
    """Return the codes of the risks that a user on a terminal must confirm."""
    response = await cluster.request("n1", method, f"/v1/{path}", user="ana", json=body, headers=ASK)
    assert response.json().get("code") == "confirmation-required", response.text
    return response.json()["warning_codes"]


async def import_volume(cluster, name, target=""):
    transfer = await send(cluster, "POST", f"volumes/{name}/transfers", {"kind": "import", "node": target})
    path = f"nodes/{transfer['node']}/transfers/{transfer['id']}"
    await send(cluster, "POST", f"{path}/write", params={"offset": 0, "ended": 1}, content=image_archive())
    assert (await send(cluster, "GET", path, params={"wait": 1}))["state"] == "succeeded"
    return transfer["node"]


@simulated
async def test_import_goes_where_the_waiting_jobs_of_other_homes_can_run(cluster):
    await cluster.start([WITH_QUOTA] * 3)
    held = SERVER | {"queueing": {"hold": True}}
    for node in ("n2", "n3"):
        await send(cluster, "POST", "jobs", held | mounting(node) | {"constraints": [f"node={node}"]}, node="n2")
        await send(cluster, "POST", "jobs", held | mounting(node, f"beside-{node}"), node="n3")
        for name in (f"beside-{node}", node):
            await send(cluster, "DELETE", f"volumes/{name}", params={"force": "yes"})
        assert await import_volume(cluster, node) == node
        assert await import_volume(cluster, f"beside-{node}") == node


@simulated
async def test_retry_follows_a_volume_that_was_imported_while_its_home_was_down(cluster):
    await cluster.start([WITH_QUOTA] * 3)
    await import_volume(cluster, "data", "n3")
    await send(cluster, "POST", "jobs", SERVER | mounting("data"), node="n2")
    await trio.sleep(5)
    cluster.hosts["n3"].destroy()
    await trio.sleep(60)
    cluster.hosts["n2"].crash()
    await send(cluster, "DELETE", "volumes/data", params={"lost": "yes"})
    await import_volume(cluster, "data", "n1")
    cluster.hosts["n2"].start()
    await trio.sleep(60)
    assert sorted(run.host for run in cluster.runs()) == ["n1", "n3"]


@simulated
async def test_restart_reads_stored_secrets_again(cluster, monkeypatch):
    delivered = []
    decrypt = JobSecrets.decrypt

    def record(secrets, owner, secret):
        delivered.append(decrypt(secrets, owner, secret))
        return delivered[-1]

    async def store(content):
        body = {"content": base64.b64encode(content).decode()}
        await send(cluster, "PUT", "secrets/word", body, params={"replace": "yes"})

    async def change(method, path, body=None):
        service = await send(cluster, method, f"services/{path}", body)
        await trio.sleep(15)
        return service

    monkeypatch.setattr(JobSecrets, "decrypt", record)
    await cluster.start([WITH_QUOTA])
    body = SERVER | {"files": {"secrets": [{"name": "password", "stored": "word"}]}}
    await store(b"old")
    await change("PUT", "db", SERVER | {"files": {"secrets": [{"name": "password", "content": "b2xk"}]}})
    assert (await change("PUT", "db", body))["version"] == 1, "the same content needs no restart"
    await operate(cluster, "PUT", "containers/box", body)
    await operate(cluster, "POST", "containers/box/start")
    await store(b"new")
    assert (await change("PATCH", "db", {"at_once": 2}))["version"] == 1
    assert delivered == [b"old"] * 2
    await change("POST", "db/restart")
    await operate(cluster, "POST", "containers/box/restart")
    await send(cluster, "DELETE", "secrets/word")
    assert "keeps its copy of the secret word" in (await change("POST", "db/restart"))["warnings"][0]
    assert delivered[2:] == [b"new"] * 3


@simulated
async def test_image_volume_that_would_lose_its_files_is_risky(cluster):
    await cluster.start([HostSpec(config={"files": {"own_volumes_bytes": 0}})])
    image = docker_archive([tar(entry("bin/sh", b"a shell"))], Volumes={"/data": {}})
    await send(cluster, "PUT", "images/postgres", user=None, content=image)
    body = SERVER | {"image": "postgres"}
    for replicas in (1, 2):
        assert await questions(cluster, "PUT", "services/db", body | {"replicas": replicas}) == ["ephemeral-volume"]
    assert await send(cluster, "GET", "services") == []
    refused = (await cluster.request("n1", "PUT", "/v1/services/db", user="ana", json=body)).json()
    assert "add --instance-volume /data" in refused["detail"]
    await send(cluster, "PUT", "services/db", body, headers=dict([refused["consent"].split(": ")]))
    update = await send(cluster, "PATCH", "services/db", {"env": {"V": "2"}}, headers=ASK)
    assert not update.get("warnings")
    await send(cluster, "POST", "services/db/restart", headers=ASK)
    await send(cluster, "PUT", "services/cache", body | {"deploy": {"volumes": ["/data"]}}, headers=ASK)


@simulated
async def test_container_files_are_not_shared_dropped_or_inherited_silently(cluster):
    await cluster.start([WITH_QUOTA])
    await operate(cluster, "PUT", "containers/box", SERVER, headers=ASK)
    changed = await send(cluster, "PATCH", "services/box", mounting("data"), headers=ASK)
    assert sorted(changed["volumes"]) == ["container.box", "data"]
    await send(cluster, "PUT", "images/other", user=None, content=image_archive(b"another shell"))
    assert await questions(cluster, "PATCH", "services/box", {"image": "other"}) == ["changed-image"]

    await operate(cluster, "POST", "containers/box/snapshot")
    await operate(cluster, "POST", "containers/box/copy", {"to": "twin"}, headers=ASK)
    await operate(cluster, "POST", "containers/box/start", headers=ASK)
    for action in ("start", "restart"):
        assert await questions(cluster, "POST", f"containers/twin/{action}") == ["shared-volume"]
    await operate(cluster, "POST", "containers/twin/start", headers=ACCEPT_ALL)
    await operate(cluster, "POST", "containers/twin/restart", headers=ASK)

    note = cluster.hosts["n1"].data_dir / "volumes/ana/container.box/note"
    note.parent.mkdir(exist_ok=True)
    note.touch()
    assert "remain in the volume container.box" in (await send(cluster, "DELETE", "services/box"))["warnings"][0]
    assert await questions(cluster, "PUT", "containers/box", SERVER) == ["existing-files"]
    await operate(cluster, "PUT", "containers/box", SERVER, params={"clean": "yes"}, headers=ASK)
    names = [volume["name"] for volume in await send(cluster, "GET", "volumes")]
    assert (names, note.exists()) == (["container.box", "container.twin", "data"], False)


@simulated
async def test_container_start_waits_for_a_failed_host_only_until_its_removal(cluster):
    await cluster.start([WITH_QUOTA] * 3)
    await operate(cluster, "PUT", "containers/box", SERVER | {"constraints": ["node=n3"]})
    await trio.sleep(5)
    cluster.hosts["n3"].destroy()
    await trio.sleep(30)
    start = await send(cluster, "POST", "containers/box/start")
    await trio.sleep(60)
    assert (await send(cluster, "GET", f"operations/{start['id']}"))["state"] == "running"
    await send(cluster, "DELETE", "nodes/n3", user=None, headers=ACCEPT_ALL)
    await trio.sleep(60)
    start = await send(cluster, "GET", f"operations/{start['id']}")
    assert start["state"] == "failed"
    assert "`fofoca volume restore container.box`" in start["error"]["detail"]


@simulated
async def test_container_start_fails_if_its_node_has_lost_the_root_volume(cluster):
    await cluster.start([WITH_QUOTA] * 2)
    await operate(cluster, "PUT", "containers/box", SERVER | {"constraints": ["node=n2"]})
    root = cluster.hosts["n2"].data_dir / "volumes/ana/container.box"
    root.mkdir(parents=True)  # The simulated runtime creates no root volumes.
    await operate(cluster, "POST", "containers/box/start")
    await trio.sleep(70)
    await operate(cluster, "POST", "containers/box/stop")
    root.rmdir()
    start = await send(cluster, "POST", "containers/box/start")
    await trio.sleep(60)
    start = await send(cluster, "GET", f"operations/{start['id']}")
    assert start["state"] == "failed", start
    assert "is missing on n2" in start["error"]["detail"]

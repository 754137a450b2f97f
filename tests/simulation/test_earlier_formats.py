"""Agents convert the rows and objects of earlier releases once, and never a new service that resembles them."""

import io
from contextlib import closing

import msgspec
import pytest
import trio

from cluster.store.replica import Record
from node.agent.data_directory import DataDirectory
from node.features.backup import archive, restore
from node.ledger.sqlite import database_file
from node.store.cache_file import read_records, write_records
from scheduler.core.records import JOBS, META, SERVICES
from scheduler.migrations.rows import FORMAT_ROW
from scheduler.model.actions import Delete, Put
from scheduler.model.service import ServiceEntry
from tests.scheduler.migrations.samples import stored
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.support.batch_jobs import call, submit

LABELS = ["alias=x", "compose=x"]
VARIABLES = {"SLURM_MEM_PER_CPU": "5", "SLURM_SUBMIT_DIR": "/tmp"}


async def while_stopped(host, action, *, restart=True):
    """Stop an agent, and return the result of a function of its data directory."""

    async def act():
        return action(DataDirectory(host.data_dir))

    host.stop()
    await trio.sleep(20)
    result = await host.kernel.call(act)
    if restart:
        host.start()
        await host.wait_ready()
        await trio.sleep(5)
    return result


def plant_old_data(directory):
    service = stored("0.4 service")
    changes = [Put(JOBS, "4001", stored("0.4 job cancelled by a user")), Put(SERVICES, "ana/web", service)]
    with closing(database_file.connect(directory.ledger)) as connection:
        first = database_file.next_number(connection)
        database_file.write_batch(connection, [*changes, Delete(META, FORMAT_ROW.key)], first, synced=True)
    write_records(directory.objects, {"services/ana/web": Record("services/ana/web", 1, 1, service)})


def read_data(directory):
    with closing(database_file.connect(directory.ledger)) as connection:
        rows = database_file.read_all(connection, directory.ledger)
    return rows, {record.key: record.value for record in read_records(directory.objects)}


@simulated
async def test_old_rows_and_objects_are_rewritten_and_the_format_is_recorded(cluster):
    await cluster.start([HostSpec()])
    host = cluster.hosts["n1"]
    await while_stopped(host, plant_old_data)
    assert [job.get("cancelled_by") for job in await call(cluster, "n1", "GET", "jobs?ids=4001")] == ["olga"]

    rows, objects = await while_stopped(host, read_data, restart=False)
    assert rows[META][FORMAT_ROW.key] == FORMAT_ROW.value
    for row in (rows[SERVICES]["ana/web"], objects["services/ana/web"]):
        assert msgspec.msgpack.decode(row, type=ServiceEntry).value.versions[0].spec.project == "shop"


@pytest.mark.parametrize("ha", [False, True])
@simulated
async def test_new_labels_and_variables_stay_plain_across_a_restart_and_a_restore(cluster, ha):
    async def check(node):
        definition = (await call(cluster, node, "GET", "services/web"))["definition"]
        assert (definition["placement"]["labels"], definition.keys() & {"project", "deploy"}) == (LABELS, set())
        spec = cluster.hosts[node].parts.driver.machine.spec(job)
        assert (spec.sizing, dict(spec.env)) == (None, VARIABLES)

    await cluster.start([HostSpec()] * (3 if ha else 1), ha=ha)
    service = {"argv": ["serve"], "image": IMAGE, "placement": {"labels": LABELS}}
    await call(cluster, "n1", "PUT", "services/web", service)
    job = await submit(cluster, "n1", "", script={"text": "#!/bin/sh\n"}, env=VARIABLES, queueing={"hold": True})
    await while_stopped(cluster.hosts["n1"], lambda directory: None)
    await check("n1")

    recipient = archive.new_recipient("correct horse")
    body = {"public_key": recipient.public_key.hex(), "salt": recipient.salt.hex()}
    content = (await cluster.request("n1", "POST", "/v1/cluster/backup", json=body)).content
    backup = archive.decrypt(io.BytesIO(content), "correct horse")

    def restore_backup(directory):
        directory.prepare()
        rows = restore.prepare_ledger(backup, 1, 0)
        restore.write(backup, rows, directory.ledger, [], directory.homes, directory.objects)

    for former in cluster.hosts.values():
        former.destroy()
    await while_stopped(cluster.add_host(HostSpec(), "n4"), restore_backup)
    await check("n4")

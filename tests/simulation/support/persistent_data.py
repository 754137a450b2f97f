"""Requests and specifications for simulated workloads with volumes and secrets."""

import trio

from scheduler.model.risk import RiskCode
from tests.simulation.cluster import IMAGE, HostSpec

ACCEPT_ALL = {"x-fofoca-consent": ",".join(RiskCode)}
WITH_QUOTA = HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})
SERVER = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 100}


async def send(cluster, method, path, body=None, node="n1", user="ana", **options):
    response = await cluster.request(node, method, f"/v1/{path}", user=user, json=body, **options)
    assert response.is_success, response.text
    return response.json()


async def operate(cluster, method, path, body=None, **options):
    operation = await send(cluster, method, path, body, **options)
    with trio.fail_after(120):
        while operation["finished_unix_s"] is None:
            await trio.sleep(1)
            operation = await send(cluster, "GET", f"operations/{operation['id']}")
    assert operation["state"] == "succeeded", operation

"""An operation can be larger than one object of the store."""

import json
import random

import trio

from node.operations.payloads import PARTS
from tests.simulation.cluster import HostSpec, simulated
from tests.simulation.support.deployments import SMALL, outcome, send


@simulated
async def test_large_deployment_survives_its_node_and_leaves_no_parts(cluster):
    await cluster.start([HostSpec()] * 3, ha=True)
    rng = random.Random(0)
    migration = SMALL | {"argv": ["sleep", "10"]}
    services = [{"name": "migrate", "definition": migration, "awaited": "service_completed_successfully"}]
    for number in range(24):
        env = {f"DATA{index}": rng.randbytes(12_000).hex() for index in range(2)}
        services.append({"name": f"web{number}", "definition": SMALL | {"argv": ["serve"], "env": env, "replicas": 0}})
    operation = await send(cluster, "PUT", "projects/shop", {"services": services}, node="n2")
    parts = cluster.hosts["n1"].base.store.tables[PARTS.name]
    assert len(parts.entries()) == 2, operation
    await trio.sleep(2)
    cluster.hosts["n2"].power_cut()
    assert await outcome(cluster, operation) == "succeeded"
    assert len(await send(cluster, "GET", "services")) == 24
    await trio.sleep(10)
    assert not parts.entries()


@simulated
async def test_deployment_can_exceed_the_size_of_other_requests(cluster):
    await cluster.start([HostSpec()])
    definition = SMALL | {"argv": ["serve"], "replicas": 0}
    body = json.dumps({"services": [{"name": "web", "definition": definition}]}) + " " * (9 << 20)
    response = await cluster.request("n1", "PUT", "/v1/projects/shop", content=body)
    assert response.is_success, response.text

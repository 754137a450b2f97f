"""Deploy projects to a simulated cluster."""

import trio

from tests.simulation.cluster import IMAGE

SMALL = {"image": IMAGE, "cpu_milli": 50, "memory_bytes": 16 << 20}


async def send(cluster, method, path, body=None, node="n1"):
    return (await cluster.request(node, method, f"/v1/{path}", user="ana", json=body)).json()


async def deploy(cluster, command, migration="exit 0", node="n1", image=IMAGE, **fields):
    services = [
        {
            "name": "migrate",
            "definition": SMALL | {"argv": migration.split()},
            "awaited": "service_completed_successfully",
        },
        {"name": "web", "definition": SMALL | {"argv": command.split(), "image": image}},
    ]
    return await send(cluster, "PUT", "projects/shop", {"services": services, **fields}, node)


async def outcome(cluster, operation):
    if "id" not in operation:
        return "refused"
    with trio.fail_after(200):
        while operation["finished_unix_s"] is None:
            await trio.sleep(1)
            operation = await send(cluster, "GET", f"operations/{operation['id']}")
    return operation["state"]


async def release(cluster):
    return (await send(cluster, "GET", "services/shop-web"))["command"][0]

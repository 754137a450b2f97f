"""Submit and inspect batch jobs in a simulated cluster."""

from tests.simulation.cluster import IMAGE


async def call(cluster, node, method, path, body=None, user="ana", **options):
    response = await cluster.request(node, method, f"/v1/{path}", user=user, json=body, **options)
    assert response.is_success, response.text
    return response.json()


async def submit(cluster, node, command, **options):
    return (await call(cluster, node, "POST", "jobs", {"argv": command.split(), "image": IMAGE, **options}))["id"]


async def states(cluster, *jobs):
    return [(await call(cluster, "n1", "GET", f"jobs/{job}"))["state"] for job in jobs]


def after(job, kind="afterok", **fields):
    return {"after": [{"kind": kind, "job": job}], **fields}

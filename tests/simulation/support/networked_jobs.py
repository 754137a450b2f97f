"""Start a simulated cluster with container networking, and submit jobs to it."""

import trio

from tests.simulation.cluster import IMAGE


async def submit(cluster, user, node=None, seconds=3600, home="n1", **options):
    body = {"argv": ["sleep", str(seconds)], "image": IMAGE, "cpu_milli": 100, **options}
    if node is not None:
        body["constraints"] = [f"node={node}"]
    response = await cluster.request(home, "POST", "/v1/jobs", user=user, json=body, timeout_s=2)
    return response.json().get("id")


async def start(cluster, user, node, **options):
    job = await submit(cluster, user, node, **options)
    with trio.fail_after(20):
        while not (runs := [run for run in cluster.runs() if run.job == job]):
            await trio.sleep(0.05)
    return runs[0]

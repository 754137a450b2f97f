"""A new host cannot take the name of a running host, but can take that of a failed one."""

import trio

from node.base.errors import IdentityTaken
from tests.simulation.cluster import IMAGE, HostSpec, simulate


def test_new_host_gets_a_replicated_ledger_only_after_its_namesake_has_failed():
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=True)
        job = (await cluster.request("n3", "POST", "/v1/jobs", json={"image": IMAGE, "argv": ["exit", "0"]})).json()
        namesake = cluster.add_host(HostSpec(config={"node": {"name": "n3"}}))
        with trio.fail_after(90):
            while not cluster.exits:
                await trio.sleep(0.5)
        namesake.stop()
        assert isinstance(cluster.exits[0].error, IdentityTaken)

        cluster.hosts["n3"].destroy()
        await trio.sleep(40)
        namesake.start()
        with trio.fail_after(90):
            await namesake.wait_ready()
        assert (await cluster.request("n4", "GET", f"/v1/jobs/{job['id']}")).json()["state"] == "succeeded"

    simulate(0, scenario)

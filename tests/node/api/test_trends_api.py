"""How full it was: the cluster as the asked node saw it, or one node, which is asked for it."""

from __future__ import annotations

import time

from node.driver.trends import Load


async def test_the_cluster_is_told_by_whoever_is_asked_and_a_node_by_itself(cluster) -> None:
    now_s = time.time()
    for second in (0, 1):
        cluster["n1"].services.load.cluster.add(now_s, Load(nodes=2 + second, used_cpu_milli=100, ended=5, failed=1))
    cluster["n2"].services.load.own.add(now_s, Load(nodes=1, used_memory_bytes=7))
    async with cluster["n1"].client() as client:
        answer = (await client.get("/v1/trends")).json()
        assert (answer["node"], answer["step_s"], len(answer["steps"])) == ("", 60, 1)
        (step,) = answer["steps"]
        assert step["unix_s"] <= now_s < step["unix_s"] + 60
        assert (step["nodes"], step["used"]["cpu_milli"], step["ended"], step["failed"]) == (2.5, 100, 10, 2)
        answer = (await client.get("/v1/trends?node=n2&span=week")).json()
        assert (answer["node"], answer["step_s"], answer["steps"][0]["used"]["memory_bytes"]) == ("n2", 3600, 7)
        assert (await client.get("/v1/trends?node=n3")).json()["steps"] == []
        assert (await client.get("/v1/trends?node=n9")).status_code == 404
        assert (await client.get("/v1/trends?span=year")).json()["field"] == "span"

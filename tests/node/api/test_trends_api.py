"""Tests for load history, either of the cluster as the queried node recorded it, or of a single node."""

import time

from node.driver.load_history import LoadHistory
from node.driver.trends import LoadSample


async def test_cluster_load_history_is_served_locally_and_node_history_is_forwarded(cluster) -> None:
    now_s = time.time()
    for second in (0, 1):
        cluster["n1"].components[LoadHistory].cluster.add(
            now_s, LoadSample(nodes=2 + second, used_cpu_milli=100, ended=5, failed=1)
        )
    cluster["n2"].components[LoadHistory].local.add(now_s, LoadSample(nodes=1, used_memory_bytes=7))
    async with cluster["n1"].client() as client:
        trend = (await client.get("/v1/trends")).json()
        assert (trend["node"], trend["step_s"], len(trend["steps"])) == ("", 60, 1)
        (step,) = trend["steps"]
        assert step["unix_s"] <= now_s < step["unix_s"] + 60
        assert (step["nodes"], step["used"]["cpu_milli"], step["ended"], step["failed"]) == (2.5, 100, 10, 2)
        trend = (await client.get("/v1/trends?node=n2&span=week")).json()
        assert (trend["node"], trend["step_s"], trend["steps"][0]["used"]["memory_bytes"]) == ("n2", 3600, 7)
        assert (await client.get("/v1/trends?node=n3")).json()["steps"] == []
        assert (await client.get("/v1/trends?node=n9")).status_code == 404
        assert (await client.get("/v1/trends?span=year")).json()["field"] == "span"

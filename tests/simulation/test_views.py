"""Every node's API describes hosts and services, whichever agents play the internal roles."""

import time

import trio

from fofoca_cli.commands.nodes import _node_row
from tests.simulation.cluster import IMAGE, HostSpec, simulate


async def listed(cluster, node, path, name):
    response = await cluster.request(node, "GET", path)
    return next(item for item in response.json() if item["name"] == name)


def test_failed_host_keeps_its_own_description_throughout_a_failover():
    async def scenario(cluster):
        await cluster.start([HostSpec(config={"node": {"labels": {"rack": rack}}}) for rack in "abc"], ha=True)
        await cluster.request("n3", "POST", "/v1/jobs", json={"argv": ["serve"], "image": IMAGE})
        node = before = await listed(cluster, "n1", "/v1/nodes", "n3")
        host_id = (await listed(cluster, "n2", "/v1/members", "n3"))["host_id"]
        assert host_id
        cluster.hosts["n3"].power_cut()
        has_failed = False
        with trio.fail_after(90):
            while not node["stand_in"]:
                await trio.sleep(0.2)
                node = await listed(cluster, "n1", "/v1/nodes", "n3")
                member = await listed(cluster, "n2", "/v1/members", "n3")
                assert (node["address"], node["capacity"]) == (before["address"], before["capacity"])
                assert node["labels"]["rack"] == "c"
                assert member["host"] == cluster.hosts["n3"].address
                assert member["host_id"] == host_id
                assert "cordoned" not in _node_row(node)[-1]
                is_failed = node["state"] == member["state"] == "failed"
                assert is_failed or not has_failed
                has_failed = is_failed
        assert has_failed
        cluster.hosts["n3"].start()
        await cluster.hosts["n3"].wait_ready()
        await trio.sleep(5)
        assert (await listed(cluster, "n2", "/v1/members", "n3"))["state"] == "alive"

    simulate(1, scenario)


def test_all_nodes_list_the_same_reason_for_a_service():
    async def scenario(cluster):
        await cluster.start([HostSpec(), HostSpec()])
        body = {"argv": ["serve"], "image": IMAGE, "cpu_milli": 3000, "memory_bytes": 5 << 30, "replicas": 3}
        await cluster.request("n1", "PUT", "/v1/services/web", user="ana", json=body)
        await trio.sleep(5)
        first, second = [await listed(cluster, node, "/v1/services", "web") for node in cluster.hosts]
        assert first["doing"]
        assert first == second

    simulate(1, scenario)


def test_takeover_is_shown_after_the_failover_node_restarts():
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 4, ha=True)
        await cluster.request("n3", "POST", "/v1/jobs", json={"argv": ["serve"], "image": IMAGE})
        cluster.hosts["n3"].power_cut()
        await trio.sleep(60)
        failover_node = (await listed(cluster, "n1", "/v1/nodes", "n3"))["stand_in"]
        cluster.hosts[failover_node].crash()
        await trio.sleep(1)
        cluster.hosts[failover_node].start()
        await trio.sleep(70)
        for viewer in ("n1", "n2", "n4"):
            assert (await listed(cluster, viewer, "/v1/nodes", "n3"))["stand_in"]
            assert (await cluster.request(viewer, "GET", "/v1/nodes/n3/tasks")).json() == []

    simulate(1, scenario)


def test_home_without_etcd_reports_itself_as_unhealthy_when_a_job_is_due():
    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=True)
        body = {"argv": ["serve"], "image": IMAGE, "queueing": {"begin_unix_s": time.time() + 10}}
        assert (await cluster.request("n3", "POST", "/v1/jobs", json=body)).is_success
        cluster.network.partition(["n3"], ["n1", "n2"])
        for _ in range(3):
            await trio.sleep(30)
            assert "fofoca_node_unfit 1.0" in (await cluster.request("n3", "GET", "/metrics")).text
            assert (await cluster.request("n3", "GET", "/health/ready")).status_code == 503

    simulate(1, scenario)


def test_node_stays_ready_while_it_lacks_the_image_of_one_job():
    async def scenario(cluster):
        await cluster.start([HostSpec(), HostSpec()])
        cluster.hosts["n1"].power_cut()
        body = {"argv": ["serve"], "image": IMAGE}
        assert (await cluster.request("n2", "POST", "/v1/jobs", json=body)).is_success
        with trio.fail_after(120):
            while not (await listed(cluster, "n2", "/v1/nodes", "n2"))["trouble"]:
                await trio.sleep(1)
        assert (await cluster.request("n2", "GET", "/health/ready")).status_code == 200

    simulate(1, scenario)

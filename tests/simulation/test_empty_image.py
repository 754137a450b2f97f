"""An image whose files are all empty, such as a layer of marker files, spreads like any other."""

import trio

from tests.simulation.cluster import HostSpec, image_archive, simulated


@simulated
async def test_image_of_zero_bytes_is_fetched_by_another_node(cluster):
    await cluster.start([HostSpec()] * 2)
    image = await cluster.request("n1", "PUT", "/v1/images/markers", content=image_archive(b""))
    assert image.json()["size_bytes"] == 0

    body = {"image": "markers", "argv": ["serve"], "cpu_milli": 100, "constraints": ["node=n2"]}
    await cluster.request("n1", "POST", "/v1/jobs", user="ana", json=body)
    await trio.sleep(5)

    assert [run.host for run in cluster.runs()] == ["n2"]

"""A highly available cluster keeps its images when a host is lost."""

import trio

from tests.simulation.cluster import HostSpec, image_archive, simulated


@simulated
async def test_unused_image_survives_the_host_that_imported_it(simulation):
    await simulation.start([HostSpec()] * 3, ha=True)
    await trio.sleep(20)
    await simulation.request("n1", "PUT", "/v1/images/new", content=image_archive(b"new"))
    simulation.hosts["n1"].destroy()
    await trio.sleep(60)
    response = await simulation.request("n2", "GET", "/v1/images")
    assert [image["nodes"] for image in response.json()] == [["n2", "n3"]] * 2

"""Test the addresses of instances on nodes without containers."""

from tests.node.api.samples import serving_node

PLAIN = (("runtime", "process"),)


async def test_plain_process_instance_has_host_address() -> None:
    node = serving_node("n1")
    node.jobs.labels = PLAIN
    node.provide(address="192.0.2.1:8642")
    async with node.client() as client:
        shown = (await client.get("/v1/services/web")).json()
    assert [instance["addresses"] for instance in shown["instances"]] == [["192.0.2.1"], []]

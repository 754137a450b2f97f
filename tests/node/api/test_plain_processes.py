"""Tests for nodes without containers: the warning that the image is ignored, and the addresses of their instances."""

from __future__ import annotations

import pytest

from scheduler.model.job import State
from tests.node.api.conftest import FakeCluster
from tests.node.api.samples import serving_node

JOB = {"argv": ["true"], "image": "shop"}
PLAIN = (("runtime", "process"),)
IGNORED = "image shop is ignored: {} no container support, so the job uses the host's programs"


@pytest.mark.parametrize(
    ("runtimes", "image", "nodes"),
    [
        (("process",), "shop", ["the eligible nodes have"]),
        (("lxc", "process"), "shop", ["some eligible nodes have"]),
        (("lxc",), "shop", []),
        (("process",), "", []),
    ],
)
async def test_ignored_image_is_only_a_warning_even_if_strict(
    cluster: FakeCluster, runtimes: tuple[str, ...], image: str, nodes: list[str]
) -> None:
    cluster["n1"].jobs.node_runtimes = runtimes
    async with cluster["n1"].client() as client:
        accepted = (await client.post("/v1/jobs?strict=1", json={**JOB, "image": image})).json()
    assert accepted["id"] == 1001
    assert accepted.get("warnings", []) == [IGNORED.format(node) for node in nodes]
    assert accepted.get("warning_codes", []) == ["image-ignored"] * len(nodes)


@pytest.mark.parametrize(
    ("labels", "warned"), [(PLAIN, True), ((("runtime", "lxc"),), False), ((*PLAIN, ("stand-in", "n2")), False)]
)
async def test_job_warning_names_nodes_without_containers(
    cluster: FakeCluster, labels: tuple[tuple[str, str], ...], warned: bool
) -> None:
    cluster["n1"].jobs.labels = labels
    async with cluster["n1"].client() as client:
        job = (await client.post("/v1/jobs", json=JOB)).json()["id"]
        cluster["n1"].jobs.move(job, State.RUNNING, "n1", 1)
        shown = (await client.get(f"/v1/jobs/{job}")).json()
    assert shown.get("warnings") == ([IGNORED.format("n1 has")] if warned else None)


async def test_plain_process_instance_has_host_address() -> None:
    node = serving_node("n1")
    node.jobs.labels = PLAIN
    node.provide(address="192.0.2.1:8642")
    async with node.client() as client:
        shown = (await client.get("/v1/services/web")).json()
    assert [instance["addresses"] for instance in shown["instances"]] == [["192.0.2.1"], []]
    assert shown["warnings"] == [IGNORED.format("n1 has")]


async def test_workflow_warnings_have_codes(cluster: FakeCluster) -> None:
    cluster["n1"].jobs.node_runtimes = ("process",)
    async with cluster["n1"].client() as client:
        accepted = (await client.post("/v1/workflows", json={"jobs": {"only": {"job": JOB}}})).json()
    assert accepted["warning_codes"] == ["image-ignored"]

"""Pinning the agent changes neither the node's capacity nor the cores of its children."""

import os

import pytest

from node.base import affinity
from node.base.errors import InvalidConfig, NodeError
from node.base.processes import run_process
from node.config.resources import ResourcesSection
from node.host.devices.cores import CorePool, cores_by_memory_node
from node.host.devices.cpu_topology import read_cores
from node.host.devices.dedicated_cores import CoreRequest, DedicatedCores
from node.host.inventory import take_inventory
from scheduler.model.resources import Resources

CORES = os.sched_getaffinity(0)


async def test_capacity_and_children_keep_all_cores(monkeypatch):
    def detect():
        return take_inventory(Resources(), Resources(), {}, "process"), cores_by_memory_node()

    monkeypatch.setattr(affinity, "_pinning", affinity._Pinning())
    detected = detect()
    affinity.pin_agent({max(CORES)})
    try:
        assert os.sched_getaffinity(0) == {max(CORES)}
        assert detect() == detected
        child = await run_process(["nproc"], env={})
        assert int(child.stdout) == len(CORES)
    finally:
        affinity.pin_agent(CORES)


def test_core_that_the_host_lacks_is_refused():
    with pytest.raises(NodeError, match="Cannot pin the agent to core 4095"):
        affinity.pin_agent({min(CORES), 4095})
    assert os.sched_getaffinity(0) == CORES


@pytest.mark.parametrize("text", ["", "one", "3-1", "0,"])
def test_malformed_list_is_refused(text):
    with pytest.raises(InvalidConfig, match="daemon_cores"):
        ResourcesSection(daemon_cores=text)


def test_cores_of_the_daemons_are_assigned_last(tmp_path):
    pool = CorePool(tmp_path / "cores.json", {0: (0, 1)}, count_max=2, reserved={0})
    assert [pool.acquire(name, 1).cores for name in "ab"] == [(1,), (0,)]
    dedicated = DedicatedCores(read_cores(tmp_path, usable=(0, 1)), reserved={0})
    assert [dedicated.assign(name, CoreRequest(1)) for name in "ab"] == [(1,), (0,)]

"""Tests for assigning exclusive cores. They come from a single NUMA node if possible, and never have two owners."""

import random
from pathlib import Path

import pytest

from node.host.devices.block_devices import scheduler, whole_disk
from node.host.devices.cores import CoreAssignment, CorePool, cores_by_memory_node
from node.host.errors import HostError

TWO_NODES = {0: range(8), 1: range(8, 16)}


def test_fullest_numa_node_that_fits_shares_state_first(tmp_path: Path) -> None:
    pool = CorePool(tmp_path / "cores", TWO_NODES, 15)
    assert pool.acquire("a", 3) == CoreAssignment((0, 1, 2), (0,))
    assert pool.acquire("b", 5) == CoreAssignment((3, 4, 5, 6, 7), (0,)), "what is left of node 0 fits exactly"
    assert pool.acquire("c", 6).memory_nodes == (1,)


def test_large_request_spans_as_few_numa_nodes_as_possible(tmp_path: Path) -> None:
    pool = CorePool(tmp_path / "cores", {**TWO_NODES, 2: range(16, 20)}, 19)
    assert pool.acquire("a", 12).memory_nodes in ((0, 1), (0, 2))
    assert len(pool.acquire("b", 7).cores) == 7


def test_repeated_request_returns_same_cores(tmp_path: Path) -> None:
    pool = CorePool(tmp_path / "cores", TWO_NODES, 15)
    assert pool.acquire("a", 3) == pool.acquire("a", 3)


def test_exclusive_cores_are_limited_and_error_states_remaining_count(tmp_path: Path) -> None:
    pool = CorePool(tmp_path / "cores", TWO_NODES, 4)
    pool.acquire("a", 3)
    with pytest.raises(HostError, match="Cannot assign 2 exclusive cores: only 1 "):
        pool.acquire("b", 2)
    assert pool.holders() == {"a": (0, 1, 2)}


def test_unreadable_state_file_raises_instead_of_double_booking(tmp_path: Path) -> None:
    (tmp_path / "cores").write_text("{]")
    with pytest.raises(HostError, match="Cannot read the core assignments"):
        CorePool(tmp_path / "cores", TWO_NODES, 4)


def test_cores_are_released_even_if_state_cannot_be_written(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    pool = CorePool(tmp_path / "data" / "cores", TWO_NODES, 4)
    pool.acquire("a", 3)
    (tmp_path / "data").rename(tmp_path / "away")
    assert pool.release("a")
    assert not pool.holders()


@pytest.mark.parametrize("seed", range(20))
def test_no_core_has_two_owners_under_random_operations(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    pool = CorePool(tmp_path / "cores", TWO_NODES, 14)
    for step in range(100):
        name = str(rng.randrange(12))
        if rng.random() < 0.5:
            pool.release(name)
        elif rng.random() < 0.1:
            pool = CorePool(tmp_path / "cores", TWO_NODES, 14)
        else:
            try:
                pool.acquire(name, rng.randint(1, 6))
            except HostError:
                continue
        owned = [core for cores in pool.holders().values() for core in cores]
        assert len(owned) == len(set(owned)) <= 14, f"seed {seed}, step {step}"
        assert not set(pool.shared()) & set(owned)


def test_numa_topology_is_read_from_sysfs(tmp_path: Path) -> None:
    for node, cores in ((0, "0-2"), (1, "3,5"), (2, "")):
        (tmp_path / f"node{node}").mkdir()
        (tmp_path / f"node{node}" / "cpulist").write_text(cores + "\n")
    assert cores_by_memory_node(tmp_path, range(1, 6)) == {0: (1, 2), 1: (3, 5)}
    assert cores_by_memory_node(tmp_path / "none", (0, 1)) == {0: (0, 1)}


def test_partition_maps_to_its_disk_and_pseudo_file_system_to_none(tmp_path: Path) -> None:
    number = f"{(device := tmp_path.stat().st_dev) >> 8 & 0xFFF}:{device & 0xFF}"
    disk = tmp_path / "devices" / "sda"
    (disk / "queue").mkdir(parents=True)
    (disk / "dev").write_text("8:0\n")
    (disk / "queue" / "scheduler").write_text("none mq-deadline [bfq]\n")
    (disk / "sda1").mkdir()
    (disk / "sda1" / "partition").write_text("1\n")
    (tmp_path / number).symlink_to(disk / "sda1")
    (tmp_path / "8:0").symlink_to(disk)
    assert whole_disk(tmp_path, tmp_path) == "8:0"
    assert scheduler("8:0", tmp_path) == "bfq"
    assert scheduler("9:0", tmp_path) == "none"
    assert whole_disk(Path("/proc/self")) is None

"""Choose dedicated cores on a two-socket machine with hyperthreads."""

import random
from collections import Counter
from pathlib import Path

import pytest

from node.host.devices.cpu_topology import memory_nodes_of, read_cores
from node.host.devices.dedicated_cores import CoreRequest, DedicatedCores

MEMORY_NODES = {0: "0-7,16-23", 1: "8-15,24-31"}
"""Linux's numbering for two sockets of 8 cores. CPU n + 16 is the second thread of CPU n."""


def write(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{text}\n")


@pytest.fixture
def cores(tmp_path: Path) -> DedicatedCores:
    system = tmp_path / "sys/devices/system"
    for node, cpus in MEMORY_NODES.items():
        write(system / f"node/node{node}/cpulist", cpus)
    for cpu in range(32):
        write(system / f"cpu/cpu{cpu}/topology/thread_siblings_list", f"{cpu % 16},{cpu % 16 + 16}")
    return DedicatedCores(read_cores(tmp_path, range(32)))


def test_job_gets_whole_cores_and_single_cpus_fill_used_cores(cores: DedicatedCores) -> None:
    assert cores.assign("a", CoreRequest(3)) == (0, 1, 16)
    assert cores.assign("b", CoreRequest(2)) == (2, 18)
    assert cores.assign("c", CoreRequest(1)) == (17,)


def test_job_stays_on_the_fullest_numa_node_that_fits(cores: DedicatedCores) -> None:
    cores.assign("a", CoreRequest(10))
    assert cores.assign("b", CoreRequest(8)) == (8, 9, 10, 11, 24, 25, 26, 27)
    assert cores.assign("c", CoreRequest(2)) == (5, 21)


def test_job_runs_near_its_gpu(cores: DedicatedCores, tmp_path: Path) -> None:
    write(tmp_path / "proc/driver/nvidia/gpus/0000:82:00.0/information", "Model: \t\t A100\nDevice Minor: \t 1")
    write(tmp_path / "sys/bus/pci/devices/0000:82:00.0/numa_node", "1")
    write(tmp_path / "sys/dev/char/226:128/device/numa_node", "-1")
    near = memory_nodes_of(["c 195:1 rw", "c 195:255 rw", "c 226:128 rw"], tmp_path)
    assert cores.assign("a", CoreRequest(2, near=near)) == (8, 24)


def test_idle_siblings_of_one_thread_per_core_are_assigned_last(cores: DedicatedCores) -> None:
    assert cores.assign("a", CoreRequest(10, one_per_core=True)) == tuple(range(10))
    assert cores.assign("b", CoreRequest(12)) == (*range(10, 16), *range(26, 32))
    assert cores.assign("c", CoreRequest(10)) == tuple(range(16, 26))


def test_recovered_container_keeps_its_cpus(cores: DedicatedCores) -> None:
    assert cores.assign("a", CoreRequest(2), current=(3, 30)) == (3, 30)


def test_overcommitted_node_shares_the_least_used_cpus(cores: DedicatedCores) -> None:
    assert len(cores.assign("a", CoreRequest(40))) == 32
    assert not set(cores.assign("b", CoreRequest(16))) & set(cores.assign("c", CoreRequest(16)))


def test_no_cpu_is_assigned_twice_while_requests_fit(cores: DedicatedCores) -> None:
    rng = random.Random(1)
    held = dict[str, tuple[int, ...]]()
    for number in range(1_000):
        count = rng.choice((1, 1, 2, 3, 8, 17))
        while sum(map(len, held.values())) + count > 32:
            name = rng.choice(list(held))
            cores.release(name)
            del held[name]
        used = cores.used()
        cpus = held[str(number)] = cores.assign(str(number), CoreRequest(count, rng.random() < 0.3))
        assert len(set(cpus) - used) == count


# The numbering of two real machines, from the expected output of `lscpu` in the test suite of util-linux
# (tests/expected/lscpu/lscpu-x86_64-epyc_7451 and lscpu-x86_64-dellr710). Each maps a CPU to (core, socket, NUMA node).
RECORDED: dict[str, list[tuple[int, int, int]]] = {
    "2 x AMD EPYC 7451": [(cpu % 48, cpu % 48 // 24, cpu % 48 // 6) for cpu in range(96)],
    "Dell R710": [(cpu % 8, cpu % 2, cpu % 2) for cpu in range(16)],
}


def recorded_cores(root: Path, layout: list[tuple[int, int, int]]) -> DedicatedCores:
    def cpus_with(field: int, value: int) -> str:
        return ",".join(str(cpu) for cpu, position in enumerate(layout) if position[field] == value)

    system = root / "sys/devices/system"
    for cpu, (core, socket, node) in enumerate(layout):
        write(system / f"node/node{node}/cpulist", cpus_with(2, node))
        write(system / f"cpu/cpu{cpu}/topology/thread_siblings_list", cpus_with(0, core))
        write(system / f"cpu/cpu{cpu}/topology/physical_package_id", str(socket))
    return DedicatedCores(read_cores(root, range(len(layout))))


@pytest.mark.parametrize("layout", RECORDED.values(), ids=RECORDED)
def test_job_stays_on_one_socket_of_a_recorded_machine(tmp_path: Path, layout: list[tuple[int, int, int]]) -> None:
    cores = recorded_cores(tmp_path, layout)
    rng = random.Random(1)
    held = list[str]()
    for number in range(300):
        count = 2 * rng.randint(1, len(layout) // 4)
        while len(cores.used()) + count > len(layout):
            cores.release(held.pop(rng.randrange(len(held))))
        free = Counter(layout[cpu][1] for cpu in set(cores.cpus) - cores.used())
        cpus = cores.assign(str(number), CoreRequest(count))
        held.append(str(number))
        assert len({layout[cpu][0] for cpu in cpus}) == count // 2
        assert len({layout[cpu][1] for cpu in cpus}) == (1 if max(free.values()) >= count else 2)


def test_job_larger_than_the_numa_node_of_its_gpu_stays_on_that_socket(tmp_path: Path) -> None:
    layout = RECORDED["2 x AMD EPYC 7451"]
    cpus = recorded_cores(tmp_path, layout).assign("a", CoreRequest(24, near=frozenset({6})))
    assert {layout[cpu][1:] for cpu in cpus} == {(1, 4), (1, 6)}

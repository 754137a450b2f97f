"""A task that gets its container from a range's worker is isolated and limited like one that the agent starts.

The tests use real workers and LXC, without a scheduler.
"""

import os
import re
import signal
from collections.abc import AsyncIterator, Iterator
from itertools import count
from math import inf
from pathlib import Path
from typing import Any

import msgspec
import psutil
import pytest
import trio

from node.containers.allocations.ranges import range_runner
from node.containers.allocations.resources.allowances import Allowances
from node.containers.allocations.runner import AllocationRunner
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.host.mounts.volumes import VolumeRoot
from node.images.store import ImageStore
from node.network.bridges import ensure_bridge, remove_interface
from node.network.container_network import ContainerNetwork
from node.network.local_networks import DEFAULT_NETWORK, NetworkSettings
from node.network.pools import AddressRange
from scheduler.model import task_range
from scheduler.model.events import ContainerEnded, RangeProgressed
from scheduler.model.job import ArrayRange, JobSpec
from scheduler.model.ranges import index_ranges
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files, Scratch, Volume
from scheduler.model.spec.limits import Limits, Rlimit
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.task import Allocation, AllocationId, Result
from scheduler.model.task_range import RangeId, RangeProgress, RangeRows, TaskRange
from scheduler.model.write_lease import HeldLease
from tests.conftest import shared_directory
from tests.node.conftest import SPEC, Disk, FakeNftables
from tests.node.host.folders import import_folder
from tests.waiting import until

pytestmark = [pytest.mark.root, pytest.mark.lxc]

JOB = 7001
SINGLE_JOB = 8001
BRIDGE = f"ffrange{os.getpid() % 100_000}"
SUBNET = "10.213.11.0/27"
MIB = 1 << 20


class Node(Disk):
    """One node's allocation runner with the LXC runtime."""

    runtime: LxcRuntime
    runner: AllocationRunner
    numbers = count(1)

    def network(self) -> ContainerNetwork:
        networks = {DEFAULT_NETWORK: (BRIDGE, AddressRange.parse(SUBNET))}
        settings = NetworkSettings(networks, self.runtime._cgroups.root, range(1024, 32768), range(20000, 30000))
        return ContainerNetwork(settings, self.directory / "network", FakeNftables())

    def job(self, line: str, **changes: Any) -> JobSpec:
        fields = {
            "argv": ("sh", "-c", f"I=$FOFOCA_TASK_INDEX; {line}"),
            "image_digest": self.digest,
            "array": ArrayRange(0, 99),
            "network": "none",
            "request": Resources(500, 32 * MIB),
        }
        return msgspec.structs.replace(SPEC, **(fields | changes))

    def start_range(self, job: JobSpec, indices: list[int], slots: int = 1, rows: RangeRows | None = None) -> TaskRange:
        id_ = RangeId(JOB, 1, next(self.numbers))
        work = TaskRange(id_, "n1", "ann", job, tuple(index_ranges(indices)), slots, rows=rows)
        self.runner.ranges.start(work)
        return work

    async def finish_range(self, work: TaskRange) -> RangeProgress:
        """Wait for a range to finish, remove it, and return the sum of its reports."""

        def reports() -> list[RangeProgress]:
            return [e.progress for e in self.events if isinstance(e, RangeProgressed) and e.progress.id == work.id]

        await until(lambda: any(not report.slots for report in reports()))
        self.runner.ranges.remove(work.id)
        lists = ("ended", "long_running", "untouched", "unknown")
        total = RangeProgress(work.id, 0, *(sum((getattr(report, name) for report in reports()), ()) for name in lists))
        assert sorted(total.indices()) == work.indices()
        return msgspec.structs.replace(total, cause=reports()[-1].cause)

    async def run_array(self, job: JobSpec, size: int) -> list[Result]:
        """Run tasks one after another in ranges, and return their results."""
        results: dict[int, Result] = {}
        while left := [index for index in range(size) if index not in results]:
            progress = await self.finish_range(self.start_range(job, left))
            assert progress.ended, progress
            results.update(progress.ended)
        return [results[index] for index in range(size)]

    async def run_single(self, job: JobSpec, index: int = 0) -> Result:
        id_ = AllocationId(SINGLE_JOB, index, 1)
        self.runner.start(Allocation(id_, "n1", "ann", job))
        return await self.finish_single(id_)

    async def finish_single(self, id_: AllocationId) -> Result:
        await until(lambda: any(isinstance(event, ContainerEnded) and event.id == id_ for event in self.events))
        self.runner.remove(id_)
        await until(lambda: not self.runner.remover.removing)
        return self.ended(id_).result

    async def output(self, index: int, job: int = JOB, stream: Any = "stdout") -> str:
        return (await self.runner.logs.read(AllocationId(job, index, 1), stream, 0, MIB))[0].data.decode()

    def leftovers(self) -> list[object]:
        runtime = self.runtime
        directories = [name for name in os.listdir(runtime.workers.containers) if not name.startswith(".spare.")]
        host = [*runtime._cgroups.names(), *runtime._filesystems.names(), *runtime._locks.glob(".*")]
        return [
            *directories,
            *host,
            *self.directory.glob("network/*.json"),
            *Path("/sys/class/net").glob(f"{BRIDGE}/brif/*"),
        ]


@pytest.fixture
async def node(
    lxc_runtime: LxcRuntime, busybox_image: Path, nursery: trio.Nursery, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Node]:
    """Yield a node whose ranges do not depend on the speed of the host, and check that it cleans up afterwards."""
    monkeypatch.setattr(task_range, "RANGE_S", 600.0)
    monkeypatch.setattr(range_runner, "LONG_RUNNING_S", 600.0)
    with shared_directory("ranges") as directory:
        store = await ImageStore.open(directory / "images")
        node = Node(directory, store, (await import_folder(store, "busybox", busybox_image)).digest)
        (directory / "data").mkdir()
        node.allowances = Allowances({"data": VolumeRoot("data", directory / "data", writable=True)})
        node.runner = node.create_runner(nursery, lambda _: lxc_runtime)
        lxc_runtime.write_leases.recover()
        lxc_runtime.write_leases.write(HeldLease("n1", inf))  # A task that can write a volume waits for its lease.
        yield node
        with trio.move_on_after(30) as waiting:
            waiting.shield = True
            await until(lambda: not node.leftovers())
        assert node.leftovers() == []


@pytest.fixture
def bridge() -> Iterator[None]:
    ensure_bridge(BRIDGE, AddressRange.parse(SUBNET).gateways[0])
    yield
    remove_interface(BRIDGE)


async def test_task_has_same_confinement_limits_and_mounts_as_individual_task(node: Node) -> None:
    line = """env | busybox sort; id; umask; pwd; ulimit -a; busybox hostname; echo $$; ls /proc/self/fd; ls -a / /etc
        cat /etc/hosts /etc/hostname /proc/self/uid_map /proc/self/cgroup /proc/self/oom_score_adj
        busybox stat -c '%n %a %u %g' / /etc /etc/* /tmp /data; busybox cut -d' ' -f5,6 /proc/self/mountinfo
        grep -E '^(Cap|Seccomp|NoNewPrivs|Sig(Blk|Ign)|Cpus_allowed)' /proc/self/status; cd /sys/fs/cgroup
        busybox head memory/memory.limit_in_bytes cpu/cpu.cfs_quota_us pids/pids.max cpuset/cpuset.cpus *.max 2>&1"""
    limits = Limits(cores="0", rlimits=(Rlimit(name="nofile", soft=77),))
    for index, job in enumerate(
        [node.job(line), node.job(line, limits=limits, files=Files(volumes=(Volume("data", "/data"),)))]
    ):
        await node.finish_range(node.start_range(job, [index]))
        await node.run_single(job, index)
        expected = (await node.output(index, SINGLE_JOB)).replace(str(SINGLE_JOB), str(JOB))
        assert f"HOSTNAME=job{JOB}-{index}\n" in expected
        assert str(32 * MIB) in expected
        assert await node.output(index) == expected


async def test_no_file_process_ipc_object_network_state_or_usage_reaches_next_task(node: Node) -> None:
    outside = node.directory / "outside"
    outside.mkdir()
    (outside / "hosts").write_text("of the host")
    changes = (
        "true",
        "echo x >/tmp/file; busybox rm /bin/yes",
        "echo x >>/etc/hosts",
        "chmod 700 /",
        f"busybox rm -r /etc; busybox ln -s {outside} /etc",
        "mkdir -p /" + "deep/" * 50,
        "echo x >/dev/shm/file; : >/dev/mqueue/queue; nc -l -p 99 & ping -c1 127.0.0.1 >/dev/null; sleep 600 &",
        "dd if=/dev/zero of=/dev/null bs=20M count=10 2>/dev/null",
        "true",
    )
    state = """echo $$ /proc/[0-9]*; ls -A / /bin /tmp /dev/shm /dev/mqueue; busybox stat -c '%n %a %F' / /etc /etc/*
        grep -v job /etc/hosts; cat /proc/net/tcp /proc/sysvipc/*; grep lo: /proc/net/dev"""
    cases = " ".join(f"{index}) {change}\n;;" for index, change in enumerate(changes))
    results = await node.run_array(node.job(f"{state}; case $I in {cases} esac"), len(changes))
    assert [result.exit_code for result in results] == [0] * len(changes)
    assert {await node.output(index) for index in range(len(changes))} == {await node.output(0)}
    assert (await node.output(0)).startswith("1 /proc/1\n")
    assert results[-1].memory_peak_bytes < 10 * MIB < results[-2].memory_peak_bytes
    assert 0 < results[-1].cpu_ns < results[-2].cpu_ns
    assert (outside / "hosts").read_text() == "of the host"


async def test_exit_code_oom_kill_and_output_belong_to_one_task(node: Node) -> None:
    line = "case $I in 0) exec dd if=/dev/zero of=/dev/null bs=100M;; 2) echo out; echo err >&2; exit 7;; esac"
    results = await node.run_array(node.job(line), 4)
    outcomes = [(result.exit_code, result.oom_killed) for result in results]
    assert outcomes == [(137, True), (0, False), (7, False), (0, False)]
    assert [await node.output(index) for index in (2, 3)] == ["out\n", ""]
    assert await node.output(2, stream="stderr") == "err\n"
    assert "err" in results[2].last_lines


@pytest.mark.parametrize("reuse", [False, True])
async def test_node_wide_oom_kill_of_a_child_evicts_only_its_task(node: Node, reuse: bool) -> None:
    assert node.runtime.throttler is not None
    node.runtime.throttler.set_total_limit(96 * MIB)
    line = "[ $I = 0 ] && dd if=/dev/zero of=/dev/null bs=200M count=1; exit 0"
    job = node.job(line, request=Resources(500, 256 * MIB), reuse=reuse)
    results = await node.run_array(job, 2)
    results += [await node.run_single(job, index) for index in range(2)]
    assert [(result.evicted, result.success) for result in results] == [(True, False), (False, True)] * 2


@pytest.mark.parametrize("reuse", [False, True])
async def test_task_gets_its_own_row_as_text(node: Node, reuse: bool) -> None:
    values = ["first", "x" * 30_000, "", ' "a b"; $(id) ', "two\nlines", "{value}", "last"]
    rows = {index: ("sh", value) for index, value in enumerate(values)} | {len(values): ("nothing", "")}
    line = 'printf "[%s]" "$@" "$FOFOCA_ROW_value"'
    job = node.job("", argv=("{program}", "-c", line, "sh", "{value}", "end"), reuse=reuse)
    results: dict[int, Result] = {}
    while left := sorted(rows.keys() - results.keys()):
        progress = await node.finish_range(node.start_range(job, left, rows=RangeRows(("program", "value"), rows)))
        assert progress.ended, progress
        results.update(progress.ended)
    assert [await node.output(index) for index in range(len(values))] == [f"[{text}][end][{text}]" for text in values]
    assert results[len(values)].error == "command nothing was not found in the image"


async def test_row_without_a_command_is_returned(node: Node) -> None:
    rows = RangeRows(("program",), {0: ("true",), 1: ("",)})
    progress = await node.finish_range(node.start_range(node.job("", argv=("{}",), reuse=True), [0, 1], rows=rows))
    assert (progress.untouched, progress.cause) == ((0, 1), "The command of task 1 is empty.")


async def test_slot_starts_no_task_after_too_many_failures(node: Node) -> None:
    work = TaskRange(RangeId(JOB, 1, 1), "n1", "ann", node.job("exit 7"), ((0, 9),), 1, extended=True, failures_max=1)
    node.runner.ranges.start(work)
    progress = await node.finish_range(work)
    assert sorted(progress.untouched) == list(range(1, 10))


async def test_time_limit_and_missing_command_are_reported_as_for_individual_task(node: Node) -> None:
    jobs = [node.job("sleep 600", time_limit_s=0.2, stop_grace_s=0.0), node.job("", argv=("nothing",))]
    for index, job in enumerate(jobs):
        ((_, ranged),) = (await node.finish_range(node.start_range(job, [index]))).ended
        single = await node.run_single(job, index)
        assert not single.success
        assert (ranged.exit_code, ranged.timed_out, ranged.error) == (single.exit_code, single.timed_out, single.error)


@pytest.mark.usefixtures("bridge")
async def test_each_task_has_own_address_and_mac_address(node: Node) -> None:
    await node.run_array(node.job("ip addr show eth0; cat /etc/hosts", network=SPEC.network), 4)
    outputs = [await node.output(index) for index in range(4)]
    addresses = [re.findall(r"inet ([\d.]+)", output)[0] for output in outputs]
    assert len(set(addresses)) == len({re.findall(r"link/ether (\S+)", output)[0] for output in outputs}) == 4
    assert all(f"{address} job{JOB}-{index}\n" in outputs[index] for index, address in enumerate(addresses))


@pytest.mark.usefixtures("bridge")
@pytest.mark.parametrize(("exit_code", "attached"), [(0, 2), (1, 1)])
async def test_address_of_failed_task_is_released_before_its_range_finishes(node: Node, exit_code, attached) -> None:
    line = f"[ $I = 1 ] || exit {exit_code}; until [ -e /data/go ]; do sleep 0.05; done"
    job = node.job(line, network=SPEC.network, files=Files(volumes=(Volume("data", "/data"),)))
    work = node.start_range(job, [0, 1])
    await until(lambda: any(isinstance(event, RangeProgressed) and event.progress.ended for event in node.events))
    assert len(list(node.directory.glob("network/*.json"))) == attached
    (node.directory / "data/go").touch()
    await node.finish_range(work)


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"files": Files(scratch=Scratch(16 * MIB, "/scratch"))}, "--scratch"),
        ({"network": SPEC.network, "networking": Networking(publish=(Publish(80),))}, "--publish"),
        ({"networking": Networking(sysctls=("net.ipv4.nothing=1",))}, "a container failed to start"),
    ],
)
async def test_tasks_that_template_cannot_start_are_returned(node: Node, changes: dict[str, Any], cause: str) -> None:
    progress = await node.finish_range(node.start_range(node.job("true", **changes), [0, 1, 2]))
    assert sorted(progress.untouched) == [0, 1, 2]
    assert cause in progress.cause
    assert not list(node.runtime.workers.containers.glob(f"{JOB}.?.1"))


@pytest.mark.usefixtures("bridge")
async def test_long_running_task_can_be_entered_and_stopped_after_its_range_is_gone(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(range_runner, "LONG_RUNNING_S", 0.05)
    line = "echo early; trap 'echo stopped >/data/last; exit 4' TERM; : >/data/ready; sleep 600 & wait"
    job = node.job(line, network=SPEC.network, files=Files(volumes=(Volume("data", "/data"),)))
    work = node.start_range(job, [3, 4])
    assert (await node.finish_range(work)).long_running == (3,)
    allocation = work.allocation(3)
    node.runner.start(allocation)
    await until(lambda: node.started and (node.directory / "data/ready").exists() and not node.runner.remover.removing)
    assert node.addresses == 1
    assert node.runtime.meter.usage()[str(allocation.id)].pids >= 1
    enter = node.runtime.access.attach_command(str(allocation.id)).command
    entered = await trio.run_process([*enter, "sh", "-c", "echo $HOSTNAME $FOFOCA_TASK_INDEX"], capture_stdout=True)
    assert entered.stdout == f"job{JOB}-3 3\n".encode()
    node.runner.stop(allocation.id, 60, "cancelled")
    assert (await node.finish_single(allocation.id)).exit_code == 4
    assert (await node.output(3), (node.directory / "data/last").read_text()) == ("early\n", "stopped\n")


async def test_container_of_killed_worker_is_removed_and_its_task_is_unknown(node: Node) -> None:
    job = node.job(": >/data/ready; sleep 600", files=Files(volumes=(Volume("data", "/data"),)))
    work = node.start_range(job, [0, 1])
    await until((node.directory / "data/ready").exists)
    directory = str(node.runtime.workers.directory(str(work.id)).path)
    (worker,) = [
        child for child in psutil.Process().children() if child.status() != "zombie" and directory in child.cmdline()
    ]
    worker.send_signal(signal.SIGKILL)
    progress = await node.finish_range(work)
    assert (progress.unknown, progress.untouched) == ((0,), (1,))

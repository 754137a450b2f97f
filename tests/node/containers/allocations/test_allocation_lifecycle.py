"""Tests for the lifecycle of an allocation's container, including failures. The fake containers run in virtual time."""

import errno
from collections.abc import Sequence
from dataclasses import replace

import msgspec
import pytest
import trio

from node.config.sections import RuntimeSection as RuntimeSettings
from node.containers.allocations.faults import is_node_fault
from node.containers.allocations.removal import REMOVE_RETRY_S
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.protocol import LogChunk
from node.containers.runtime.spec import ContainerSpec
from node.host.devices import device_pool
from node.images.errors import ImageInUse, ImageUnreachable
from node.images.exchange import ImageExchange
from node.network import repair
from node.network.bridges import PoolExhausted
from scheduler.model.condition import NO_CONDITION, Condition, HealthState
from scheduler.model.events import ContainerEnded
from scheduler.model.job import OnLost
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.spec.service import ServiceMember
from scheduler.model.task import Allocation, AllocationId
from tests.node.conftest import ALLOCATION_ID, Disk
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime


async def test_container_runs_once_and_output_survives_removal(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("write", "hello"))
    runner.start(disk.allocation("write", "hello"))
    await trio.sleep(20)
    assert disk.started == [ALLOCATION_ID]
    assert disk.ended().result.success
    assert disk.addresses == 1
    runner.remove(ALLOCATION_ID)
    runner.remove(ALLOCATION_ID)
    await trio.sleep(20)
    assert disk.containers.log == [
        ("prepare", str(ALLOCATION_ID)),
        ("start", str(ALLOCATION_ID)),
        ("remove", str(ALLOCATION_ID)),
    ]
    assert disk.containers.containers == {}
    assert disk.addresses == 0
    assert await runner.logs.read(ALLOCATION_ID, "stdout", 0, 100) == (LogChunk(0, b"hello\n", 6), True)


@pytest.mark.parametrize("second", [("write", "second"), ("exit", "0")])
async def test_repeated_attempt_does_not_show_previous_container_output(
    second: tuple[str, ...], disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """A home node that was restored from a backup can start the same attempt again."""
    runner = disk.create_runner(nursery)
    for argv in (("write", "first"), second):
        runner.start(disk.allocation(*argv))
        await trio.sleep(20)
        runner.remove(ALLOCATION_ID)
        await trio.sleep(20)
    written = b"second\n" if "write" in second else b""
    assert (await runner.logs.read(ALLOCATION_ID, "stdout", 0, 100))[0].data == written


async def test_failed_setup_does_not_show_previous_container_output(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    for digest in (disk.digest, "sha256:" + "0" * 64):
        disk.digest = digest
        runner.start(disk.allocation("write", "first"))
        await trio.sleep(200)
        runner.remove(ALLOCATION_ID)
        await trio.sleep(20)
    assert (await runner.logs.read(ALLOCATION_ID, "stdout", 0, 100))[0].data == b""


async def test_container_gets_owner_uid_range_address_and_image_rootfs(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("sleep", "100"))
    await trio.sleep(20)
    spec = disk.containers.containers[str(ALLOCATION_ID)].spec
    assert spec.user_base == 100_000
    assert spec.rootfs == disk.store.rootfs(disk.digest)
    assert spec.network is not None
    assert spec.network.address == "10.9.9.2/29"


async def test_image_cannot_be_removed_while_container_exists(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    with pytest.raises(ImageInUse):
        await disk.store.remove("busybox")
    runner.remove(ALLOCATION_ID)
    await trio.sleep(20)
    await disk.store.remove("busybox")


async def test_missing_image_fails_attempt_with_explanation(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    disk.digest = "sha256:" + "0" * 64
    disk.create_runner(nursery).start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    result = disk.ended().result
    assert "not available on any reachable node" in (result.error or "")
    assert result.unfit, "another node may reach it"


@pytest.mark.parametrize("there", [True, False])
async def test_start_failure_is_blamed_on_job_only_if_host_network_is_intact(
    there: bool, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "table_handle", lambda *_: int(there))
    monkeypatch.setattr(repair, "_missing", lambda _: "")
    disk.create_runner(nursery).start(disk.allocation("missing"))
    await trio.sleep(20)
    result = disk.ended().result
    assert (result.unfit, "cannot run missing" in result.error) == (not there, there)


@pytest.mark.parametrize(
    ("argv", "lasts"), [(("late", "9"), False), (("sleep", "1.5"), False), (("sleep", "9"), True)], ids=str
)
async def test_instance_without_health_check_is_starting_until_command_stays_up(
    argv: tuple[str, ...], lasts: bool, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    allocation = disk.allocation(*argv)
    spec = msgspec.structs.replace(allocation.spec, service=ServiceMember("web", 1, 1))
    disk.create_runner(nursery).start(msgspec.structs.replace(allocation, spec=spec))
    await trio.sleep(20)
    assert disk.conditions == [Condition(health=HealthState.STARTING), *[NO_CONDITION] * lasts]


class SlowImageExchange(ImageExchange):
    """An image exchange that takes ten seconds to fetch an image and reports its progress."""

    def has(self, images: Sequence[str]) -> bool:
        return False

    async def acquire(self, images: Sequence[str], user: str) -> tuple[str, ...]:
        self.started_s = trio.current_time()
        await trio.sleep(10)
        return await super().acquire(images, user)

    def fetch_progress(self, digest: str, name: str) -> str:
        return f"fetching image {name}: {10 * (trio.current_time() - self.started_s):.0f} %"


async def test_image_fetch_progress_is_reported_at_most_once_per_second(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery, exchange=SlowImageExchange)
    allocation = disk.allocation("sleep", "100")
    runner.start(msgspec.structs.replace(allocation, spec=msgspec.structs.replace(allocation.spec, image="debian:12")))
    await trio.sleep(5.5)
    assert [condition.activity for condition in disk.conditions] == [
        f"fetching image debian:12: {n}0 %" for n in range(1, 6)
    ]
    await trio.sleep(20)
    assert disk.conditions[-1] == NO_CONDITION
    assert disk.started == [ALLOCATION_ID]
    assert len(disk.conditions) <= 11


async def test_frozen_condition_is_reported_again_after_agent_restart(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    held = disk.allocation("sleep", "1000")
    async with trio.open_nursery() as first:
        runner = disk.create_runner(first)
        runner.start(held)
        await trio.sleep(5)
        await disk.runtime.freezer.freeze(str(ALLOCATION_ID))
        runner.conditions.set_frozen(str(ALLOCATION_ID), True)
        assert disk.conditions == [Condition(frozen=True)]
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        runner = disk.create_runner(second)
        await runner.recover([held])
        await trio.sleep(5)
        assert disk.conditions == [Condition(frozen=True)]
        second.cancel_scope.cancel()


@pytest.mark.parametrize("after_s", [0.0, 0.5, 5.0])
async def test_stop_at_any_time_reports_exactly_one_exit(
    after_s: float, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("sleep", "1000"))
    await trio.sleep(after_s)
    runner.stop(ALLOCATION_ID, 1.0, "cancelled")
    runner.stop(ALLOCATION_ID, 1.0, "cancelled")
    await trio.sleep(20)
    result = disk.ended().result
    assert result.exit_code == 143 or "stopped before it started" in (result.error or "")
    assert (
        str(ALLOCATION_ID) not in disk.containers.containers
        or disk.containers.containers[str(ALLOCATION_ID)].exit is not None
    )


async def test_stop_while_resources_are_released_keeps_the_real_result(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    runner = disk.create_runner(nursery)

    async def stop_during_release(_devices: object, _name: str) -> None:
        runner.stop(ALLOCATION_ID, 1.0, "cancelled")
        await trio.sleep(1)

    monkeypatch.setattr(type(runner._services.devices), "release", stop_during_release)
    runner.start(disk.allocation("exit", "7"))
    await trio.sleep(20)
    assert [event.result.exit_code for event in disk.events if isinstance(event, ContainerEnded)] == [7]


async def test_stopping_unknown_container_reports_exit_immediately(disk: Disk, nursery: trio.Nursery) -> None:
    disk.create_runner(nursery).stop(ALLOCATION_ID, 1.0, "outdated")
    assert "no container" in (disk.ended().result.error or "")


async def test_restarted_agent_adopts_running_containers_and_reports_exited_ones(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    ended = task(1)
    long_running = task(2)
    held = [disk.allocation("sleep", "10", "7", id=ended), disk.allocation("sleep", "100", id=long_running)]
    async with trio.open_nursery() as first:
        runner = disk.create_runner(first)
        for allocation in held:
            runner.start(allocation)
        await trio.sleep(5)
        first.cancel_scope.cancel()  # For containers, this is like kill -9.
    await trio.sleep(20)
    disk.events.clear()
    async with trio.open_nursery() as second:
        await disk.create_runner(second).recover(held)
        await trio.sleep(5)
        assert disk.ended(ended).result.exit_code == 7
        assert disk.started == [long_running]
        with pytest.raises(ImageInUse):
            await disk.store.remove("busybox")
        await trio.sleep(200)
        assert disk.ended(long_running).result.success
    assert [step for step, _ in disk.containers.log].count("start") == 2


async def test_unstarted_container_is_set_up_again_after_agent_restart(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    held = [disk.allocation("exit", "0")]
    async with trio.open_nursery() as first:
        disk.create_runner(first).start(held[0])
        while not disk.containers.containers:
            await trio.sleep(0.01)
        first.cancel_scope.cancel()
    assert disk.started == []
    async with trio.open_nursery() as second:
        await disk.create_runner(second).recover(held)
        await trio.sleep(20)
    assert disk.started == [ALLOCATION_ID]
    assert disk.ended().result.success


async def test_allocation_that_may_have_run_is_not_started_after_host_reboot(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    unseen = task(1)
    ended = task(2)
    held = [disk.allocation("exit", "0", id=unseen), disk.allocation("sleep", "1", "7", id=ended)]
    async with trio.open_nursery() as first:
        disk.create_runner(first).start(held[1])
        await trio.sleep(5)
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        runner = disk.create_runner(second)
        await runner.recover(held, restarted=True)
        await trio.sleep(20)
        assert disk.started == []
        assert disk.ended(unseen).result.error == "the host was restarted"
        assert disk.ended(ended).result.exit_code == 7
        for id_ in (unseen, ended):
            runner.remove(id_)
        await trio.sleep(20)
        assert disk.containers.containers == {}
        assert disk.addresses == 0


def single_allocation(disk: Disk, *argv: str) -> Allocation:
    allocation = disk.allocation(*argv)
    spec = msgspec.structs.replace(allocation.spec, on_lost=OnLost.SINGLE)
    return msgspec.structs.replace(allocation, spec=spec)


async def test_container_stops_only_when_lease_is_not_renewed(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(single_allocation(disk, "sleep", "1000"), trio.current_time() + 10)
    await trio.sleep(8)
    runner.renew(ALLOCATION_ID, trio.current_time() + 10)
    await trio.sleep(8)
    assert not [event for event in disk.events if isinstance(event, ContainerEnded)]
    await trio.sleep(8)
    result = disk.ended().result
    assert (result.exit_code, result.error) == (None, "its lease expired without a response from its home node")


async def test_lease_arriving_after_exit_does_not_restart_container(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """A restarted agent receives every lease again, possibly before it has reported the exit to its scheduler."""
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("write", "hello"), trio.current_time() + 60)
    await trio.sleep(20)
    runner.start(disk.allocation("write", "hello"), trio.current_time() + 60)
    await trio.sleep(20)
    assert disk.ended().result.success
    assert disk.started == [ALLOCATION_ID]


async def test_leased_container_does_not_start_if_lease_cannot_be_written(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    runner = disk.create_runner(nursery)
    monkeypatch.setattr(disk.runtime, "set_lease", full)
    runner.start(disk.allocation("sleep", "5"), lease_until_s=trio.current_time() + 60)
    await trio.sleep(10)
    assert disk.started == []
    assert disk.ended().result.unfit, "another node may have room"


async def test_leased_container_waits_for_new_lease_after_agent_restart(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    await runner.recover([single_allocation(disk, "exit", "0")])
    await trio.sleep(20)
    assert disk.events == []
    runner.start(single_allocation(disk, "exit", "0"), trio.current_time() + 10)
    await trio.sleep(20)
    assert disk.started == [ALLOCATION_ID]


async def test_orphaned_container_is_removed_and_its_output_retained(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as first:
        disk.create_runner(first).start(disk.allocation("write", "farewell"))
        await trio.sleep(5)
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        runner = disk.create_runner(second)
        await runner.recover([])
        await trio.sleep(20)
        assert disk.containers.containers == {}
        assert disk.addresses == 0
        assert (await runner.logs.read(ALLOCATION_ID, "stdout", 0, 100))[0].data == b"farewell\n"
    assert disk.events == []


async def test_stale_address_is_released_after_agent_restart(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    disk.network().attach(disk.allocation("exit", "0", id=AllocationId(1, 0, 1)), 100_000)
    await disk.create_runner(nursery).recover([])
    assert disk.addresses == 0


async def test_address_exhaustion_fails_attempt_but_not_agent(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    ids = [task(index) for index in range(6)]
    for id_ in ids:
        runner.start(disk.allocation("sleep", "1000", id=id_))
    await trio.sleep(20)
    assert len(disk.started) == 5
    (failed,) = [event for event in disk.events if isinstance(event, ContainerEnded)]
    assert "No address is free" in (failed.result.error or "")


class FaultyRuntime(FakeRuntime):
    """A runtime whose `start` has a bug, whose `stop` hits a full disk, and whose `remove` fails twice."""

    removals = 0

    async def start(self, spec: ContainerSpec) -> int:
        if spec.argv[0] == "bug":
            raise KeyError("a bug")
        if spec.argv[0] == "hang":
            await trio.sleep_forever()
        return await super().start(spec)

    async def stop(self, name: str, grace_s: float) -> None:
        raise OSError("no space left on device")

    async def remove(self, name: str) -> None:
        self.removals += 1
        if self.removals <= 2:
            raise ContainerError("it does not die")
        await super().remove(name)


async def test_runtime_error_affects_only_its_own_container(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery, FaultyRuntime)
    runner.start(disk.allocation("bug", id=task(1)))
    runner.start(disk.allocation("sleep", "60"))
    await trio.sleep(10)
    runner.stop(ALLOCATION_ID, 1.0, "cancelled")
    await trio.sleep(100)
    assert "KeyError" in (disk.ended(task(1)).result.error or "")
    assert disk.ended().result.success, "the stop failed, and so it ran to its end"


async def test_failed_removal_is_retried_and_retains_address_and_image(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery, FaultyRuntime)
    runner.start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    runner.remove(ALLOCATION_ID)
    await trio.sleep(REMOVE_RETRY_S)
    assert disk.addresses == 1
    with pytest.raises(ImageInUse):
        await disk.store.remove("busybox")
    await trio.sleep(5 * REMOVE_RETRY_S)
    assert disk.containers.containers == {}
    assert disk.addresses == 0
    await disk.store.remove("busybox")


async def test_hanging_setup_times_out_and_leaves_no_container(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    def runtime_with_working_removal(host: FakeHost) -> FakeRuntime:
        runtime = FaultyRuntime(host)
        runtime.removals = 2
        return runtime

    runner = disk.create_runner(nursery, runtime_with_working_removal, replace(RuntimeSettings(), start_timeout_s=5.0))
    runner.start(disk.allocation("hang"))
    await trio.sleep(30)
    assert "took longer than 5 s" in (disk.ended().result.error or "")
    assert disk.containers.containers == {}


async def test_exclusive_resources_are_released_as_soon_as_task_exits(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """The home node places the next task when it receives the exit, before it requests removal of the old container."""
    runner = disk.create_runner(nursery)
    for id_ in (ALLOCATION_ID, AllocationId(1001, 1, 1)):
        made = disk.allocation("exit", "0", id=id_)
        networking = Networking(publish=(Publish(80, 30_080),), mac="02:00:00:00:00:05")
        spec = msgspec.structs.replace(made.spec, limits=Limits(exclusive_cores=7), networking=networking)
        runner.start(msgspec.structs.replace(made, spec=spec))
        await trio.sleep(20)
        assert disk.ended(id_).result.success


async def test_task_has_exclusive_devices_until_it_exits(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    ids = [task(index) for index in range(3)]
    for id in ids:
        one = disk.allocation("sleep", "5", id=id)
        request = Resources(250, 64 << 20, (("gpu", 1),))
        runner.start(msgspec.structs.replace(one, spec=msgspec.structs.replace(one.spec, request=request)))
        await trio.sleep(2)
    specs = [disk.containers.containers[str(id)].spec for id in ids[:2]]
    assert [[(str(device.path), device.open) for device in spec.limits.devices] for spec in specs] == [
        [("/dev/zero", True)],
        [("/dev/full", True)],
    ]
    assert [dict(spec.env)["FOFOCA_GPU"] for spec in specs] == ["0", "1"]
    assert {dict(spec.env)["CUDA_VISIBLE_DEVICES"] for spec in specs} == {"0"}
    assert disk.ended(ids[2]).result.unfit, "another node may have one"
    await trio.sleep(10)
    last = disk.allocation("sleep", "5", id=task(3))
    runner.start(
        msgspec.structs.replace(
            last, spec=msgspec.structs.replace(last.spec, request=Resources(250, 64 << 20, (("gpu", 2),)))
        )
    )
    await trio.sleep(2)
    assert dict(disk.containers.containers[str(task(3))].spec.env)["FOFOCA_GPU"] == "0,1"


async def test_task_with_device_finishes_normally_on_full_disk(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    runner = disk.create_runner(nursery)
    one = disk.allocation("sleep", "5")
    request = Resources(250, 64 << 20, (("gpu", 1),))
    runner.start(msgspec.structs.replace(one, spec=msgspec.structs.replace(one.spec, request=request)))
    await trio.sleep(2)
    monkeypatch.setattr(device_pool, "write_durably", full)
    await trio.sleep(10)
    assert disk.ended().result.success
    runner.remove(ALLOCATION_ID)
    await trio.sleep(10)
    assert disk.addresses == 0


async def test_waiting_log_reader_returns_when_output_ends(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    runner = disk.create_runner(nursery)
    runner.start(disk.allocation("sleep", "5"))
    await trio.sleep(3)
    requested_s = trio.current_time()
    assert await runner.logs.read(ALLOCATION_ID, "stdout", 0, 100, wait_s=60) == (LogChunk(0, b"", 0), True)
    assert trio.current_time() - requested_s < 10


def task(index: int) -> AllocationId:
    return AllocationId(ALLOCATION_ID.job, index, ALLOCATION_ID.attempt)


@pytest.mark.parametrize(
    ("error", "unfit"),
    [
        (ImageUnreachable("busybox"), True),
        (PoolExhausted("port 8080/tcp of the node is taken by another task"), True),
        (OSError(errno.EROFS, "Read-only file system"), True),
        (ContainerError("no"), False),
        (OSError(errno.ENOENT, "No such file"), False),
    ],
)
def test_temporary_node_shortage_is_not_blamed_on_job(error: Exception, unfit: bool) -> None:
    assert is_node_fault(error) is unfit
    wrapped = ContainerError("its set-up failed")
    wrapped.__cause__ = error
    assert is_node_fault(wrapped) is unfit

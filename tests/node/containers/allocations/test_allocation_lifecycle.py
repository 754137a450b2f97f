"""From an allocation to a container and back, whatever happens in between; on containers that exist in time alone."""

from __future__ import annotations

import errno
from collections.abc import Sequence
from dataclasses import replace

import msgspec
import pytest
import trio

from node.base.config.sections import RuntimeSection as RuntimeSettings
from node.base.host.devices import device_instances
from node.containers.allocations.faults import is_nodes_fault
from node.containers.allocations.runner import REMOVE_RETRY_S
from node.containers.images.errors import ImageInUse, ImageOutOfReach
from node.containers.images.exchange import ImageExchange
from node.containers.network import repair
from node.containers.network.bridges import NothingFree
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.protocol import LogChunk
from node.containers.runtime.spec import ContainerSpec
from scheduler.model.condition import NO_CONDITION, Condition, HealthState
from scheduler.model.events import ContainerEnded
from scheduler.model.job import OnLost
from scheduler.model.resources import Resources
from scheduler.model.spec.limits import Limits
from scheduler.model.spec.networking import Networking, Publish
from scheduler.model.spec.service import ServiceMember
from scheduler.model.task import Allocation, AllocationId
from tests.node.conftest import MINE, Disk
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime


async def test_a_container_is_set_up_runs_ends_and_is_removed_with_its_output_kept(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(disk.allocation("write", "hello"))
    hands.start(disk.allocation("write", "hello"))
    await trio.sleep(20)
    assert disk.started == [MINE]
    assert disk.ended().result.success
    assert disk.addresses == 1
    hands.remove(MINE)
    hands.remove(MINE)
    await trio.sleep(20)
    assert disk.containers.log == [("prepare", str(MINE)), ("start", str(MINE)), ("remove", str(MINE))]
    assert disk.containers.containers == {}
    assert disk.addresses == 0
    assert await hands.logs.read(MINE, "stdout", 0, 100) == (LogChunk(0, b"hello\n", 6), True)


@pytest.mark.parametrize("second", [("write", "second"), ("exit", "0")])
async def test_what_a_former_container_of_the_same_attempt_wrote_is_not_shown_as_the_next_ones(
    second: tuple[str, ...], disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """Its home was restored from a backup, and makes the attempt anew."""
    hands = disk.agent(nursery)
    for argv in (("write", "first"), second):
        hands.start(disk.allocation(*argv))
        await trio.sleep(20)
        hands.remove(MINE)
        await trio.sleep(20)
    written = b"second\n" if "write" in second else b""
    assert (await hands.logs.read(MINE, "stdout", 0, 100))[0].data == written


async def test_former_output_is_not_shown_for_a_container_that_could_not_be_set_up(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    for digest in (disk.digest, "sha256:" + "0" * 64):
        disk.digest = digest
        hands.start(disk.allocation("write", "first"))
        await trio.sleep(200)
        hands.remove(MINE)
        await trio.sleep(20)
    assert (await hands.logs.read(MINE, "stdout", 0, 100))[0].data == b""


async def test_a_container_gets_its_owners_ids_an_address_and_the_images_root(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(disk.allocation("sleep", "100"))
    await trio.sleep(20)
    spec = disk.containers.containers[str(MINE)].spec
    assert spec.user_base == 100_000
    assert spec.rootfs == disk.store.rootfs(disk.digest)
    assert spec.network is not None
    assert spec.network.address == "10.9.9.2/29"


async def test_an_image_is_kept_as_long_as_its_container(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    with pytest.raises(ImageInUse):
        await disk.store.remove("busybox")
    hands.remove(MINE)
    await trio.sleep(20)
    await disk.store.remove("busybox")


async def test_a_missing_image_fails_the_attempt_in_words(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    disk.digest = "sha256:" + "0" * 64
    disk.agent(nursery).start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    result = disk.ended().result
    assert "no node that answers has it" in (result.error or "")
    assert result.unfit, "another node may reach it"


@pytest.mark.parametrize("there", [True, False])
async def test_a_container_that_can_not_start_is_to_blame_only_where_its_hosts_network_is_whole(
    there: bool, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(repair, "table_number", lambda *_: int(there))
    monkeypatch.setattr(repair, "_missing", lambda _: "")
    disk.agent(nursery).start(disk.allocation("missing"))
    await trio.sleep(20)
    result = disk.ended().result
    assert (result.unfit, "cannot run missing" in result.error) == (not there, there)


@pytest.mark.parametrize(
    ("argv", "lasts"), [(("late", "9"), False), (("sleep", "1.5"), False), (("sleep", "9"), True)], ids=str
)
async def test_an_instance_without_a_check_is_starting_until_its_command_is_seen_to_last(
    argv: tuple[str, ...], lasts: bool, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    allocation = disk.allocation(*argv)
    spec = msgspec.structs.replace(allocation.spec, service=ServiceMember("web", 1, 1))
    disk.agent(nursery).start(msgspec.structs.replace(allocation, spec=spec))
    await trio.sleep(20)
    assert disk.told == [Condition(health=HealthState.STARTING), *[NO_CONDITION] * lasts]


class Slowly(ImageExchange):
    """Has an image after ten seconds, and says how far it is."""

    def has(self, images: Sequence[str]) -> bool:
        return False

    async def acquire(self, images: Sequence[str], user: str) -> tuple[str, ...]:
        self.began_s = trio.current_time()
        await trio.sleep(10)
        return await super().acquire(images, user)

    def fetch_progress(self, digest: str, name: str) -> str:
        return f"fetching image {name}: {10 * (trio.current_time() - self.began_s):.0f} %"


async def test_while_an_image_is_fetched_the_task_says_so_once_a_second_at_most(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery, exchange=Slowly)
    allocation = disk.allocation("sleep", "100")
    hands.start(msgspec.structs.replace(allocation, spec=msgspec.structs.replace(allocation.spec, image="debian:12")))
    await trio.sleep(5.5)
    assert [each.doing for each in disk.told] == [f"fetching image debian:12: {n}0 %" for n in range(1, 6)]
    await trio.sleep(20)
    assert disk.told[-1] == NO_CONDITION
    assert disk.started == [MINE]
    assert len(disk.told) <= 11


async def test_a_frozen_container_is_told_also_by_the_next_agent(disk: Disk, autojump_clock: trio.abc.Clock) -> None:
    held = disk.allocation("sleep", "1000")
    async with trio.open_nursery() as first:
        hands = disk.agent(first)
        hands.start(held)
        await trio.sleep(5)
        await disk.runtime.freeze(str(MINE))
        hands.conditions.set_frozen(str(MINE), True)
        assert disk.told == [Condition(frozen=True)]
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        hands = disk.agent(second)
        await hands.recover([held])
        await trio.sleep(5)
        assert disk.told == [Condition(frozen=True)]
        second.cancel_scope.cancel()


@pytest.mark.parametrize("after_s", [0.0, 0.5, 5.0])
async def test_a_stop_at_any_moment_ends_it_once(
    after_s: float, disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(disk.allocation("sleep", "1000"))
    await trio.sleep(after_s)
    hands.stop(MINE, 1.0, "cancelled")
    hands.stop(MINE, 1.0, "cancelled")
    await trio.sleep(20)
    result = disk.ended().result
    assert result.exit_code == 143 or "stopped before it was started" in (result.error or "")
    assert str(MINE) not in disk.containers.containers or disk.containers.containers[str(MINE)].exit is not None


async def test_a_stop_of_nothing_is_answered_at_once(disk: Disk, nursery: trio.Nursery) -> None:
    disk.agent(nursery).stop(MINE, 1.0, "outdated")
    assert "no container" in (disk.ended().result.error or "")


async def test_a_restarted_agent_takes_over_what_runs_and_reports_what_ended(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    ended, lasting = task(1), task(2)
    held = [disk.allocation("sleep", "10", "7", id=ended), disk.allocation("sleep", "100", id=lasting)]
    async with trio.open_nursery() as first:
        hands = disk.agent(first)
        for allocation in held:
            hands.start(allocation)
        await trio.sleep(5)
        first.cancel_scope.cancel()  # kill -9 looks the same to containers
    await trio.sleep(20)
    disk.events.clear()
    async with trio.open_nursery() as second:
        await disk.agent(second).recover(held)
        await trio.sleep(5)
        assert disk.ended(ended).result.exit_code == 7
        assert disk.started == [lasting]
        with pytest.raises(ImageInUse):
            await disk.store.remove("busybox")
        await trio.sleep(200)
        assert disk.ended(lasting).result.success
    assert [step for step, _ in disk.containers.log].count("start") == 2


async def test_what_never_ran_is_set_up_anew_after_a_restart(disk: Disk, autojump_clock: trio.abc.Clock) -> None:
    held = [disk.allocation("exit", "0")]
    async with trio.open_nursery() as first:
        disk.agent(first).start(held[0])
        while not disk.containers.containers:
            await trio.sleep(0.01)
        first.cancel_scope.cancel()
    assert disk.started == []
    async with trio.open_nursery() as second:
        await disk.agent(second).recover(held)
        await trio.sleep(20)
    assert disk.started == [MINE]
    assert disk.ended().result.success


async def test_after_a_restart_of_the_host_nothing_is_run_of_which_nobody_knows_whether_it_ran(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    unseen, ended = task(1), task(2)
    held = [disk.allocation("exit", "0", id=unseen), disk.allocation("sleep", "1", "7", id=ended)]
    async with trio.open_nursery() as first:
        disk.agent(first).start(held[1])
        await trio.sleep(5)
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        hands = disk.agent(second)
        await hands.recover(held, restarted=True)
        await trio.sleep(20)
        assert disk.started == []
        assert disk.ended(unseen).result.error == "the host was restarted"
        assert disk.ended(ended).result.exit_code == 7
        for id_ in (unseen, ended):
            hands.remove(id_)
        await trio.sleep(20)
        assert disk.containers.containers == {}
        assert disk.addresses == 0


def single(disk: Disk, *argv: str) -> Allocation:
    allocation = disk.allocation(*argv)
    spec = msgspec.structs.replace(allocation.spec, on_lost=OnLost.SINGLE)
    return msgspec.structs.replace(allocation, spec=spec)


async def test_a_lease_that_is_not_renewed_ends_the_container_and_one_that_is_does_not(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(single(disk, "sleep", "1000"), trio.current_time() + 10)
    await trio.sleep(8)
    hands.renew(MINE, trio.current_time() + 10)
    await trio.sleep(8)
    assert not [event for event in disk.events if isinstance(event, ContainerEnded)]
    await trio.sleep(8)
    result = disk.ended().result
    assert (result.exit_code, result.error) == (None, "its lease passed without an answer from its home")


async def test_a_lease_that_comes_when_a_container_has_just_ended_starts_it_no_second_time(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """A new agent has every lease anew, and may not have told its scheduler of the end by then."""
    hands = disk.agent(nursery)
    hands.start(disk.allocation("write", "hello"), trio.current_time() + 60)
    await trio.sleep(20)
    hands.start(disk.allocation("write", "hello"), trio.current_time() + 60)
    await trio.sleep(20)
    assert disk.ended().result.success
    assert disk.started == [MINE]


async def test_what_may_run_under_a_lease_only_does_not_start_where_that_can_not_be_written(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    hands = disk.agent(nursery)
    monkeypatch.setattr(disk.runtime, "set_lease", full)
    hands.start(disk.allocation("sleep", "5"), lease_until_s=trio.current_time() + 60)
    await trio.sleep(10)
    assert disk.started == []
    assert disk.ended().result.unfit, "another node may have room"


async def test_what_may_run_under_a_lease_only_is_not_set_up_anew_after_a_restart(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    await hands.recover([single(disk, "exit", "0")])
    await trio.sleep(20)
    assert disk.events == []
    hands.start(single(disk, "exit", "0"), trio.current_time() + 10)
    await trio.sleep(20)
    assert disk.started == [MINE]


async def test_a_container_that_nobody_holds_is_removed_and_its_output_kept(
    disk: Disk, autojump_clock: trio.abc.Clock
) -> None:
    async with trio.open_nursery() as first:
        disk.agent(first).start(disk.allocation("write", "farewell"))
        await trio.sleep(5)
        first.cancel_scope.cancel()
    disk.events.clear()
    async with trio.open_nursery() as second:
        hands = disk.agent(second)
        await hands.recover([])
        await trio.sleep(20)
        assert disk.containers.containers == {}
        assert disk.addresses == 0
        assert (await hands.logs.read(MINE, "stdout", 0, 100))[0].data == b"farewell\n"
    assert disk.events == []


async def test_an_address_of_a_container_long_gone_is_free_after_a_restart(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    disk.network().attach(disk.allocation("exit", "0", id=AllocationId(1, 0, 1)), 100_000)
    await disk.agent(nursery).recover([])
    assert disk.addresses == 0


async def test_without_a_free_address_the_attempt_fails_and_the_agent_goes_on(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    ids = [task(index) for index in range(6)]
    for id_ in ids:
        hands.start(disk.allocation("sleep", "1000", id=id_))
    await trio.sleep(20)
    assert len(disk.started) == 5
    (failed,) = [event for event in disk.events if isinstance(event, ContainerEnded)]
    assert "no address is free" in (failed.result.error or "")


class Trouble(FakeRuntime):
    """Has a bug in `start`, a full disk in `stop`, and fails to remove twice."""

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


async def test_what_goes_wrong_with_one_container_stays_with_it(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery, Trouble)
    hands.start(disk.allocation("bug", id=task(1)))
    hands.start(disk.allocation("sleep", "60"))
    await trio.sleep(10)
    hands.stop(MINE, 1.0, "cancelled")
    await trio.sleep(100)
    assert "KeyError" in (disk.ended(task(1)).result.error or "")
    assert disk.ended().result.success, "the stop failed, and so it ran to its end"


async def test_a_removal_that_fails_is_tried_until_it_works_and_holds_address_and_image(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery, Trouble)
    hands.start(disk.allocation("exit", "0"))
    await trio.sleep(20)
    hands.remove(MINE)
    await trio.sleep(REMOVE_RETRY_S)
    assert disk.addresses == 1
    with pytest.raises(ImageInUse):
        await disk.store.remove("busybox")
    await trio.sleep(5 * REMOVE_RETRY_S)
    assert disk.containers.containers == {}
    assert disk.addresses == 0
    await disk.store.remove("busybox")


async def test_a_set_up_that_hangs_is_given_up_and_leaves_nothing_that_could_start_later(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    def patient(host: FakeHost) -> FakeRuntime:
        runtime = Trouble(host)
        runtime.removals = 2
        return runtime

    hands = disk.agent(nursery, patient, replace(RuntimeSettings(), start_timeout_s=5.0))
    hands.start(disk.allocation("hang"))
    await trio.sleep(30)
    assert "took longer than 5 s" in (disk.ended().result.error or "")
    assert disk.containers.containers == {}


async def test_what_a_task_has_for_itself_is_the_next_ones_as_soon_as_it_has_ended(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    """Its home hears of that, places the next one, and only then has what is left of it removed."""
    hands = disk.agent(nursery)
    for id_ in (MINE, AllocationId(1001, 1, 1)):
        made = disk.allocation("exit", "0", id=id_)
        own = Networking(publish=(Publish(80, 30_080),), mac="02:00:00:00:00:05")
        spec = msgspec.structs.replace(made.spec, limits=Limits(exclusive_cores=7), networking=own)
        hands.start(msgspec.structs.replace(made, spec=spec))
        await trio.sleep(20)
        assert disk.ended(id_).result.success


async def test_a_task_has_devices_of_its_own_until_it_has_ended(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    ids = [task(index) for index in range(3)]
    for id in ids:
        one = disk.allocation("sleep", "5", id=id)
        request = Resources(250, 64 << 20, (("gpu", 1),))
        hands.start(msgspec.structs.replace(one, spec=msgspec.structs.replace(one.spec, request=request)))
        await trio.sleep(2)
    specs = [disk.containers.containers[str(id)].spec for id in ids[:2]]
    assert [[(str(each.path), each.open) for each in spec.limits.devices] for spec in specs] == [
        [("/dev/zero", True)],
        [("/dev/full", True)],
    ]
    assert [dict(spec.env)["FOFOCA_GPU"] for spec in specs] == ["0", "1"]
    assert {dict(spec.env)["CUDA_VISIBLE_DEVICES"] for spec in specs} == {"0"}
    assert disk.ended(ids[2]).result.unfit, "another node may have one"
    await trio.sleep(10)
    last = disk.allocation("sleep", "5", id=task(3))
    hands.start(
        msgspec.structs.replace(
            last, spec=msgspec.structs.replace(last.spec, request=Resources(250, 64 << 20, (("gpu", 2),)))
        )
    )
    await trio.sleep(2)
    assert dict(disk.containers.containers[str(task(3))].spec.env)["FOFOCA_GPU"] == "0,1"


async def test_a_task_with_a_device_ends_on_a_full_disk_like_any_other(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    hands = disk.agent(nursery)
    one = disk.allocation("sleep", "5")
    request = Resources(250, 64 << 20, (("gpu", 1),))
    hands.start(msgspec.structs.replace(one, spec=msgspec.structs.replace(one.spec, request=request)))
    await trio.sleep(2)
    monkeypatch.setattr(device_instances, "write_durably", full)
    await trio.sleep(10)
    assert disk.ended().result.success
    hands.remove(MINE)
    await trio.sleep(10)
    assert disk.addresses == 0


async def test_a_reader_who_waits_gets_the_end_of_the_output(
    disk: Disk, nursery: trio.Nursery, autojump_clock: trio.abc.Clock
) -> None:
    hands = disk.agent(nursery)
    hands.start(disk.allocation("sleep", "5"))
    await trio.sleep(3)
    asked_s = trio.current_time()
    assert await hands.logs.read(MINE, "stdout", 0, 100, wait_s=60) == (LogChunk(0, b"", 0), True)
    assert trio.current_time() - asked_s < 10


def task(index: int) -> AllocationId:
    return AllocationId(MINE.job, index, MINE.attempt)


@pytest.mark.parametrize(
    ("error", "unfit"),
    [
        (ImageOutOfReach("busybox"), True),
        (NothingFree("port 8080/tcp of the node is taken by another task"), True),
        (OSError(errno.EROFS, "Read-only file system"), True),
        (ContainerError("no"), False),
        (OSError(errno.ENOENT, "No such file"), False),
    ],
)
def test_what_a_node_lacks_for_now_is_no_fault_of_the_jobs(error: Exception, unfit: bool) -> None:
    assert is_nodes_fault(error) is unfit
    wrapped = ContainerError("its set-up failed")
    wrapped.__cause__ = error
    assert is_nodes_fault(wrapped) is unfit

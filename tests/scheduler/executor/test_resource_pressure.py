"""Tests for a node's response to memory, CPU and disk pressure after overcommit.

The node escalates in a fixed order, emits a notice for each step, and targets tasks that exceed their requests first.
"""

from unittest.mock import ANY

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler import Scheduler, SchedulerConfig
from scheduler.model.actions import (
    CapMemory,
    FreezeContainer,
    RemoveContainer,
    Send,
    SetCpuWeight,
    StopContainer,
    ThawContainer,
)
from scheduler.model.codec import decode, encode
from scheduler.model.events import (
    ContainerEnded,
    ContainerEvent,
    ContainerFrozen,
    ContainerStarted,
    ContainerThawed,
    ContainerUpdated,
    DiskMeasured,
    Event,
    MemoryMeasured,
    MessagesReceived,
    ResourcesMeasured,
    ServiceEvent,
    Timer,
    VolumeGrowth,
)
from scheduler.model.job import JobKind, OnLost
from scheduler.model.messages import Ended, UpdateTasks
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files, Scratch, Volume
from scheduler.model.task import Result
from scheduler.overcommit.relief import kernel_score
from tests.scheduler.executor.pressure_harness import CAPACITY, GIB, Node, of_type


def test_only_tasks_that_may_exceed_their_request_are_guarded_and_capped_at_start():
    node = Node()
    calm = node.run(2)
    burstable = node.run(1, limit_gib=8)
    assert node.machine.guarded() == [burstable]
    (cap,) = of_type(node.started, CapMemory)
    assert cap == CapMemory(burstable, 4.5 * GIB, False), "what it asked for, and half of what nobody was promised"
    (cap,) = of_type(node.memory(9.5, **{str(burstable): 0.5}), CapMemory)
    assert cap == CapMemory(burstable, 5.75 * GIB, False), (
        "half of what is left, as others don't use all they were promised"
    )
    assert not of_type(node.memory(9, **{str(burstable): 0.9}), CapMemory), "small changes are left"
    assert calm not in node.machine.guarded()


def test_memory_caps_leave_headroom_if_all_tasks_reach_them():
    node = Node()
    burstable = [node.run(0.5, limit_gib=8) for _ in range(5)]
    free = 7.0
    sizes = dict.fromkeys(burstable, 0.1)
    held = {}
    for grows in (None, burstable[0], burstable[0], burstable[3], None):
        if grows is not None:
            sizes[grows] += 0.5
            free -= 0.5
        caps = of_type(node.memory(free, **{str(id_): size for id_, size in sizes.items()}), CapMemory)
        held |= {cap.id: cap.size_bytes / GIB for cap in caps}
        headroom = {id_: held[id_] - max(0.5, sizes[id_]) for id_ in held}
        assert sum(headroom.values()) < free
        if grows is not None:
            assert headroom[grows] > free * 5 / 6 / 2 * 3 / 4, "who grows alone gets about half"


def test_memory_cap_is_reapplied_after_agent_restart_and_limit_update():
    node = Node()
    burstable = node.run(1, limit_gib=3)
    assert not of_type(node.started, CapMemory), "it may have all that its limit says"
    guard = node.machine._parts.executor.memory_guard
    guard.on_restored(node.machine._parts.executor.individual_allocations()[burstable])
    assert of_type(node.handle(ContainerStarted(burstable, node.now)), CapMemory) == [CapMemory(burstable, 0, False)]
    node.memory(1.1, **{str(burstable): 1})
    spec = msgspec.structs.replace(
        node.machine._parts.executor.individual_allocations()[burstable].allocation.spec, limit=Resources()
    )
    node.handle(MessagesReceived("n1", *encode([UpdateTasks(burstable.job, 1, spec, ((0, 1),))], 1 << 20)))
    assert of_type(node.handle(ContainerUpdated(burstable, 1, "")), CapMemory) == [CapMemory(burstable, 0, False)], (
        "it keeps to it now"
    )


@given(st.integers(1, 1 << 20), st.data())
def test_oom_score_puts_tasks_that_may_exceed_their_request_first(offered, data):
    keeps = data.draw(st.integers(1, offered))
    other = data.draw(st.integers(0, offered - keeps))
    score = kernel_score(other, offered, within_request=False) - kernel_score(keeps, offered, within_request=True)
    assert score * offered // 1000 >= keeps, "the most that it can have against a process that has nothing"


def test_oom_score_of_a_task_that_fills_its_node_is_rounded_in_its_favour():
    assert kernel_score(199, 201, within_request=True) == 9


def test_oom_score_ranks_tasks_by_excess_over_request():
    def badness(requested, has):
        return has + kernel_score(requested, 10_000, within_request=False) * 10

    assert badness(100, 900) > badness(5000, 4900) > badness(5000, 3000)


def test_low_memory_caps_tasks_above_request_and_exhaustion_kills_largest():
    node = Node()
    node.run(2)
    burstable = node.run(1, limit_gib=8)
    larger = node.run(1, limit_gib=8)
    node.pop_notices()
    caps = of_type(node.memory(0.9, **{str(burstable): 2, str(larger): 4}), CapMemory)
    assert caps == [CapMemory(burstable, 2 * GIB, True), CapMemory(larger, 4 * GIB, True)]
    assert [(kind, job) for kind, job, _ in node.pop_notices()] == [
        ("task.squeezed", burstable.job),
        ("task.squeezed", larger.job),
    ]
    (stop,) = of_type(node.memory(0.1, **{str(burstable): 2, str(larger): 4.5}), StopContainer)
    assert (stop.id, stop.grace_s) == (larger, 0.0)
    assert not of_type(node.memory(0.1, **{str(burstable): 2}), StopContainer), "one at a time"
    ended = node.handle(ContainerEnded(larger, Result(exit_code=137, signal=9)))
    (result,) = [
        item.result
        for action in of_type(ended, Send)
        for item in decode(action.message, 1 << 20)
        if isinstance(item, Ended)
    ]
    assert result.oom_killed
    assert result.describe() == "out of memory: the task used 4.5G and had requested 1G when n9 ran out of memory"
    node.memory(5, **{str(burstable): 2})
    assert ("task.eased", burstable.job) in [(kind, job) for kind, job, _ in node.pop_notices()]


def test_first_cap_on_an_empty_node_ignores_the_usage_of_an_exited_task():
    node = Node()
    first = node.run(1, 64)
    (initial,) = of_type(node.started, CapMemory)
    node.memory(0.5, **{str(first): 3})
    node.handle(ContainerEnded(first, Result(exit_code=0)))
    node.run(1, 64)
    (later,) = of_type(node.started, CapMemory)
    assert (later.size_bytes, later.hard) == (initial.size_bytes, False)


def test_kill_in_a_surviving_task_emits_an_event():
    node = Node()
    task = node.run(1, 8)
    node.pop_notices()
    node.handle(MemoryMeasured(4 * GIB, ((task, GIB),), killed=((task, 3),)))
    ((_, job, text),) = node.pop_notices()
    assert job == task.job
    assert "killed 3 of its processes" in text


def test_node_admits_again_after_memory_hog_exits():
    node = Node(learn_memory=True)
    node.run(9)
    burstable = node.run(0.5, limit_gib=8)
    free = node.machine._parts.executor.capacity
    node.memory(0.1, **{str(burstable): 1})
    assert free.free.memory_bytes == 0
    node.handle(ContainerEnded(burstable, Result(exit_code=137, signal=9)))
    node.measure()
    assert free.free.memory_bytes == 1 * GIB


def test_task_within_request_is_evicted_only_under_overcommit_cheapest_first():
    node = Node(memory_ratio_permille=2000)
    service = node.run(4, kind=JobKind.SERVICE)
    node.now = 1000.0
    old = node.run(4, cpu=1000)
    node.now = 2000.0
    young = node.run(4, cpu=1000, time_limit_s=9999)
    used = {str(service): 3.5, str(old): 3, str(young): 3.4}
    assert sorted(node.machine.guarded()) == sorted([service, old, young])
    (freeze,) = of_type(node.memory(0.1, **used), FreezeContainer)
    assert freeze.id == old, "the only one that may be frozen: the other has a time limit"
    node.handle(ContainerFrozen(old))
    (stop,) = of_type(node.memory(0.1, **used), StopContainer)
    assert stop.id == young
    ended = node.handle(ContainerEnded(young, Result(exit_code=143, signal=15)))
    (result,) = [i.result for a in of_type(ended, Send) for i in decode(a.message, 1 << 20) if isinstance(i, Ended)]
    assert result.unfit, "no fault of the job's, so it costs no attempt"
    assert "n9 committed more memory than it has" in result.describe()


def test_task_is_not_frozen_indefinitely_under_memory_pressure():
    node = Node(memory_ratio_permille=2000)
    stays = node.run(4, on_lost=OnLost.FAIL)
    used = {str(stays): 1, **{str(node.run(4, kind=JobKind.SERVICE)): 3.9 for _ in range(2)}}
    assert [action.id for action in of_type(node.memory(0.1, **used), FreezeContainer)] == [stays]
    node.handle(ContainerFrozen(stays))
    node.now = 29.0
    assert not of_type(node.memory(0.5, **used), ThawContainer), "others may leave meanwhile"
    node.now = 30.0
    assert of_type(node.handle(Timer()), ThawContainer) == [ThawContainer(stays, ANY)]
    node.handle(ContainerThawed(stays))
    assert not of_type(node.memory(0.1, **used), FreezeContainer), "once in a time of need"


def test_host_memory_use_evicts_no_task_without_overcommit():
    node = Node()
    calm = node.run(4)
    assert not of_type(node.memory(0.0, **{str(calm): 4}), StopContainer | FreezeContainer)


def test_cpu_pressure_throttles_then_freezes_and_recovers():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000) for _ in range(4)]
    uses = [(ids[0], 1500), *((id_, 900) for id_ in ids[1:])]
    assert not of_type(node.cpu(*uses), SetCpuWeight), "what is wanted beyond the request is nobody's loss"
    node.cores = 2  # the host lost two cores
    assert of_type(node.cpu(*uses), SetCpuWeight) == [SetCpuWeight(ids[0], 100)]
    assert node.machine._parts.executor.reporter.report().free.cpu_milli <= 0, "nothing new is promised"
    (frozen,) = of_type(node.cpu(*uses, times=4), FreezeContainer)
    assert frozen.id == ids[0], "the hungriest first"
    node.handle(ContainerFrozen(frozen.id))
    node.cores = 4
    calm = node.cpu(*uses[1:], times=2)
    assert of_type(calm, SetCpuWeight) == [SetCpuWeight(ids[0], 1000)]
    assert of_type(calm, ThawContainer) == [ThawContainer(ids[0], ANY)]
    assert [kind for kind, _, _ in node.pop_notices()] == ["task.squeezed", "task.eased"]


def test_task_that_used_idle_cores_is_not_throttled_below_request():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000, time_limit_s=9999) for _ in range(4)]
    node.cores = 2
    idle = [(ids[0], 1500), *((id_, 800) for id_ in ids[1:])]
    assert of_type(node.cpu(*idle), SetCpuWeight) == [SetCpuWeight(ids[0], 100)]
    busy = [(ids[0], 60), *((id_, 980) for id_ in ids[1:])]
    assert of_type(node.cpu(*busy), SetCpuWeight) == [SetCpuWeight(ids[0], 1000)]
    assert not of_type(node.cpu(*((id_, 700) for id_ in ids)), SetCpuWeight)


def test_unfreezable_task_is_stopped_under_sustained_cpu_pressure():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000, time_limit_s=9999) for _ in range(4)]
    node.cores = 2
    uses = [(id_, 900) for id_ in ids]
    assert not of_type(node.cpu(*uses, times=20), StopContainer)
    (stop,) = of_type(node.cpu(*uses), StopContainer)
    assert "n9 committed more CPU than it has" in stop.reason


@pytest.mark.parametrize("learns", [True, False])
def test_fixed_cpu_ratio_throttles_only_with_learning_enabled(learns):
    node = Node(learn_cpu=learns, cpu_ratio_permille=4000)
    id_ = node.run(0.1, cpu=3000)
    node.cores = 2
    assert bool(of_type(node.cpu((id_, 3500)), SetCpuWeight)) is learns


def test_every_event_type_has_a_handler() -> None:
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    kinds = [*Event.__subclasses__(), *ContainerEvent.__subclasses__(), *ServiceEvent.__subclasses__()]
    assert set(machine._events) == {*kinds} - {ContainerEvent, ServiceEvent}


@pytest.mark.parametrize(
    ("sizes", "stops"), [((GIB // 3, 50 * GIB), True), ((GIB // 2, GIB * 3 // 4), True), ((1, GIB // 2), False)]
)
def test_disk_that_is_about_to_be_full_stops_largest_writer_despite_its_request(sizes, stops):
    node = Node()
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), (("files", "scratch"),)))
    tasks = node.run(), node.run(files=Files(scratch=Scratch(target="/s", size_bytes=500 * GIB)))
    stopped = of_type(node.handle(DiskMeasured(GIB // 8, GIB, tuple(zip(tasks, sizes, strict=True)))), StopContainer)
    assert [(action.id, "the most of all tasks" in action.reason) for action in stopped] == [(tasks[1], True)] * stops


def test_full_disk_stops_only_tasks_that_exceed_their_request():
    node = Node()
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), (("files", "scratch"),)))
    calm = node.run()
    requested = node.run(files=Files(scratch=Scratch(target="/s", size_bytes=50 * GIB)))
    hog = node.run()
    next_ = node.run()
    sizes = {calm: GIB // 2, requested: 50 * GIB, hog: 9 * GIB, next_: 2 * GIB}

    def measured(**changes):
        growth = tuple((id_, GIB // 4) for id_ in sizes)
        return node.handle(DiskMeasured(GIB // 2, GIB, tuple(sizes.items()), growth=growth, **changes))

    (stop,) = of_type(measured(), StopContainer)
    assert (stop.id, stop.grace_s) == (hog, 0.0)
    assert "wrote 9G more than it requested to the disk of n9, which has 512M left" in stop.reason
    assert not of_type(measured(), StopContainer), "what it has will be free soon"
    ended = node.handle(ContainerEnded(hog, Result(exit_code=137, signal=9, started_unix_s=1.0)))
    (result,) = [
        item.result for send in of_type(ended, Send) for item in decode(send.message) if isinstance(item, Ended)
    ]
    assert (result.failed, result.describe()) == (True, f"unhealthy: {stop.reason}")
    assert of_type(measured(), RemoveContainer) == [RemoveContainer(hog)], (
        "although its home has not acknowledged its end"
    )
    del sizes[hog]
    assert [action.id for action in of_type(measured(), StopContainer)] == [next_]
    del sizes[next_]
    assert not of_type(measured(), StopContainer), "others fill the disk"
    (stop,) = of_type(
        node.handle(DiskMeasured(10, 1000, ((calm, 999), (requested, 1000)), counts_files=True)), StopContainer
    )
    assert (stop.id, "wrote 1000 files" in stop.reason) == (requested, True)


@pytest.mark.parametrize(("free", "growth", "stops"), [(8, 2, True), (2, 2, False), (8, 8, False)])
def test_volume_that_uses_up_the_disk_stops_only_its_writers(free, growth, stops):
    node = Node()
    node.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources(), (("volumes", "own"), ("volumes-writable", "own"))))
    mounts = (Volume("own", "/d", "big/sub"), Volume("own", "/d", "big", read_only=True), Volume("own", "/d", "other"))
    writer, *_ = (node.run(files=Files(volumes=(mount,))) for mount in mounts)
    volumes = VolumeGrowth("ana", "big", GIB // growth), VolumeGrowth("ben", "other", GIB)
    stopped = of_type(node.handle(DiskMeasured(GIB // free, GIB, (), volumes=volumes)), StopContainer)
    assert [(action.id, "in the volume big" in action.reason) for action in stopped] == [(writer, True)] * stops

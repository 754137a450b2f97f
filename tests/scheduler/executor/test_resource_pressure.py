"""What a node does when it had promised too much: in this order, told each time, and never to who did nothing wrong."""

import itertools

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import (
    CapMemory,
    FreezeContainer,
    RemoveContainer,
    Send,
    StopContainer,
    ThawContainer,
    WeighContainer,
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
    MemberUp,
    MemoryMeasured,
    MessagesReceived,
    ResourcesMeasured,
    ServiceEvent,
    TaskUse,
    Timer,
)
from scheduler.model.job import JobKind, JobSpec, OnLost
from scheduler.model.messages import Admit, Ended, UpdateTasks
from scheduler.model.resources import Resources
from scheduler.model.spec.files import Files, Scratch
from scheduler.model.task import AllocationId, Result
from scheduler.overcommit.relief import kernel_score

GIB = 1 << 30
HAS = Resources(4000, 10 * GIB)


class Node:
    """One node's machine; each event returns the actions of its kind."""

    def __init__(self, **config):
        self.machine = Scheduler(SchedulerConfig(**config), "n9", 9, 1, 0)
        self.now, self.notices, self.numbers, self.cores = 0.0, [], itertools.count(1), 4
        self.take(self.machine.restore(0.0, 0.0, {table: {} for table in TABLES}))
        self.measure()
        self.give(MemberUp("n1", 1, 1))

    def take(self, outcome):
        self.notices += outcome.notices
        return outcome.actions

    def give(self, event):
        return self.take(self.machine.handle(self.now, event))

    def measure(self, tasks=None):
        labels = (("limits", "freeze"),)
        has = Resources(self.cores * 1000, HAS.memory_bytes)
        return self.give(ResourcesMeasured(HAS, has, Resources(), labels, unix_s=self.now, tasks=tasks))

    def run(self, memory_gib=1, limit_gib=0, cpu=100, **spec):
        id_ = AllocationId(next(self.numbers) * 1000 + 1, 0, 1)
        limit, request = Resources(0, limit_gib * GIB), Resources(cpu, int(memory_gib * GIB))
        order = Admit(id_.job, "ana", JobSpec("x", ("x",), request, limit, **spec), ((0, 1),), 1)
        self.give(MessagesReceived("n1", *encode([order], 1 << 20)))
        self.started = self.give(ContainerStarted(id_, self.now))
        return id_

    def memory(self, free_gib, **used_gib):
        tasks = tuple((AllocationId.parse(key), int(size * GIB)) for key, size in used_gib.items())
        return self.give(MemoryMeasured(int(free_gib * GIB), tasks))

    def cpu(self, *uses, times=1):
        reactions = []
        for _ in range(times):
            self.now += 30
            reactions += self.measure(tuple(TaskUse(*each, 0, 0) for each in uses))
        return reactions

    def told(self):
        told, self.notices = [(each.kind, each.job, each.text) for each in self.notices], []
        return told


def of(actions, kind):
    return [each for each in actions if isinstance(each, kind)]


def test_only_who_may_take_more_than_he_asked_for_is_watched_and_held_from_the_start():
    node = Node()
    calm, wild = node.run(2), node.run(1, limit_gib=8)
    assert node.machine.guarded() == [wild]
    (cap,) = of(node.started, CapMemory)
    assert cap == CapMemory(wild, 4.5 * GIB, False), "what it asked for, and half of what nobody was promised"
    (cap,) = of(node.memory(9.5, **{str(wild): 0.5}), CapMemory)
    assert cap == CapMemory(wild, 5.75 * GIB, False), "half of what is left, as others don't use all they were promised"
    assert not of(node.memory(9, **{str(wild): 0.9}), CapMemory), "small changes are left"
    assert calm not in node.machine.guarded()


def test_memory_caps_leave_some_room_even_if_all_tasks_grow_to_theirs():
    node = Node()
    wild = [node.run(0.5, limit_gib=8) for _ in range(5)]
    free, sizes = 7.0, dict.fromkeys(wild, 0.1)
    held = {}
    for grows in (None, wild[0], wild[0], wild[3], None):
        if grows is not None:
            sizes[grows] += 0.5
            free -= 0.5
        caps = of(node.memory(free, **{str(id_): size for id_, size in sizes.items()}), CapMemory)
        held |= {each.id: each.size_bytes / GIB for each in caps}
        rooms = {id_: held[id_] - max(0.5, sizes[id_]) for id_ in held}
        assert sum(rooms.values()) < free
        if grows is not None:
            assert rooms[grows] > free * 5 / 6 / 2 * 3 / 4, "who grows alone gets about half"


def test_a_new_agent_and_a_new_limit_hold_anew_whatever_was_held():
    node = Node()
    wild = node.run(1, limit_gib=3)
    assert not of(node.started, CapMemory), "it may have all that its limit says"
    guard = node.machine.parts.executor.memory_guard
    guard.restored(node.machine.parts.executor.allocations()[wild])
    assert of(node.give(ContainerStarted(wild, node.now)), CapMemory) == [CapMemory(wild, 0, False)]
    node.memory(1.1, **{str(wild): 1})
    spec = msgspec.structs.replace(node.machine.parts.executor.allocations()[wild].allocation.spec, limit=Resources())
    node.give(MessagesReceived("n1", *encode([UpdateTasks(wild.job, 1, spec, ((0, 1),))], 1 << 20)))
    assert of(node.give(ContainerUpdated(wild, 1, "")), CapMemory) == [CapMemory(wild, 0, False)], "it keeps to it now"


@given(st.integers(1, 1 << 20), st.data())
def test_the_kernel_ends_no_task_that_keeps_to_its_request_before_one_that_need_not(offered, data):
    keeps = data.draw(st.integers(1, offered))
    other = data.draw(st.integers(0, offered - keeps))
    score = kernel_score(other, offered, keeps=False) - kernel_score(keeps, offered, keeps=True)
    assert score * offered // 1000 >= keeps, "the most that it can have against a process that has nothing"


def test_the_kernel_compares_by_how_much_tasks_are_above_their_requests():
    def badness(asked, has):
        return has + kernel_score(asked, 10_000, keeps=False) * 10

    assert badness(100, 900) > badness(5000, 4900) > badness(5000, 3000)


def test_with_little_left_the_greedy_may_not_grow_and_with_nothing_the_greediest_leaves():
    node = Node()
    node.run(2)
    wild, wilder = node.run(1, limit_gib=8), node.run(1, limit_gib=8)
    node.told()
    caps = of(node.memory(0.9, **{str(wild): 2, str(wilder): 4}), CapMemory)
    assert caps == [CapMemory(wild, 2 * GIB, True), CapMemory(wilder, 4 * GIB, True)]
    assert [(kind, job) for kind, job, _ in node.told()] == [("task.squeezed", wild.job), ("task.squeezed", wilder.job)]
    (stop,) = of(node.memory(0.1, **{str(wild): 2, str(wilder): 4.5}), StopContainer)
    assert (stop.id, stop.grace_s) == (wilder, 0.0)
    assert not of(node.memory(0.1, **{str(wild): 2}), StopContainer), "one at a time"
    ended = node.give(ContainerEnded(wilder, Result(exit_code=137, signal=9)))
    (result,) = [
        item.result for each in of(ended, Send) for item in decode(each.message, 1 << 20) if isinstance(item, Ended)
    ]
    assert result.oom_killed
    assert result.describe() == "out of memory: it had 4.5G and had asked for 1G when n9 had none left"
    node.memory(5, **{str(wild): 2})
    assert ("task.eased", wild.job) in [(kind, job) for kind, job, _ in node.told()]


def test_once_the_greedy_are_gone_a_node_that_was_short_promises_again():
    node = Node(learn_memory=True)
    node.run(9)
    wild = node.run(0.5, limit_gib=8)
    free = node.machine.parts.executor.capacity
    node.memory(0.1, **{str(wild): 1})
    assert free.free.memory_bytes == 0
    node.give(ContainerEnded(wild, Result(exit_code=137, signal=9)))
    node.measure()
    assert free.free.memory_bytes == 1 * GIB


def test_who_keeps_to_his_request_leaves_only_where_more_was_promised_and_then_the_cheapest():
    node = Node(memory_ratio_permille=2000)
    service = node.run(4, kind=JobKind.SERVICE)
    node.now = 1000.0
    old = node.run(4, cpu=1000)
    node.now = 2000.0
    young = node.run(4, cpu=1000, time_limit_s=9999)
    used = {str(service): 3.5, str(old): 3, str(young): 3.4}
    assert sorted(node.machine.guarded()) == sorted([service, old, young])
    (freeze,) = of(node.memory(0.1, **used), FreezeContainer)
    assert freeze.id == old, "the only one that may be frozen: the other has a time limit"
    node.give(ContainerFrozen(old))
    (stop,) = of(node.memory(0.1, **used), StopContainer)
    assert stop.id == young
    ended = node.give(ContainerEnded(young, Result(exit_code=143, signal=15)))
    (result,) = [i.result for a in of(ended, Send) for i in decode(a.message, 1 << 20) if isinstance(i, Ended)]
    assert result.unfit, "no fault of the job's, so it costs no attempt"
    assert "n9 had promised more memory than it has" in result.describe()


def test_nobody_stands_still_for_good_where_memory_stays_scarce():
    node = Node(memory_ratio_permille=2000)
    stays = node.run(4, on_lost=OnLost.FAIL)
    used = {str(stays): 1, **{str(node.run(4, kind=JobKind.SERVICE)): 3.9 for _ in range(2)}}
    assert [each.id for each in of(node.memory(0.1, **used), FreezeContainer)] == [stays]
    node.give(ContainerFrozen(stays))
    node.now = 29.0
    assert not of(node.memory(0.5, **used), ThawContainer), "others may leave meanwhile"
    node.now = 30.0
    assert of(node.give(Timer()), ThawContainer) == [ThawContainer(stays)]
    node.give(ContainerThawed(stays))
    assert not of(node.memory(0.1, **used), FreezeContainer), "once in a time of need"


def test_without_overcommit_nobody_leaves_for_what_others_on_the_host_take():
    node = Node()
    calm = node.run(4)
    assert not of(node.memory(0.0, **{str(calm): 4}), StopContainer | FreezeContainer)


def test_too_little_cpu_squeezes_then_freezes_and_ends_when_all_is_well():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000) for _ in range(4)]
    uses = [(ids[0], 1500), *((id_, 900) for id_ in ids[1:])]
    assert not of(node.cpu(*uses), WeighContainer), "what is wanted beyond the request is nobody's loss"
    node.cores = 2  # the host has lost some
    assert of(node.cpu(*uses), WeighContainer) == [WeighContainer(ids[0], 100)]
    assert node.machine.parts.executor.reporter.report().free.cpu_milli <= 0, "nothing new is promised"
    (frozen,) = of(node.cpu(*uses, times=4), FreezeContainer)
    assert frozen.id == ids[0], "the hungriest first"
    node.give(ContainerFrozen(frozen.id))
    node.cores = 4
    calm = node.cpu(*uses[1:], times=2)
    assert of(calm, WeighContainer) == [WeighContainer(ids[0], 1000)]
    assert of(calm, ThawContainer) == [ThawContainer(ids[0])]
    assert [kind for kind, _, _ in node.told()] == ["task.squeezed", "task.eased"]


def test_who_used_idle_cores_is_not_kept_below_his_request_for_it():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000, time_limit_s=9999) for _ in range(4)]
    node.cores = 2
    idle = [(ids[0], 1500), *((id_, 800) for id_ in ids[1:])]
    assert of(node.cpu(*idle), WeighContainer) == [WeighContainer(ids[0], 100)]
    busy = [(ids[0], 60), *((id_, 980) for id_ in ids[1:])]
    assert of(node.cpu(*busy), WeighContainer) == [WeighContainer(ids[0], 1000)]
    assert not of(node.cpu(*((id_, 700) for id_ in ids)), WeighContainer)


def test_a_task_that_can_not_be_frozen_is_stopped_where_cpu_stays_short():
    node = Node(learn_cpu=True)
    ids = [node.run(0.1, cpu=1000, time_limit_s=9999) for _ in range(4)]
    node.cores = 2
    uses = [(id_, 900) for id_ in ids]
    assert not of(node.cpu(*uses, times=20), StopContainer)
    (stop,) = of(node.cpu(*uses), StopContainer)
    assert "n9 had promised more CPU than it has" in stop.why


@pytest.mark.parametrize("learns", [True, False])
def test_a_fixed_ratio_for_cpu_is_the_operators_wish(learns):
    node = Node(learn_cpu=learns, cpu_ratio_permille=4000)
    id_ = node.run(0.1, cpu=3000)
    node.cores = 2
    assert bool(of(node.cpu((id_, 3500)), WeighContainer)) is learns


def test_every_event_has_its_place_in_the_table() -> None:
    machine = Scheduler(SchedulerConfig(), "n1", 1, 1, 0)
    kinds = [*Event.__subclasses__(), *ContainerEvent.__subclasses__(), *ServiceEvent.__subclasses__()]
    assert set(machine._events) == {*kinds} - {ContainerEvent, ServiceEvent}


def test_who_fills_the_disk_is_ended_and_nobody_who_keeps_to_what_he_asked_for():
    node = Node()
    node.give(ResourcesMeasured(HAS, HAS, Resources(), (("files", "scratch"),)))
    calm, asked = node.run(), node.run(files=Files(scratch=Scratch(target="/s", size_bytes=50 * GIB)))
    hog, next_ = node.run(), node.run()
    sizes = {calm: GIB // 2, asked: 50 * GIB, hog: 9 * GIB, next_: 2 * GIB}

    def measured(**changes):
        return node.give(DiskMeasured(GIB // 2, GIB, tuple(sizes.items()), **changes))

    (stop,) = of(measured(), StopContainer)
    assert (stop.id, stop.grace_s) == (hog, 0.0)
    assert "wrote 9G more than it asked for to the disk of n9, which has 512M left" in stop.why
    assert not of(measured(), StopContainer), "what it has will be free soon"
    ended = node.give(ContainerEnded(hog, Result(exit_code=137, signal=9, started_unix_s=1.0)))
    (result,) = [item.result for send in of(ended, Send) for item in decode(send.message) if isinstance(item, Ended)]
    assert (result.failed, result.describe()) == (True, f"unhealthy: {stop.why}")
    assert of(measured(), RemoveContainer) == [RemoveContainer(hog)], "although its home has not acknowledged its end"
    del sizes[hog]
    assert [each.id for each in of(measured(), StopContainer)] == [next_]
    del sizes[next_]
    assert not of(measured(), StopContainer), "others fill the disk"
    (stop,) = of(node.give(DiskMeasured(10, 1000, ((calm, 999), (asked, 1000)), of_files=True)), StopContainer)
    assert (stop.id, "wrote 1000 files" in stop.why) == (asked, True)

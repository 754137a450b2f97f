"""Tests that the usage model counts short tasks, brief peaks, and CPU shortages on kernels without PSI."""

import pytest

from scheduler.model.events import ResourcesMeasured, TaskUse
from scheduler.model.resources import Resources
from scheduler.overcommit.demand import demands
from scheduler.overcommit.node import Claim, Use
from tests.scheduler.executor.pressure_harness import CAPACITY, GIB, Node


def is_halted(node, tasks, total_milli):
    two_cores = Resources(2000, CAPACITY.memory_bytes)
    node.handle(ResourcesMeasured(CAPACITY, two_cores, Resources(), tasks=tasks, tasks_total=Resources(total_milli)))
    return node.machine._parts.executor.capacity.overcommit.halted


@pytest.mark.parametrize(("total_milli", "halts"), [(3400, True), (1980, True), (1500, False)])
def test_tasks_too_short_to_be_listed_stop_overcommit(total_milli, halts):
    node = Node(learn_cpu=True)
    for _ in range(4):
        node.run(cpu=1000)
    assert is_halted(node, (), total_milli) is halts


@pytest.mark.parametrize(("uses", "halts"), [((495, 495, 495, 495), True), ((1950, 10, 10, 10), False)])
def test_shortage_is_detected_without_psi_but_use_of_idle_cores_is_none(uses, halts):
    node = Node(learn_cpu=True)
    tasks = tuple(TaskUse(node.run(cpu=1000), milli, None, 0) for milli in uses)
    assert is_halted(node, tasks, sum(uses)) is halts


def test_unexplained_usage_is_divided_by_request():
    claims = {"small": Claim(Resources(1000, 100)), "large": Claim(Resources(3000, 300))}
    assert demands(claims, (), Resources(2000, 200), 8000) == {"small": Use(0.5, 50), "large": Use(1.5, 150)}


def test_need_is_the_peak_between_samples():
    node = Node()
    task = TaskUse(node.run(2), 1, 0, 4096, peak_bytes=GIB)
    for _ in range(2):
        node.now += 300
        node.measure((task,))
    assert [need.most.memory_bytes for need in node.machine.needs()] == [GIB]

"""A node adds up the readings of its GPUs, and gossips their load only with other changes."""

from scheduler.model.actions import Publish
from scheduler.model.condition import Condition
from scheduler.model.events import ContainerCondition, GpuSample, GpusMeasured, GpuUse
from scheduler.model.gpu_usage import GpuLoad, GpuUsage, combine, combine_measured
from tests.scheduler.executor.pressure_harness import Node, of_type


def read(node: Node, pause_s: float, *gpus: GpuSample) -> list[object]:
    node.now += pause_s
    return [*node.handle(GpusMeasured(gpus)), *node.measure()]


def test_load_causes_no_gossip_and_omits_unknown_gpus() -> None:
    node = Node()
    for percent in (0, 100, 0, 100):
        gpus = GpuSample(0, GpuUse(percent, 7), watts=80.0), GpuSample(1, GpuUse(50, 1)), GpuSample(2, GpuUse())
        assert not of_type(read(node, 1, *gpus), Publish)
    assert node.machine._parts.executor.reporter.report().gpu_load == GpuLoad(75, 8, 80)


def test_gap_does_not_outweigh_other_readings_and_idle_tasks_share_the_power() -> None:
    node = Node()
    ids = node.run(), node.run()
    tasks = tuple((id_, GpuUse(0)) for id_ in ids)
    read(node, 0)
    for pause_s, percent in ((10, 100), (3600, 0), (10, None)):
        read(node, pause_s, GpuSample(0, GpuUse(percent), tasks, watts=100.0))
    assert node.machine.gpu_usage(ids[0]) == GpuUsage(1, 0.25, energy_joules=2500)


def test_frozen_time_does_not_lower_the_utilization() -> None:
    node = Node()
    id_ = node.run()
    read(node, 5, GpuSample(0, GpuUse(80), ((id_, GpuUse()),)))
    node.handle(ContainerCondition(id_, Condition(frozen=True)))
    read(node, 5, GpuSample(0, GpuUse(0), ((id_, GpuUse()),)))
    assert node.machine.gpu_usage(id_) == GpuUsage(1, 0.8)


def test_unmeasured_rank_makes_the_total_unknown_but_an_unmeasured_task_is_omitted() -> None:
    measured = [GpuUsage(1, 0.2, 5, 5, 80, 10), GpuUsage(3, 0.6, 7, 12, 40, 30), None]
    assert combine([*measured, GpuUsage(1)]) == GpuUsage(5)
    assert combine_measured([*measured, GpuUsage(1, size_bytes=9)]) == GpuUsage(4, 0.5, 7, 17, 40, 40)

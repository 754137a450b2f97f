"""A node reports a task that reaches its process limit, and stops one that fills its root volume."""

from scheduler.executor.process_limits import REPEAT_S
from scheduler.model.actions import StopContainer
from scheduler.model.events import RootFilled, TaskUse
from tests.scheduler.executor.pressure_harness import Node, of_type


def test_process_limit_is_reported_at_most_once_an_hour() -> None:
    node = Node()
    task = node.run()
    counts = []
    for pause_s, refused in ((30, 0), (30, 3), (30, 5), (REPEAT_S, 5), (REPEAT_S, 5)):
        node.now += pause_s
        node.measure((TaskUse(task, 0.0, None, 0, refused_forks=refused),))
        counts.append([text.split()[5] for kind, _, text in node.pop_notices() if kind == "task.process-limit"])
    assert counts == [[], ["3"], [], ["2"], []]


def test_task_with_a_full_root_is_stopped_once() -> None:
    node = Node()
    task = node.run()
    (stop,) = of_type(node.handle(RootFilled(task, "its root is full")), StopContainer)
    assert (stop.id, stop.reason) == (task, "its root is full")
    assert not of_type(node.handle(RootFilled(task, "its root is full")), StopContainer)

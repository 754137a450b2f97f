"""The backoff after refusals grows with the number of responses, not with the number of tasks in one."""

from scheduler.model.job import ArrayRange
from scheduler.model.messages import Admit, Refused
from scheduler.model.resources import Resources
from tests.scheduler.home.harness import Dispatcher


def test_one_refusal_of_many_tasks_delays_none_of_them() -> None:
    home = Dispatcher()
    job = home.submit(array=ArrayRange(0, 19), request=Resources(10, 16 << 20))
    node, request = next((node, item) for node, item in home.sent if isinstance(item, Admit))
    assert len(request.tasks) >= 10
    home.receive(node, Refused(job, request.tasks, "cpu", 10, 0))
    assert not [task for task in home.machine.job(job).tasks if "backing off" in task.reason]

"""Build a home node that runs one of its own tasks."""

from scheduler.model.events import ResourcesMeasured
from scheduler.model.job import Constraint, OnLost, Operator
from scheduler.model.resources import Resources
from tests.scheduler.home.harness import CAPACITY, Dispatcher


def home_with_own_task(on_lost: OnLost) -> tuple[Dispatcher, int]:
    """Return a home node that has assigned a job's task to itself, and the job's ID."""
    home = Dispatcher(is_failover_agent=True)
    home.handle(ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    job = home.submit(on_lost=on_lost, constraints=(Constraint("node", Operator.IN, ("n9",)),))
    assert home.requested_attempts()[-1][0] == "n9"
    return home, job

"""A simulated cluster whose tasks have health checks."""

import msgspec

from scheduler.model.condition import Condition
from scheduler.model.events import ContainerCondition, ResourcesMeasured
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.health import Health
from scheduler.model.spec.life import Life
from scheduler.model.task import AllocationId
from scheduler.queries.views import TaskView
from tests.scheduler.cluster import SPEC, Cluster

CHECK = Health(command=("true",))


class HealthCheckCluster(Cluster):
    """A cluster whose nodes support health checks, with a helper to report a task's condition."""

    def __init__(self, **config: object) -> None:
        super().__init__(nodes=3, run_mean_s=100_000.0, **config)
        for host in self.world.hosts.values():
            host.labels = (*host.labels, ("checks", "command,tcp"))
            host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
        self.run(30.0)

    def task(self, job: int) -> TaskView:
        return self.agent(f"n{job % 1000}").job(job).tasks[0]

    def report_condition(self, job: int, condition: Condition) -> None:
        task = self.task(job)
        id_ = AllocationId(job, 0, task.attempt)
        self.world.hosts[task.node].post(ContainerCondition(id_, condition))
        self.run(1.0)


def checked_spec(kind: JobKind, **life: object) -> JobSpec:
    return msgspec.structs.replace(SPEC, kind=kind, life=Life(**{"health": CHECK, **life}))

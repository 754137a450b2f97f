"""Jobs and checks for tests of accounting limits."""

from msgspec.structs import replace

from scheduler.model.resources import Resources
from tests.scheduler.queue.rule_cluster import TASK, RuleCluster

GPU_TASK = replace(TASK, request=TASK.request + Resources(extra=(("gpu", 1),)))


def waits_for(cluster: RuleCluster, job: int) -> str:
    cluster.run(2)
    return next(summary.why for summary in cluster.agent(f"n{job % 1000}").jobs() if summary.id == job)

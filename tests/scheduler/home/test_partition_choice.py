"""An array uses several partitions at once."""

from scheduler.home.jobs import Job
from scheduler.home.partition_choice import other_specs
from scheduler.model.job import ArrayRange, JobRecord, State
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import TaskRecord
from tests.scheduler.cluster import replace_spec
from tests.scheduler.settings.sample_rules import rules_with


def test_running_array_is_offered_to_other_partitions() -> None:
    policy = rules_with(partition__a=Partition(), partition__b=Partition())
    spec = replace_spec(array=ArrayRange(0, 3), queueing=Queueing(partition="a", partitions=("a", "b")))
    job = Job(JobRecord(1001, "ana", policy.apply("ana", spec, 0.0), 0.0), since_s=0.0)
    job.put(0, TaskRecord(State.RUNNING, attempt=1, node="n1"))
    assert list(other_specs(policy, job)) == ["b"]

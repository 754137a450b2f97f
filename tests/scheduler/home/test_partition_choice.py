"""An array uses several partitions at once only when no agent of release 0.7 can take over its home."""

import pytest

from scheduler.home.jobs import Job
from scheduler.home.partition_choice import other_specs
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.job import ArrayRange, JobRecord, State
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Queueing
from scheduler.model.task import TaskRecord
from tests.scheduler.cluster import replace_spec
from tests.scheduler.settings.sample_rules import rules_with


@pytest.mark.parametrize(("version", "offered"), [(7, []), (8, ["b"])])
def test_running_array_is_offered_to_other_partitions_from_version_8(version: int, offered: list[str]) -> None:
    policy = rules_with(partition__a=Partition(), partition__b=Partition())
    policy.version = ActiveVersion(version)
    spec = replace_spec(array=ArrayRange(0, 3), queueing=Queueing(partition="a", partitions=("a", "b")))
    job = Job(JobRecord(1001, "ana", policy.apply("ana", spec, 0.0), 0.0), since_s=0.0)
    job.put(0, TaskRecord(State.RUNNING, attempt=1, node="n1"))
    assert list(other_specs(policy, job)) == offered

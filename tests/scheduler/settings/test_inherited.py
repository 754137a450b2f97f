"""The record of the values that a job has from its partition."""

import pytest
from msgspec.structs import replace

from scheduler.model.errors import OperationNotAllowed
from scheduler.model.settings import Partition
from scheduler.model.spec.queueing import Inherited, Queueing
from tests.scheduler.settings.sample_rules import JOB, rules_with

IN_OLD = replace(JOB, queueing=Queueing(partition="old"))


def test_job_of_an_earlier_release_cannot_leave_a_deleted_partition():
    rules = rules_with(partition__old=Partition(priority=5), partition__new=Partition())
    queued = rules.apply("ana", IN_OLD, 0.0)
    queued = replace(queued, queueing=replace(queued.queueing, inherited=None))  # Releases up to 0.6 store none.
    moved = replace(queued, queueing=replace(queued.queueing, partition="new"))
    assert rules.change_partition("ana", moved, "old").priority == 0
    with pytest.raises(OperationNotAllowed, match="has changed since the job was submitted"):
        rules_with(partition__new=Partition()).change_partition("ana", moved, "old")


def test_submitted_record_is_replaced():
    copied = replace(JOB, queueing=Queueing(inherited=Inherited(priority=-100)))
    assert rules_with().apply("ana", copied, 0.0).queueing.inherited is None
    rules = rules_with(partition__old=Partition(priority=5, default=True))
    assert rules.apply("ana", copied, 0.0).queueing.inherited == Inherited(priority=5)

"""Tests for submitting a list of jobs.

The list is accepted atomically, in one event. Otherwise the jobs behave as if they had been submitted individually.
"""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from scheduler import Scheduler, SchedulerConfig
from scheduler.core.records import TABLES
from scheduler.model.actions import Outcome, Put
from scheduler.model.errors import InvalidSpec, Overloaded
from scheduler.model.events import ResourcesMeasured, SetSetting, SubmitJob, SubmitJobs, Timer
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.settings import User

MIB = 1 << 20
SPEC = JobSpec("job", ("true",), Resources(100, MIB))
CAPACITY = Resources(1000, 1 << 30)


def home(**config: object) -> Scheduler:
    """Return a single node that is the queue leader, the home and the executing node."""
    machine = Scheduler(SchedulerConfig(**config), "n1", 1, 1, 0)
    machine.restore(0.0, 0.0, {table: {} for table in TABLES})
    machine.handle(0.0, ResourcesMeasured(CAPACITY, CAPACITY, Resources()))
    for second in range(1, 20):
        machine.handle(float(second), Timer())
    return machine


def spec_with_cpu(cpu_milli: int) -> JobSpec:
    return msgspec.structs.replace(SPEC, request=Resources(cpu_milli, MIB))


def submit_list(machine: Scheduler, specs: list[JobSpec], keys: tuple[str, ...] = ()) -> Outcome:
    jobs = [SubmitJob("ann", spec, 20.0, keys[index] if keys else "") for index, spec in enumerate(specs)]
    return machine.handle(20.0, SubmitJobs(tuple(jobs), 20.0))


def placed_nodes(machine: Scheduler) -> list[str]:
    """Return the node of each job's task, or "" if the task is not placed."""
    return [machine.job(job.id).tasks[0].node for job in machine.jobs()]


def test_job_list_is_persisted_in_one_outcome():
    outcome = submit_list(home(), [spec_with_cpu(1)] * 100)
    rows = [change.table for change in outcome.changes if isinstance(change, Put)]
    assert rows.count("jobs") == 100
    assert outcome.answer == [1001 + 1000 * number for number in range(100)]


@given(st.lists(st.integers(1, 600), min_size=1, max_size=12))
@pytest.mark.slow
def test_job_list_is_placed_like_individual_submissions(amounts):
    together = home()
    one_by_one = home()
    submit_list(together, [spec_with_cpu(amount) for amount in amounts])
    for amount in amounts:
        one_by_one.handle(20.0, SubmitJob("ann", spec_with_cpu(amount), 20.0))
    assert placed_nodes(together) == placed_nodes(one_by_one)


def test_small_job_in_list_does_not_overtake_large_job():
    machine = home()
    submit_list(machine, [spec_with_cpu(600), spec_with_cpu(600), spec_with_cpu(1)])
    assert placed_nodes(machine) == ["n1", "", ""]


@pytest.mark.parametrize("bad", [0, 3, 9])
def test_invalid_job_rejects_whole_list_with_its_index(bad):
    machine = home()
    specs = [SPEC] * 10
    specs[bad] = msgspec.structs.replace(SPEC, request=Resources(0, MIB))
    with pytest.raises(InvalidSpec) as refusal:
        submit_list(machine, specs)
    assert refusal.value.field == f"[{bad}].cpu"
    assert not machine.jobs()
    assert submit_list(machine, [SPEC]).answer == [1001], "not even a number was used"


def test_list_exceeding_job_limit_is_rejected_entirely():
    machine = home(jobs_max=12)
    submit_list(machine, [SPEC] * 8)
    with pytest.raises(Overloaded):
        submit_list(machine, [SPEC] * 5)
    assert len(machine.jobs()) == 8
    submit_list(machine, [SPEC] * 2)


def test_user_job_limit_counts_whole_list():
    machine = home()
    machine.handle(20.0, SetSetting("user/ann", User(submitted_jobs_max=5), 20.0))
    with pytest.raises(Overloaded):
        submit_list(machine, [SPEC] * 6)
    assert len(submit_list(machine, [SPEC] * 5).answer) == 5


def test_resubmitting_list_with_same_keys_is_idempotent():
    machine = home(jobs_max=4)
    keys = ("list [0]", "list [1]", "list [2]")
    first = submit_list(machine, [SPEC] * 3, keys).answer
    assert submit_list(machine, [SPEC] * 3, keys).answer == first
    assert len(machine.jobs()) == 3

"""A submission rule sees a job's totals, and its changes keep the job's shape."""

import pytest

from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang, GangAmount, GangComponent
from scheduler.placement.custom_score import PolicyError
from scheduler.settings.submit_rule import apply_rule, submission_of, with_rule_changes

GIB = 1 << 30
SIZES = (GangComponent(cpu_milli=2000, memory_bytes=GIB), GangComponent(nodes=2, cpu_milli=4000, memory_bytes=2 * GIB))
GANGS = [
    None,
    Gang(nodes=3, tasks_per_node=2),
    Gang(nodes=3, components=SIZES),
    Gang(nodes=2, tasks=7, per_task=GangAmount(cpu_milli=2000, memory_bytes=GIB)),
]


def job(gang=None):
    return JobSpec(name="job", argv=("run",), request=Resources(2000, GIB), gang=gang)


@pytest.mark.parametrize("gang", GANGS)
@pytest.mark.parametrize(("cpu_factor", "memory_factor"), [(2, 1), (1, 0.5), (3, 2)])
def test_job_gets_the_totals_that_the_rule_has_set(gang, cpu_factor, memory_factor):
    def rule(request):
        request.cpus *= cpu_factor
        request.memory_bytes *= memory_factor
        request.partition = "short"

    original = submission_of("ana", job(gang), "batch")
    changed = apply_rule(rule, original)
    result = submission_of("ana", with_rule_changes(job(gang), original, changed), "batch")
    assert (result.cpus, result.memory_bytes, result.partition) == (changed.cpus, changed.memory_bytes, "short")


@pytest.mark.parametrize(
    ("rule", "message"),
    [
        (lambda request: "no", "call job.refuse"),
        (lambda request: False, "call job.refuse"),
        (lambda request: setattr(request, "partiton", "short"), "partiton"),
        (lambda request: setattr(request, "user", "root"), "can change only"),
        (lambda request: request.request.update(image="other"), "can change only"),
        (lambda request: setattr(request, "cpus", 0), "not a positive number"),
        (lambda request: setattr(request, "time_limit_s", "1h"), "time_limit_s"),
    ],
)
def test_mistake_in_a_rule_is_a_failure_and_not_ignored(rule, message):
    with pytest.raises(PolicyError, match=message):
        apply_rule(rule, submission_of("ana", job(), ""))

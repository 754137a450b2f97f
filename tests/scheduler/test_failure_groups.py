"""The groups of an array's failures are exact and few, whatever its tasks have printed."""

from scheduler.home.jobs import Job
from scheduler.model.job import ArrayRange, JobRecord, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.task import Result, TaskRecord
from scheduler.queries.failure_groups import TRACKED_GROUPS_MAX, FailureGroups


def groups_of(results):
    spec = JobSpec(
        name="sweep", argv=("true",), request=Resources(100, 1 << 20), array=ArrayRange(first=0, last=len(results) - 1)
    )
    job = Job(JobRecord(1001, "ana", spec, 0.0), 0.0)
    failures = FailureGroups()
    for index, result in enumerate(results):
        state = State.SUCCEEDED if result.success else State.FAILED
        job.put(index, TaskRecord(state, attempt=1, node="n1", result=result))
        failures.add(job, index)
    return [(len(group.members), group.cause, group.last_line, group.lines_differ) for group in failures.largest()]


def test_tasks_are_grouped_by_exit_and_last_line_without_numbers():
    results = [Result(exit_code=1, last_lines=f"start\nno file {index}.dat") for index in (8, 9, 10)]
    results += [Result(exit_code=137, oom_killed=True, last_lines=line) for line in ("loading", "sorting")]
    results += [Result(exit_code=code, last_lines="diverged") for code in (0, 1, 2)]
    assert groups_of(results) == [
        (3, "exit code 1", "no file 8.dat", True),
        (2, "out of memory", "", False),
        (1, "exit code 1", "diverged", False),
        (1, "exit code 2", "diverged", False),
    ]


def test_unique_lines_do_not_hide_other_causes():
    letters = str.maketrans("0123456789", "ghijklmnop")
    count = TRACKED_GROUPS_MAX + 50
    results = [Result(exit_code=1, last_lines=str(index).translate(letters)) for index in range(count)]
    common = Result(exit_code=1, last_lines="diverged")
    assert groups_of([common, *results, common, Result(timed_out=True)]) == [
        (count, "exit code 1", "", True),
        (2, "exit code 1", "diverged", False),
        (1, "time limit", "", False),
    ]

"""Tests for a home's backlog of jobs.

The backlog is limited in count and size, reserves capacity for other users, and is counted incrementally.
"""

import sys
from types import FrameType

import msgspec
import pytest

from scheduler.home.archived import JobsArchived
from scheduler.model.errors import OwnerOverloaded
from scheduler.model.events import CancelJob, SetSetting, SubmitJob
from scheduler.model.settings import User
from scheduler.model.spec.script import SENT_BYTES_MAX, Script
from tests.scheduler.cluster import replace_spec
from tests.scheduler.home.harness import SPEC, Dispatcher

BIG = replace_spec(argv=("echo", "x" * 10_000))
LARGE_SCRIPT = replace_spec(argv=(), script=Script(text="#!/bin/sh\n" + "#" * SENT_BYTES_MAX))


def submit(home: Dispatcher, owner: str, spec=SPEC) -> int:
    job = home.handle(SubmitJob(owner, spec, home.now)).answer
    assert isinstance(job, int)
    return job


def fill(home: Dispatcher, owner: str, spec) -> list[int]:
    """Submit jobs until the owner is refused, and return the accepted job IDs."""
    accepted = []
    for _ in range(1_000):
        try:
            accepted.append(submit(home, owner, spec))
        except OwnerOverloaded:
            return accepted
    raise AssertionError("never refused")


def count_calls(home: Dispatcher, event: object) -> int:
    """Count the function calls needed to handle `event`."""
    count = 0

    def on_profile_event(_frame: FrameType, kind: str, _value: object) -> None:
        nonlocal count
        count += kind == "call"

    sys.setprofile(on_profile_event)
    try:
        home.machine.handle(home.now, event)
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("spec", [SPEC, LARGE_SCRIPT], ids=["plain", "script"])
@pytest.mark.slow
def test_submission_cost_is_independent_of_backlog_size(spec) -> None:
    home = Dispatcher()
    home.handle(SetSetting("user/*", User(submitted_jobs_max=10_000), home.now))
    taken = []
    for count in (20, 400):
        while len(home.machine.jobs()) < count:
            submit(home, "ana")
        taken.append(min(count_calls(home, SubmitJob("ana", spec, home.now)) for _ in range(3)))
    assert taken[1] < taken[0] + 50


@pytest.mark.parametrize(("bounds", "spec"), [({"jobs_max": 100}, SPEC), ({"jobs_bytes_max": 1 << 20}, BIG)])
def test_backlog_limit_rejects_only_the_flooding_user(bounds: dict[str, int], spec) -> None:
    home = Dispatcher(**bounds)
    mine = fill(home, "greedy", spec)
    with pytest.raises(OwnerOverloaded, match="greedy"):
        submit(home, "greedy", spec)
    assert len(mine) >= 75
    for _ in range(5):
        submit(home, "modest", spec)
    for job in mine[:20]:
        home.handle(CancelJob(job, 0.0))
    submit(home, "greedy", spec)


def test_finished_job_leaves_the_ledger_only_if_the_archive_has_its_latest_state() -> None:
    home = Dispatcher(history_jobs=20, has_archive=True)
    jobs = [submit(home, "ana") for _ in range(21)]
    for job in jobs:
        home.handle(CancelJob(job, 0.0))
    first, second, *_ = home.machine._parts.home.jobs_to_archive(4e9, 1e9)
    outdated = msgspec.structs.replace(second.job.record, cancelled=False)
    home.handle(JobsArchived([(first.job.record, first.usage), (outdated, second.usage)]))
    assert [job.id for job in home.machine.jobs()] == jobs[1:]
    assert len(home.disk["jobs"]) == 20


def test_backlog_accounting_survives_home_restart() -> None:
    home = Dispatcher(jobs_bytes_max=1 << 20)
    last = fill(home, "greedy", BIG)[-1]
    home.boot()
    with pytest.raises(OwnerOverloaded):
        submit(home, "greedy", BIG)
    home.handle(CancelJob(last, 0.0))
    submit(home, "greedy", BIG)

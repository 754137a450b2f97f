"""What a home has taken on: bounded in number and size, with room left for others, and never counted anew."""

from __future__ import annotations

import sys
from types import FrameType

import pytest

from scheduler.model.errors import OwnerOverloaded
from scheduler.model.events import CancelJob, SetSetting, SubmitJob
from scheduler.model.settings import User
from scheduler.model.spec.script import SENT_BYTES_MAX, Script
from tests.scheduler.home.test_home_properties import SPEC, Dispatcher
from tests.scheduler.test_whole_cluster import replace_spec

BIG = replace_spec(env=(("X", "x" * 10_000),))
LARGE_SCRIPT = replace_spec(argv=(), script=Script(text="#!/bin/sh\n" + "#" * SENT_BYTES_MAX))


def submit(home: Dispatcher, owner: str, spec=SPEC) -> int:
    job = home.give(SubmitJob(owner, spec, home.now)).answer
    assert isinstance(job, int)
    return job


def fill(home: Dispatcher, owner: str, spec) -> list[int]:
    """Submit until the owner is refused."""
    taken = []
    for _ in range(1_000):
        try:
            taken.append(submit(home, owner, spec))
        except OwnerOverloaded:
            return taken
    raise AssertionError("never refused")


def steps(home: Dispatcher, event: object) -> int:
    """How many functions are called for an event."""
    count = 0

    def see(_frame: FrameType, what: str, _value: object) -> None:
        nonlocal count
        count += what == "call"

    sys.setprofile(see)
    try:
        home.machine.handle(home.now, event)
    finally:
        sys.setprofile(None)
    return count


@pytest.mark.parametrize("spec", [SPEC, LARGE_SCRIPT], ids=["plain", "script"])
def test_a_submission_takes_no_more_steps_however_many_jobs_wait(spec) -> None:
    home = Dispatcher()
    home.give(SetSetting("user/*", User(jobs_max=10_000), home.now))
    taken = []
    for count in (20, 400):
        while len(home.machine.jobs()) < count:
            submit(home, "ana")
        taken.append(min(steps(home, SubmitJob("ana", spec, home.now)) for _ in range(3)))
    assert taken[1] < taken[0] + 50


@pytest.mark.parametrize(("bounds", "spec"), [({"jobs_max": 100}, SPEC), ({"jobs_bytes_max": 1 << 20}, BIG)])
def test_who_submits_without_end_is_refused_by_name_and_others_are_not(bounds: dict[str, int], spec) -> None:
    home = Dispatcher(**bounds)
    mine = fill(home, "greedy", spec)
    with pytest.raises(OwnerOverloaded, match="greedy"):
        submit(home, "greedy", spec)
    assert len(mine) >= 75
    for _ in range(5):
        submit(home, "modest", spec)
    for job in mine[:20]:
        home.give(CancelJob(job, 0.0))
    submit(home, "greedy", spec)


def test_whoever_ends_many_jobs_pushes_out_his_own_history_and_not_that_of_others() -> None:
    home = Dispatcher(history_jobs=20)
    kept = [submit(home, "modest") for _ in range(5)]
    for job in kept:
        home.give(CancelJob(job, 0.0))
    many = [submit(home, "greedy") for _ in range(60)]
    for job in many:
        home.give(CancelJob(job, 0.0))
    home.wait(1.0)
    assert sorted(job.id for job in home.machine.jobs()) == sorted([*kept, *many[-15:]])
    assert len(home.disk["jobs"]) == 20


def test_what_a_restarted_home_has_taken_on_is_the_same() -> None:
    home = Dispatcher(jobs_bytes_max=1 << 20)
    last = fill(home, "greedy", BIG)[-1]
    home.boot()
    with pytest.raises(OwnerOverloaded):
        submit(home, "greedy", BIG)
    home.give(CancelJob(last, 0.0))
    submit(home, "greedy", BIG)

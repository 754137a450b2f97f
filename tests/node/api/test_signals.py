"""Tests for parsing signal names and for which processes of a job receive a signal."""

import pytest

from node.api.tasks.signals import _name, _receivers
from node.base.errors import InvalidValue
from scheduler.model.job import JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.spec.gang import Gang
from scheduler.model.spec.script import Script
from scheduler.queries.views import TaskView

TASKS = [TaskView(index, State.RUNNING, "n1", 1, None, "") for index in (0, 1)]
COMMAND = JobSpec("job", ("true",), Resources(1, 1))
SCRIPT = JobSpec("job", (), Resources(1, 1), script=Script(text="#!/bin/sh\n"))
GANG = JobSpec("job", (), Resources(1, 1), script=Script(text="#!/bin/sh\n"), gang=Gang(2))


@pytest.mark.parametrize(
    ("spec", "whom", "received"),
    [
        (COMMAND, "steps", ["all", "all"]),
        (COMMAND, "script", ["command", "command"]),
        (SCRIPT, "steps", ["steps", "steps"]),
        (SCRIPT, "script", ["command", "command"]),
        (SCRIPT, "all", ["all", "all"]),
        (GANG, "steps", ["steps", "steps"]),
        (GANG, "script", ["command"]),
        (GANG, "all", ["all", "steps"]),  # the placeholder on the other node must survive
    ],
)
def test_signal_reaches_job_steps_or_batch_script_or_both_as_requested(
    spec: JobSpec, whom: str, received: list[str]
) -> None:
    assert [receiver for _, receiver in _receivers(spec, TASKS, whom)] == received


def test_signal_is_parsed_from_name_or_number() -> None:
    assert [_name(text) for text in ("usr1", "SIGUSR2", "12", "9")] == ["USR1", "USR2", "USR2", "KILL"]
    for text in ("", "nothing", "99", "-1", "0", "11"):
        with pytest.raises(InvalidValue, match="signal"):
            _name(text)

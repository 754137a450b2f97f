"""`Job.rerun` selects one job from the agent's response."""

from collections.abc import Generator
from types import SimpleNamespace
from typing import cast

import pytest

from fofoca.operations import Operations
from fofoca.reruns import Rerun


@pytest.mark.parametrize(
    ("new_jobs", "expected"),
    [({"b": 2001}, 2001), ({"a": 2001, "b": 3001}, 3001), ({"c": 2001, "d": 3001}, 2001)],
)
def test_rerun_returns_the_same_step_or_the_first_new_job(new_jobs: dict[str, int], expected: int) -> None:
    def respond(value: object) -> Generator[None, None, object]:
        yield from ()
        return value

    job = SimpleNamespace(json=lambda: {"name": "b"})
    operations = SimpleNamespace(_get=lambda *_: respond(job), rerun=lambda *_: respond({"jobs": new_jobs}))
    with pytest.raises(StopIteration) as finished:
        next(Operations.rerun_job(cast(Operations, operations), Rerun(1001), True, None))
    assert finished.value.value == expected

"""`Job.rerun` selects one job from the agent's response."""

from collections.abc import Generator
from types import SimpleNamespace
from typing import cast

import pytest

from fofoca.operations import Operations


@pytest.mark.parametrize(
    ("new_jobs", "expected"),
    [({"b": 2001}, 2001), ({"a": 2001, "b": 3001}, 3001), ({"c": 2001, "d": 3001}, 2001)],
)
def test_rerun_returns_the_same_step_or_the_first_new_job(new_jobs: dict[str, int], expected: int) -> None:
    def respond(value: object) -> Generator[None, None, object]:
        yield from ()
        return value

    operations = SimpleNamespace(
        status=lambda *_: respond(SimpleNamespace(name="b")), rerun=lambda *_: respond(new_jobs)
    )
    with pytest.raises(StopIteration) as finished:
        next(Operations.rerun_job(cast(Operations, operations), 1001, True))
    assert finished.value.value == expected

"""The client's warning about output that the cluster no longer has."""

import json
import warnings
from types import SimpleNamespace

import pytest

from fofoca.operations import LogPosition, Operations
from fofoca.transport.agents import ApiResponse


@pytest.mark.parametrize(
    ("reasons", "expected"),
    [([], []), (["rotated", "n3 is off", "rotated"], ["Part of the output of job 7 is missing: rotated; n3 is off."])],
)
def test_warning_names_each_reason_once(reasons, expected):
    def call(_request, **_options):
        yield from ()
        return ApiResponse(200, headers, b"rest")

    headers = {"x-next-offset": "4", "x-attempt": "1", "x-ended": "1"}
    if reasons:
        headers["x-gaps"] = json.dumps([{"why": reason} for reason in reasons])
    operation = Operations(SimpleNamespace(call=call)).next_output(7, LogPosition(0, "stdout"), follow=False)
    with warnings.catch_warnings(record=True, action="always") as caught, pytest.raises(StopIteration) as stop:
        next(operation)
    assert (stop.value.value, [str(warning.message) for warning in caught]) == (b"rest", expected)

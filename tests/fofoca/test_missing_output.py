"""The client's error about output that the cluster no longer has."""

import json
from types import SimpleNamespace

import pytest

from fofoca.errors import ClusterWarning, IncompleteResults
from fofoca.operations import Operations
from fofoca.transport.agents import Agents, ApiResponse


def test_missing_output_raises_an_error_unless_it_is_accepted():
    def call(_request, **_options):
        yield from ()
        return ApiResponse(200, headers, b"rest")

    gaps = json.dumps([{"why": reason} for reason in ("rotated", "n3 is off", "rotated")])
    headers = {"x-next-offset": "4", "x-attempt": "1", "x-ended": "1", "x-gaps": gaps}
    agents = Agents([], None)
    operations = Operations(SimpleNamespace(call=call, agents=lambda: agents))
    with pytest.raises(IncompleteResults, match=r"job 7 is missing: rotated; n3 is off\. .*accept_risks"):
        next(operations.logs(7, 0, "stdout", None, None))
    agents.accepted_risks = ["missing-results"]
    with pytest.warns(ClusterWarning, match="is missing"), pytest.raises(StopIteration, match="rest"):
        next(operations.logs(7, 0, "stdout", None, None))

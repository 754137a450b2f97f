"""The conditions under which the cluster may evict the stored archive of large results."""

import pickle
from types import SimpleNamespace

import pytest

from fofoca.functions.machine.graph import Graph
from fofoca.functions.machine.model import Call, Outcome, Source, Value, Work
from fofoca.functions.payload import decode_results


def stored_results(*members: str) -> tuple[Source, list[Value]]:
    source = Source(SimpleNamespace(drop=id), "archive", digest="sha256:0")
    records = b"".join(pickle.dumps((member, b"", "", 0.0)) for member in members)
    outcomes, _ = decode_results(records, lambda member: (source, member))
    return source, [Value(outcome.content) for outcome in outcomes]


def test_archive_is_evictable_only_after_all_its_results_were_read():
    source, values = stored_results("first", "second")
    for value in values:
        assert not source.is_expendable
        Graph().mark_read(value)
    assert source.is_expendable


@pytest.mark.parametrize("outcome", [Outcome([1]), Outcome([], ValueError()), None])
def test_only_a_successful_dependent_call_counts_as_a_delivery(outcome):
    source, values = stored_results("value")
    graph = Graph()
    graph.add(call := Call(Work("f"), values))
    assert not source.is_expendable
    graph.finish(call, outcome)
    assert source.is_expendable == (outcome is not None and outcome.error is None)

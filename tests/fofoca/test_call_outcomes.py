"""The client turns the outcome of a call into a value, an exception, output and warnings."""

import gc
import io
import sys
import warnings
import weakref
from importlib.metadata import version

import pytest

import fofoca
from fofoca.functions import map_plan, pickling
from fofoca.functions.driver import event, graph
from fofoca.functions.future import Future
from fofoca.functions.machine.model import Call, Content, Outcome, Work
from fofoca.functions.map_results import Batch, Progress, Results
from fofoca.functions.objects import Objects
from fofoca.functions.reruns import repeat_failed
from fofoca.functions.task_events import TaskEvents
from fofoca.functions.unread_errors import UnreadErrors
from fofoca.functions.versions import VersionCheck


class Payload:
    """An object whose lifetime a test can observe."""


@pytest.fixture
def without_collector():
    gc.disable()
    yield
    gc.enable()


def finished(outcome: Outcome, work: Work = Work()) -> Future:  # noqa: B008
    future = Future(Call(work))
    with event():
        graph.add(future._call)
        graph.finish(future._call, outcome)
    return future


def results_of(*outcomes: Outcome) -> Results:
    batch = Batch(Call(end=sum(outcome.calls for outcome in outcomes)))
    Progress(batch.call).deliver(list(outcomes))
    return Results(None, [batch], None)


def test_stop_iteration_of_a_call_does_not_truncate_a_map():
    with pytest.raises(RuntimeError, match="raised StopIteration"):
        list(results_of(Outcome([1]), Outcome([], StopIteration()), Outcome([3])))


def test_map_does_not_retain_a_value_that_it_has_yielded():
    outcome = Outcome([Payload()])
    results = results_of(outcome, Outcome([2]))
    reference = weakref.ref(next(results))
    assert reference() is None


def test_map_does_not_retain_the_pickle_of_a_small_value():
    content = Content(data := Payload())
    results, reference = results_of(Outcome([1], content=content)), weakref.ref(data)
    del content, data
    assert (reference(), list(results)) == (None, [1])


def test_failed_future_is_freed_without_the_collector(without_collector):
    future = finished(Outcome([], KeyError()))
    with pytest.raises(KeyError):
        future.result()
    reference = weakref.ref(future)
    del future
    assert reference() is None


def test_unread_error_is_raised_although_only_the_collector_frees_its_future(without_collector):
    unread, future = UnreadErrors(), Future()
    unread.add(future, OSError("unread"))
    unread.raise_discarded()
    del future
    with pytest.raises(OSError, match="unread"):
        unread.raise_discarded()


def test_rerun_repeats_an_unfinished_call_whose_input_has_failed():
    cause, dependent = finished(Outcome([], KeyError())), Future()
    new_cause, new_dependent = Future(), Future()
    cause._repeat = lambda needs: new_cause
    dependent._needs = [cause]
    dependent._repeat = lambda needs: new_dependent if needs == [new_cause] else None
    assert repeat_failed(dependent, {}) is new_dependent


def test_closed_stderr_does_not_cost_the_result(monkeypatch):
    monkeypatch.setattr(sys, "stderr", stream := io.StringIO())
    stream.close()
    assert finished(Outcome([7], events=TaskEvents(output="text"))).result(0) == 7


def test_warnings_that_a_filter_turns_into_errors_are_shown_and_do_not_cost_the_result(caplog):
    events = TaskEvents(["a notice"], [("a warning", [("builtins", "UserWarning")], "own.py", 1, "own")])
    with warnings.catch_warnings(record=True, action="error") as shown:
        assert finished(Outcome([7], events=events)).result(0) == 7
    assert (caplog.messages, [str(each.message) for each in shown]) == (["a notice"], ["a warning"])


def test_local_suffix_of_a_version_is_no_difference(monkeypatch):
    monkeypatch.delitem(sys.modules, "sortedcontainers", raising=False)
    for remote, differs in ((f"{version('sortedcontainers')}+cpu", False), ("0.1+cpu", True)):
        outcome = Outcome([7], events=TaskEvents(), content=Content(versions={"sortedcontainers": remote}))
        error = finished(outcome, Work(check_versions=VersionCheck())).exception(0)
        assert isinstance(error, fofoca.UnsafeCall) == differs


def stored(items) -> list:
    references = pickling.References(Objects(lambda archive: archive.digest, is_direct=True).add)
    return list(map_plan.storing_large(items, references))


def test_large_items_are_stored_at_once_unless_they_share_their_bytes_or_have_a_future():
    shared = bytes(pickling.LARGE_BYTES)
    items = [[shared], [shared], [shared + b"."], [shared, Future()]]
    assert [each is item for each, item in zip(stored(items), items, strict=True)] == [False, True, False, True]


def test_iterator_may_change_and_resize_the_large_buffer_of_its_items():
    def items():
        buffer = bytearray(pickling.LARGE_BYTES)
        for number in range(3):
            buffer.append(number)
            yield {"data": buffer}

    assert [snapshot.blobs[0].content[-1] for snapshot in stored(items())] == [0, 1, 2]


def test_variants_with_initializer_arguments_that_look_the_same_are_separate():
    class Settings:
        def __repr__(self):
            return "Settings()"

    with fofoca.Executor(fofoca.Client("/nonexistent/fofoca.sock"), initializer=print) as pool:
        assert pool.with_options(cpu=2) is pool.with_options(cpu=2)
        assert pool.with_options(initargs=(Settings(),)) is not pool.with_options(initargs=(Settings(),))

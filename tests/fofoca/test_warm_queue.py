"""The choices of the warm queue that the simulation does not judge. Most only affect speed and resources."""

from collections import deque
from types import SimpleNamespace

import pytest

from fofoca.errors import JobFailed, OutOfMemory, ResultLost
from fofoca.functions.machine.graph import DEPTH_MAX, Graph
from fofoca.functions.machine.model import Call, Content, Deliver, Outcome, Preserve, Source, Warn, Work
from fofoca.functions.machine.warm_queue import ATTEMPTS_MAX, WarmQueue


def add(queue, needs=(), workers_max=3):
    call = Call(Work("f"), [need.value for need in needs])
    queue.add(call, workers_max)
    for number, worker in enumerate(queue.workers, 1):
        worker.job = worker.job or SimpleNamespace(id=number)
    return call


def finish(queue, worker):
    source = Source(SimpleNamespace(drop=id), str(id(worker.call)), size_bytes=100 << 20)
    queue.received(worker, Outcome([], content=Content(b"", source, "value")))
    queue.finished(worker)
    return source


def test_tree_of_large_values_needs_few_transfers():
    queue = WarmQueue(Graph(), None, 60.0)
    calls = [add(queue) for _ in range(48)]
    while len(calls) > 1:
        calls = [add(queue, calls[start : start + 4]) for start in range(0, len(calls), 4)]
    workers, transfers, now = deque(queue.workers), 0, 0.0
    while not calls[0].is_finished:
        workers.rotate()
        now += 0.02
        if workers[0].call is not None:
            finish(queue, workers[0])
        if isinstance(call := queue.next_step(workers[0], now), Call):
            transfers += sum(workers[0] not in need.content.source.workers for need in call.needs)
    assert transfers == 2


def test_long_chain_stores_a_value_instead_of_a_longer_recipe():
    queue = WarmQueue(graph := Graph(), None, 60.0)
    calls, sources = [], []
    for _ in range(DEPTH_MAX + 1):
        calls.append(add(queue, calls[-1:], workers_max=1))
        (worker,) = queue.workers
        queue.next_step(worker, 0.0)
        sources.append(finish(queue, worker))
    assert [action.source for action in graph.actions if isinstance(action, Preserve)] == [sources[DEPTH_MAX - 1]]


@pytest.mark.parametrize("is_permanent", [False, True])
def test_waiting_calls_fail_when_no_worker_can_start(is_permanent):
    queue = WarmQueue(Graph(), None, 60.0)
    call, starts = add(queue), 0
    while queue.workers:
        starts += 1
        queue.failed_to_start(next(iter(queue.workers)), JobFailed(1, "failed", ""), is_permanent=is_permanent)
    assert (starts, type(call.value.error)) == (1 if is_permanent else ATTEMPTS_MAX, JobFailed)


def test_idle_worker_stops_after_its_time():
    queue = WarmQueue(Graph(), None, 60.0)
    add(queue)
    (worker,) = queue.workers
    queue.next_step(worker, 0.0)
    finish(queue, worker)
    assert [queue.next_step(worker, now) for now in (10.0, 69.0, 70.0)] == [60.0, 1.0, None]


def test_call_after_a_yield_warns_about_the_lost_state():
    queue = WarmQueue(graph := Graph(), None, 60.0)
    for _ in range(2):
        add(queue)
        (worker,) = queue.workers
        queue.next_step(worker, 0.0)
        finish(queue, worker)
        queue.stopping(worker, has_yielded=True)
        queue.left(worker)
    (warning,) = (action.text for action in graph.actions if isinstance(action, Warn))
    assert "It yielded" in warning


def test_shutdown_cancels_the_waiting_calls_except_those_that_idle_workers_are_about_to_take():
    queue = WarmQueue(Graph(), None, 60.0)
    calls = [add(queue, workers_max=2) for _ in range(4)]
    for worker in queue.workers:
        worker.is_placed = True
    assert queue.next_step(next(iter(queue.workers)), 0.0) is calls[0]
    queue.cancel_waiting(calls)
    assert [call.value.is_cancelled for call in calls] == [False, False, True, True]


def test_last_outcome_of_a_batch_is_delivered():
    graph = Graph()
    graph.add(batch := Call(Work("f"), batch=object(), end=2))
    graph.report(batch, [Outcome(["a"]), Outcome(["b"])])
    pieces = [action.piece for action in graph.actions if isinstance(action, Deliver)]
    assert [piece and piece.outcome.values for piece in pieces] == [["a"], ["b"], None]


@pytest.mark.parametrize("is_read", [False, True])
def test_lost_value_is_computed_again_only_if_the_program_has_not_read_it(is_read):
    queue = WarmQueue(graph := Graph(), None, 60.0)
    call = add(queue)
    (worker,) = queue.workers
    queue.next_step(worker, 0.0)
    finish(queue, worker)
    if is_read:
        graph.mark_read(call.value)
    queue.left(worker)
    dependent = add(queue, [call])
    assert isinstance(dependent.value.error, ResultLost) == is_read
    assert len(queue.backlog) == (not is_read)


def test_number_of_workers_stays_lower_after_a_failed_start_only_while_calls_wait():
    queue = WarmQueue(Graph(), None, 60.0)
    calls = [add(queue, workers_max=2) for _ in range(2)]
    queue.failed_to_start(next(iter(queue.workers)), JobFailed(1, "failed", ""), is_permanent=True)
    calls.append(add(queue, workers_max=2))
    assert len(queue.workers) == 1
    queue.cancel_waiting(calls)
    for _ in range(2):
        add(queue, workers_max=2)
    assert len(queue.workers) == 2


def test_call_of_a_worker_that_yields_precedes_the_waiting_calls():
    queue = WarmQueue(Graph(), None, 60.0)
    first, _, _ = (add(queue, workers_max=2) for _ in range(3))
    yielding, other = queue.workers
    queue.next_step(yielding, 0.0)
    queue.stopping(yielding, has_yielded=True)
    assert queue.next_step(other, 0.0) is first


def test_call_that_can_free_a_large_input_precedes_an_earlier_one():
    queue = WarmQueue(Graph(), None, 60.0)
    producer, _ = (add(queue, workers_max=1) for _ in range(2))
    consumer = add(queue, [producer], workers_max=1)
    (worker,) = queue.workers
    queue.next_step(worker, 0.0)
    finish(queue, worker)
    assert queue.next_step(worker, 0.0) is consumer


def test_call_that_runs_out_of_memory_fails_only_on_a_worker_without_earlier_calls():
    queue = WarmQueue(Graph(), None, 60.0)
    _, call = (add(queue, workers_max=1) for _ in range(2))
    (worker,) = queue.workers
    queue.next_step(worker, 0.0)
    finish(queue, worker)
    for has_failed in (False, True):
        (worker,) = queue.workers
        worker.job = SimpleNamespace(id=1)
        assert queue.next_step(worker, 0.0) is call
        queue.lost(worker, OutOfMemory(1, "failed", ""))
        assert call.value.has_failed == has_failed

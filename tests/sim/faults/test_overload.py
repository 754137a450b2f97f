"""An overloaded cluster slows down in proportion to its load, and neither repeats nor discards work."""

import os

import pytest

from tests.sim.models.overload import run_array


def test_starved_nodes_keep_running_short_tasks_in_ranges():
    """Falling back to single tasks would cost five times as much CPU, which would make the tasks look even longer."""
    run = run_array(nodes=30, tasks=1500, shared_cores=2, speed=0.15)
    assert (run.finished, run.attempts, run.violations) == (1500, 1500, ())
    assert run.in_ranges > 1400
    assert run.agents_ms_per_task < 2.0


def test_overloaded_home_node_does_not_discard_ranges():
    run = run_array(nodes=100, tasks=2000, speed=0.01)
    assert (run.finished, run.attempts, run.violations) == (2000, 2000, ())


@pytest.mark.skipif(not os.environ.get("FOFOCA_TEST_LARGE"), reason="run `make test-overload`")
@pytest.mark.parametrize("speed", [1.0, 0.1])
def test_cost_per_task_stays_low_with_1000_nodes(speed):
    run = run_array(nodes=1000, tasks=20_000, speed=speed)
    assert (run.finished, run.attempts, run.violations) == (20_000, 20_000, ())
    assert run.agents_ms_per_task < 2.0

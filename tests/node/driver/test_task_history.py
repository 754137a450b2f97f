"""Tests for the usage history that a node records for each container."""

from node.containers.runtime.protocol import Usage
from node.driver.task_history import FINISHED_MAX, STEPS_MAX, TaskHistory


def test_long_run_is_covered_by_a_bounded_number_of_steps_that_preserve_peaks():
    usage: dict[str, Usage] = {}
    history = TaskHistory(lambda: usage)
    for number in range(5_001):
        usage["a"] = Usage(900 if number == 77 else 100, number * 10**9, 1)
        history.sample(2.0 * number)
    steps = history.steps("a")
    assert STEPS_MAX // 2 <= len(steps) <= STEPS_MAX
    assert round(steps[-1].end_unix_s - steps[0].start_unix_s) == 10_000
    assert {step.cpu_milli for step in steps} == {500}
    assert [step.memory_bytes for step in steps].count(900) == 1


def test_only_the_newest_finished_containers_are_stored():
    usage: dict[str, Usage] = {}
    history = TaskHistory(lambda: usage)
    for number in range(FINISHED_MAX + 2):
        usage = {str(number): Usage(1, 0, 1), f"short-{number}": Usage(1, 0, 1)}
        history.sample(2.0 * number)
        del usage[f"short-{number}"]
        history.sample(2.0 * number + 1)
    assert [bool(history.steps(name)) for name in ("0", "1", "short-9")] == [False, True, False]
    assert history.latest("1") is None


def test_history_continues_after_a_failed_sample():
    samples = iter([{"a": Usage(1, 0, 1)}, {"a": Usage(2, 0, 1)}, {}, {"a": Usage(3, 0, 1)}])
    history = TaskHistory(lambda: next(samples))
    for second in range(4):
        history.sample(second)
    assert [step.memory_bytes for step in history.steps("a")] == [2, 3]

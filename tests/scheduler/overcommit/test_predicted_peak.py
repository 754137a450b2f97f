"""Tests that `PeakEstimator` allows substantial overcommit while staying within the configured risk."""

import math
import random

import pytest

from scheduler.overcommit.cpu_peak import (
    PEAKS_MAX,
    STEPS_PER_DAY,
    STEPS_PER_HOUR,
    PeakContribution,
    PeakEstimator,
    Sample,
)
from scheduler.overcommit.relatives import RELATIVES_MAX

CORES = 8.0
HARD = (1,)
EASY = (2,)


def peak(estimator, tasks):
    """Return the predicted peak demand in cores of `tasks`, given as tuples of name, group and request."""
    loads = [estimator.load(*task) for task in tasks]
    return estimator.peak_of(PeakContribution(*map(sum, zip(*loads, strict=True)))) if loads else 0.0


class Node:
    """A node with unlimited demand from tasks that request one core each. A quarter of the tasks are CPU-intensive."""

    def __init__(self, estimator, busy=lambda step: 1.0, seed=1):
        self.estimator = estimator
        self.busy = busy
        self.rng = random.Random(seed)
        self.live = {}
        self.number = 0
        self.over = []
        self.ratios = []

    def step(self, step):
        self.live = {task: (end, share) for task, (end, share) in self.live.items() if end > step}
        chance = self.rng.expovariate
        used = {task: min(1.0, share * self.busy(step) * chance(1)) for task, (_, share) in self.live.items()}
        self.over.append(sum(used.values()) > CORES)
        self.ratios.append(len(self.live) / CORES)
        self.estimator.learn(step, [Sample(task, self.kind(task), 1.0, usage) for task, usage in used.items()], CORES)
        while peak(self.estimator, [(task, self.kind(task), 1.0) for task in self.live]) + 1 <= CORES:
            life = self.rng.expovariate(1 / 100)
            self.live[self.number] = (step + life, 0.3 if self.kind(self.number) == HARD else 0.05)
            self.number += 1

    def kind(self, task):
        return HARD if task % 4 == 0 else EASY


@pytest.mark.parametrize("swing", [0.0, 0.5], ids=["steady", "daily swing"])
def test_overcommit_is_high_and_stays_within_accepted_risk(swing):
    node = Node(PeakEstimator(0.005), lambda step: 1 + swing * math.sin(math.tau * step / STEPS_PER_DAY))
    for step in range(4 * STEPS_PER_DAY):
        node.step(step)
    settled = STEPS_PER_DAY
    assert sum(node.ratios[settled:]) / len(node.ratios[settled:]) > 3
    assert max(node.ratios[:12]) <= 2.1, "at first it is careful"
    assert sum(node.over) / len(node.over) < 0.01
    if swing:
        night = [ratio for step, ratio in enumerate(node.ratios) if step > settled and step % 288 in range(200, 230)]
        noon = [ratio for step, ratio in enumerate(node.ratios) if step > settled and step % 288 in range(60, 90)]
        assert sum(night) / len(night) > 1.2 * sum(noon) / len(noon), "what is free at night is used at night"


def test_unknown_tasks_count_with_full_request():
    assert peak(PeakEstimator(0.001), [("a", EASY, 2.0), ("b", EASY, 1.0)]) == 3.0


def test_new_task_is_estimated_from_similar_tasks():
    estimator = PeakEstimator(0.001)
    for step in range(STEPS_PER_DAY):
        estimator.learn(step, [Sample("a", EASY, 1.0, 0.01), Sample("b", HARD, 1.0, 0.8)], 8)
    assert peak(estimator, [("new", EASY, 1.0)]) < 0.2 < 0.6 < peak(estimator, [("new", HARD, 1.0)]) <= 1.0


@pytest.mark.parametrize("first", [0.05, 0.2], ids=["quiet", "busy"])
def test_unfamiliar_task_is_estimated_from_all_tasks_regardless_of_their_early_usage(first):
    estimator = PeakEstimator(0.001)
    for step in range(STEPS_PER_DAY):
        used = first if step < STEPS_PER_HOUR else 0.1
        estimator.learn(step, [Sample(task, EASY, 1.0, used) for task in range(20)], 8)
    unknown, known = ([((new, task), kind, 1.0) for task in range(20)] for new, kind in (("x", HARD), ("y", EASY)))
    assert peak(estimator, unknown) == pytest.approx(peak(estimator, known), rel=0.1)


def test_long_lived_task_is_estimated_at_its_daily_peak():
    def expected_at_night(life):
        estimator = PeakEstimator(0.001)
        used = 0.0
        for step in range(2 * STEPS_PER_DAY + 216):
            used = 0.1 + 0.08 * math.sin(math.tau * step / STEPS_PER_DAY)
            estimator.learn(step, [Sample((task, step // life), EASY, 1.0, used) for task in range(20)], 8)
        assert used < 0.021
        return peak(estimator, [((task, step // life), EASY, 1.0) for task in range(20)])

    assert expected_at_night(life=10_000) > 20 * 0.18
    assert expected_at_night(life=12) < 20 * 0.09


def test_prediction_exceeds_highest_correlated_burst():
    estimator = PeakEstimator(0.001)
    rng = random.Random(3)
    highest = 0.0
    for step in range(2 * STEPS_PER_DAY):
        used = 0.1 * rng.uniform(2.0, 3.0) if step % 97 < 2 else 0.1
        estimator.learn(step, [Sample(task, EASY, 1.0, used) for task in range(20)], 8)
        highest = max(highest, 20 * used)
    assert highest < peak(estimator, [(task, EASY, 1.0) for task in range(20)]) < 1.5 * highest


def test_growing_tasks_do_not_inflate_estimate_for_new_task():
    estimator = PeakEstimator(0.001)
    for step in range(8 * STEPS_PER_DAY):
        tasks = [(number, step // 144 - number) for number in range(max(0, step // 144 - 9), step // 144 + 1)]
        samples = [Sample(number, (), 1.0, 0.05 + 0.01 * age + step % 144 / 14_400) for number, age in tasks]
        estimator.learn(step, samples, 8)
    here = [(sample.task, (), 1.0) for sample in samples]
    assert peak(estimator, [*here, ("new", (), 1.0)]) < peak(estimator, here) + 0.3


def test_overload_raises_later_predictions():
    estimator = PeakEstimator(0.001)
    tasks = [(task, EASY, 1.0) for task in range(20)]
    for step in range(STEPS_PER_DAY):
        estimator.learn(step, [Sample(task, EASY, 1.0, 0.1 + task % 3 / 10) for task in range(20)], 8)
    before = peak(estimator, tasks)
    estimator.learn(0, [Sample(task, EASY, 1.0, 0.1 + task % 3 / 10) for task in range(20)], 8, overload_fraction=1.0)
    assert peak(estimator, tasks) > before * 1.02


def test_estimator_state_is_bounded():
    estimator = PeakEstimator(0.001)
    for step in range(PEAKS_MAX + 10):
        estimator.learn(step, [Sample((step, index), (step * 3 + index,), 1.0, 0.1) for index in range(3)], 8)
    assert (len(estimator.levels.tasks), len(estimator.levels.relatives)) == (3, RELATIVES_MAX)
    assert len(estimator.peaks) == PEAKS_MAX

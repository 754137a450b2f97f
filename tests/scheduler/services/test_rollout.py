"""Tests for the rollout rule on fake nodes: every rollout converges, and the number of missing instances stays within
its bound.
"""

import random
from dataclasses import dataclass, replace

import pytest

from scheduler.core.rollout import (
    FAILURES_MAX,
    RolloutGoal,
    RolloutInstance,
    are_on_distinct_nodes,
    next_step,
    pick_surplus,
)

STEP_S = 0.5
START_S = 2.0
LINGER_S = 5.0


@dataclass
class FakeInstance:
    """A fake instance that starts when a slot is free, becomes ready shortly afterwards, and lingers after it is
    stopped.
    """

    job: int
    version: int
    since_s: float
    apart: bool
    node: str = ""
    ready: bool = False
    leaving_s: float | None = None


class FakeNodes:
    """Fake nodes, each with a random number of instance slots."""

    def __init__(self, draw: random.Random) -> None:
        self.slots = {f"n{number}": draw.randint(1, 3) for number in range(draw.randint(1, 5))}
        self.now = 0.0
        self.instances: list[FakeInstance] = []
        self._jobs = 0

    @property
    def total_slots(self) -> int:
        return sum(self.slots.values())

    def view(self) -> list[RolloutInstance]:
        return [
            RolloutInstance(
                instance.job,
                instance.version,
                instance.ready and instance.leaving_s is None,
                instance.node,
                None if instance.node else self.now - instance.since_s,
                leaving=instance.leaving_s is not None,
            )
            for instance in self.instances
        ]

    def step(self, goal: RolloutGoal) -> bool:
        """Apply the next rollout step, advance the time, and return whether the rollout is complete."""
        view = self.view()
        goal = replace(goal, in_place=goal.in_place and are_on_distinct_nodes(view))
        decision = next_step(goal, view)
        assert not decision.abort_reason
        assert decision.done or decision.activity
        for instance in list(self.instances):
            if instance.job in decision.stop:
                instance.leaving_s = self.now + (LINGER_S if instance.ready else 0.0)
        for _ in range(decision.start):
            self._jobs += 1
            self.instances.append(FakeInstance(self._jobs, goal.version, self.now, goal.in_place))
        self.now += STEP_S
        self.instances = [
            instance for instance in self.instances if instance.leaving_s is None or instance.leaving_s > self.now
        ]
        for instance in self.instances:
            if not instance.node:
                instance.node = self._place(instance)
                instance.since_s = self.now if instance.node else instance.since_s
            instance.ready = bool(instance.node) and self.now - instance.since_s >= START_S
        return decision.done

    def _place(self, wanted: FakeInstance) -> str:
        for name, slots in self.slots.items():
            on_node = [instance for instance in self.instances if instance.node == name]
            if len(on_node) < slots and (
                not wanted.apart or all(instance.version == wanted.version for instance in on_node)
            ):
                return name
        return ""

    def serving(self) -> int:
        return sum(instance.ready and instance.leaving_s is None for instance in self.instances)


@pytest.mark.parametrize("in_place", [False, True])
def test_rollout_converges_within_unavailability_and_surge_bounds(in_place: bool) -> None:
    for seed in range(300):
        draw = random.Random(seed)
        nodes = FakeNodes(draw)
        before = draw.randint(1, nodes.total_slots)
        replicas = draw.randint(1, nodes.total_slots)
        at_once = draw.randint(1, 3)
        goal = RolloutGoal(1, before, 1, proven=False)
        for _ in range(1000):
            if nodes.step(goal):
                break
        served = nodes.serving()
        lowest = before
        highest = 0
        assert served == before, seed
        goal = RolloutGoal(2, replicas, at_once, proven=False, served=served, in_place=in_place)
        for _ in range(2000):
            if nodes.step(goal):
                break
            lowest = min(lowest, nodes.serving())
            highest = max(highest, sum(instance.leaving_s is None for instance in nodes.instances))
        else:
            raise AssertionError(f"seed {seed}: {nodes.slots} {goal} {nodes.instances}")
        beside = nodes.total_slots >= max(before, replicas) + 3 * at_once and not in_place
        assert lowest >= min(before, replicas) - (0 if beside else at_once), seed
        assert highest <= max(before, replicas) + at_once, seed


def test_version_that_was_never_healthy_is_abandoned_after_two_failures_but_others_are_not() -> None:
    failing = RolloutInstance(7, 2, ready=False, node="n1", failures=FAILURES_MAX, why="exit code 3")
    assert next_step(RolloutGoal(2, 1, 1, proven=False), [failing]).abort_reason == "exit code 3"
    assert not next_step(RolloutGoal(2, 1, 1, proven=True), [failing]).abort_reason


def test_rollout_describes_next_step_with_reason() -> None:
    old = [RolloutInstance(job, 1, ready=True, node=f"n{job}") for job in (1, 2)]
    goal = RolloutGoal(2, 2, 1, proven=False, served=2)
    assert next_step(goal, old).activity == "starting 1 instance of version 2"
    new = RolloutInstance(3, 2, ready=False, node="n1", why="no answer yet")
    assert next_step(goal, [*old, new]).activity == "waiting for 1 instance of version 2 on n1: no answer yet"
    newer = replace(new, job=4, node="n2", why="starting")
    assert next_step(goal, [new, newer]).activity == "waiting for 2 instances of version 2: no answer yet"
    stuck = RolloutInstance(3, 2, ready=False, waits_s=9.0)
    assert (
        next_step(goal, [*old, stuck]).activity
        == "stopping 1 instance of version 1 first, because there is no capacity for both old and new instances"
    )
    moved = RolloutGoal(2, 2, 1, proven=False, served=2, in_place=True)
    expected = "stopping 1 instance of version 1 first, because old and new instances would write to the same volumes"
    assert next_step(moved, old).activity == expected
    ending = [old[0], replace(old[1], ready=False, leaving=True)]
    expected = (
        "waiting for 1 instance of version 1 to stop first, because old and new instances would write to the same "
        "volumes"
    )
    assert next_step(moved, ending).activity == expected


def test_old_instance_is_not_stopped_if_that_frees_no_usable_capacity():
    old = RolloutInstance(1, 1, True, "n1")
    new = RolloutInstance(2, 2, False, waits_s=10.0)
    goal = RolloutGoal(version=2, replicas=1, at_once=1, proven=False, served=1)
    assert next_step(goal, [old, new]).stop == (1,)
    assert next_step(goal, [replace(old, frees_capacity=False), new]).stop == ()


def test_unplaced_surplus_instance_stops_before_one_that_is_warming_up():
    instances = [RolloutInstance(1, 1, False, "n1"), RolloutInstance(2, 1, False, waits_s=0.0)]
    assert [instance.job for instance in pick_surplus(instances, 1)] == [2]

"""One rule for every change of a service, on made-up nodes: it always gets there, and never misses more than it may."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace

import pytest

from scheduler.core.rollout import FAILURES_MAX, RolloutGoal, RolloutInstance, have_own_files, next_step

STEP_S = 0.5
START_S, LINGER_S = 2.0, 5.0


@dataclass
class Fake:
    """An instance that starts when there is room, is ready a little later, and lingers when it is stopped."""

    job: int
    version: int
    since_s: float
    apart: bool
    node: str = ""
    ready: bool = False
    leaving_s: float | None = None


class Nodes:
    """So many places on each node."""

    def __init__(self, draw: random.Random) -> None:
        self.places = {f"n{number}": draw.randint(1, 3) for number in range(draw.randint(1, 5))}
        self.now = 0.0
        self.instances: list[Fake] = []
        self._jobs = 0

    @property
    def room(self) -> int:
        return sum(self.places.values())

    def view(self) -> list[RolloutInstance]:
        return [
            RolloutInstance(
                each.job,
                each.version,
                each.ready and each.leaving_s is None,
                each.node,
                None if each.node else self.now - each.since_s,
                leaving=each.leaving_s is not None,
            )
            for each in self.instances
        ]

    def step(self, goal: RolloutGoal) -> bool:
        """Do what the rule says, and let time pass; return whether all is as wanted."""
        view = self.view()
        goal = replace(goal, in_place=goal.in_place and have_own_files(view))
        what = next_step(goal, view)
        assert not what.give_up
        assert what.done or what.doing
        for each in list(self.instances):
            if each.job in what.stop:
                each.leaving_s = self.now + (LINGER_S if each.ready else 0.0)
        for _ in range(what.start):
            self._jobs += 1
            self.instances.append(Fake(self._jobs, goal.version, self.now, goal.in_place))
        self.now += STEP_S
        self.instances = [each for each in self.instances if each.leaving_s is None or each.leaving_s > self.now]
        for each in self.instances:
            if not each.node:
                each.node = self._place(each)
                each.since_s = self.now if each.node else each.since_s
            each.ready = bool(each.node) and self.now - each.since_s >= START_S
        return what.done

    def _place(self, wanted: Fake) -> str:
        for name, places in self.places.items():
            there = [each for each in self.instances if each.node == name]
            if len(there) < places and (not wanted.apart or all(each.version == wanted.version for each in there)):
                return name
        return ""

    def serving(self) -> int:
        return sum(each.ready and each.leaving_s is None for each in self.instances)


@pytest.mark.parametrize("in_place", [False, True])
def test_every_rollout_ends_and_misses_no_more_instances_than_it_may(in_place: bool) -> None:
    for seed in range(300):
        draw = random.Random(seed)
        nodes = Nodes(draw)
        before = draw.randint(1, nodes.room)
        replicas, at_once = draw.randint(1, nodes.room), draw.randint(1, 3)
        goal = RolloutGoal(1, before, 1, proven=False)
        for _ in range(1000):
            if nodes.step(goal):
                break
        served, lowest, most = nodes.serving(), before, 0
        assert served == before, seed
        goal = RolloutGoal(2, replicas, at_once, proven=False, served=served, in_place=in_place)
        for _ in range(2000):
            if nodes.step(goal):
                break
            lowest = min(lowest, nodes.serving())
            most = max(most, sum(each.leaving_s is None for each in nodes.instances))
        else:
            raise AssertionError(f"seed {seed}: {nodes.places} {goal} {nodes.instances}")
        beside = nodes.room >= max(before, replicas) + 3 * at_once and not in_place
        assert lowest >= min(before, replicas) - (0 if beside else at_once), seed
        assert most <= max(before, replicas) + at_once, seed


def test_a_new_version_is_given_up_after_its_second_failure_and_one_that_was_well_is_not() -> None:
    failing = RolloutInstance(7, 2, ready=False, node="n1", failures=FAILURES_MAX, why="exit code 3")
    assert next_step(RolloutGoal(2, 1, 1, proven=False), [failing]).give_up == "exit code 3"
    assert not next_step(RolloutGoal(2, 1, 1, proven=True), [failing]).give_up


def test_a_rollout_says_what_its_next_step_is_and_why() -> None:
    old = [RolloutInstance(job, 1, ready=True, node=f"n{job}") for job in (1, 2)]
    goal = RolloutGoal(2, 2, 1, proven=False, served=2)
    assert next_step(goal, old).doing == "starts 1 instance of version 2"
    new = RolloutInstance(3, 2, ready=False, node="n1", why="no answer yet")
    assert next_step(goal, [*old, new]).doing == "waits for 1 instance of version 2 on n1: no answer yet"
    newer = replace(new, job=4, node="n2", why="starting")
    assert next_step(goal, [new, newer]).doing == "waits for 2 instances of version 2: no answer yet"
    stuck = RolloutInstance(3, 2, ready=False, waits_s=9.0)
    assert next_step(goal, [*old, stuck]).doing == "stops 1 instance of version 1 first, for there is no room beside it"
    moved = RolloutGoal(2, 2, 1, proven=False, served=2, in_place=True)
    said = "stops 1 instance of version 1 first, for both would write to its volumes"
    assert next_step(moved, old).doing == said
    ending = [old[0], replace(old[1], ready=False, leaving=True)]
    said = "waits for 1 instance of version 1 to end first, for both would write to its volumes"
    assert next_step(moved, ending).doing == said


def test_an_old_instance_is_not_ended_where_the_new_one_could_not_start():
    old = RolloutInstance(1, 1, True, "n1")
    new = RolloutInstance(2, 2, False, waits_s=10.0)
    goal = RolloutGoal(version=2, replicas=1, at_once=1, proven=False, served=1)
    assert next_step(goal, [old, new]).stop == (1,)
    assert next_step(goal, [replace(old, gives_room=False), new]).stop == ()

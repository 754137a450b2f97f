"""The planner of content copies under lost hosts, full disks, evictions and drains."""

import pytest

from cluster.copies import CopyPlanner
from tests.sim.models.copies import CopiesWorld


@pytest.mark.parametrize("copies", [2, 3])
@pytest.mark.parametrize("seed", range(4))
def test_content_regains_its_copies_after_every_fault(seed, copies):
    assert CopiesWorld(seed, copies).run() == []


def test_simulation_detects_a_planner_that_ignores_drains(monkeypatch):
    set_goal = CopyPlanner.set_goal
    monkeypatch.setattr(CopyPlanner, "set_goal", lambda self, goal: set_goal(self, goal._replace(leaving=frozenset())))
    assert any(CopiesWorld(seed).run() for seed in range(3))

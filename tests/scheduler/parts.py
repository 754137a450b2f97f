"""What a single part of a node's machine is tried with (no test module)."""

from __future__ import annotations

from scheduler.core.clock import WallClock
from scheduler.core.timers import Timers
from scheduler.model.config import SchedulerConfig
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.score import POLICIES
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.shared import Shared
from scheduler.settings.store import ClusterSettings


def make_shared(
    config: SchedulerConfig, timers: Timers | None = None, settings: ClusterSettings | None = None
) -> Shared:
    """What the parts of a node n1 share, that has met nobody."""
    view = ClusterView("n1", 1, POLICIES[config.policy], config.near_equal_permille)
    rules = JobPolicy(config, settings or ClusterSettings(), WallClock())
    return Shared(config, view, timers or Timers(), 1, 7, rules)

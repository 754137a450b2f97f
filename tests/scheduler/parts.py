"""Helpers for testing one component of the scheduler in isolation."""

from scheduler.core.clock import WallClock
from scheduler.core.timers import Timers
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.placement.cluster_view import ClusterView
from scheduler.placement.score import POLICIES
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.shared import Shared
from scheduler.settings.store import ClusterSettings


def make_shared(
    config: SchedulerConfig, timers: Timers | None = None, settings: ClusterSettings | None = None
) -> Shared:
    """Build the shared state of a node n1 that has no peers yet."""
    view = ClusterView("n1", 1, POLICIES[config.policy], config.near_equal_permille)
    rules = JobPolicy(config, settings or ClusterSettings(), WallClock())
    return Shared(config, view, timers or Timers(), 1, 7, rules, ActiveVersion())

"""How often nodes gossip their load: less often in larger clusters, so that each node hears about the same amount.

The same figures tell when another node's report is too old.
"""

from __future__ import annotations

from scheduler.model.config import SchedulerConfig

IDLE_INTERVAL_FACTOR = 8


def busy_interval_s(config: SchedulerConfig, nodes: int) -> float:
    """Return how long a node whose load changes all the time waits between two reports; 0 for no wait."""
    return nodes / config.reports_per_second if nodes > config.reports_per_second else 0.0


def idle_interval_s(config: SchedulerConfig, nodes: int) -> float:
    """Return the interval at which a node repeats its report when nothing has changed."""
    return max(config.report_interval_s, IDLE_INTERVAL_FACTOR * busy_interval_s(config, nodes))

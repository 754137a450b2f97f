"""Compute how often a node gossips its load.

The interval grows with the cluster size, so that the rate of reports that each node receives stays about constant. The
same intervals determine when another node's report is stale.
"""

from scheduler.model.config import SchedulerConfig

IDLE_INTERVAL_FACTOR = 8


def busy_interval_s(config: SchedulerConfig, nodes: int) -> float:
    """Return the minimum interval between two reports of a node whose load keeps changing. 0 means no limit."""
    if nodes > config.reports_per_second:
        return nodes / config.reports_per_second
    return 0.0


def idle_interval_s(config: SchedulerConfig, nodes: int) -> float:
    """Return the interval at which a node repeats an unchanged report."""
    return max(config.report_interval_s, IDLE_INTERVAL_FACTOR * busy_interval_s(config, nodes))

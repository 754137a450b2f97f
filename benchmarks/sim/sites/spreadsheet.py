"""The advice that an operator can compute without a replay."""

from itertools import product

from benchmarks.sim.sites.site import HISTORY_WEEKS, PERIOD_S, PRICE, SIZE_FACTOR_MAX, Site, statistic
from benchmarks.sim.sites.true_queue import WEEK_S, Node
from sim.purchase.estimate import Estimate, PoolNeed
from sim.results.measures import percentile

WAIT_POWER = 0.2
"""Converts a ratio of waits into a ratio of capacities. Like the next two values, it was chosen on the same logs."""
WAIT_OFFSET = 0.1
PRIOR_PERIODS = 2


def proportional(site: Site, weeks: int, factor: float = 1.0) -> Estimate:
    """Grow the cluster in proportion to the announced growth."""
    need = site.nodes * (1 + site.growth_percent / 100) * factor
    pool = PoolNeed(site.nodes / need, [1 / need])
    return Estimate(names=["same"], costs=[PRICE], fleet=(0,), pools=[pool], weeks=weeks)


def with_waits(site: Site, weeks: int) -> Estimate:
    """Also grow the cluster if the recorded waits of busy periods exceed the target, and shrink it if they do not."""
    end_s = HISTORY_WEEKS * WEEK_S
    periods: list[list[int]] = [[] for _ in range(weeks * WEEK_S // PERIOD_S)]
    for index, job in enumerate(site.history):
        age = (end_s - job.submit_s) // PERIOD_S
        if age < len(periods):
            periods[age].append(min(end_s, site.starts_s[index]) - job.submit_s)
    busy_s = percentile(sorted(statistic(waits_s, site.metric) for waits_s in periods), 80)
    weight = len(periods) / (len(periods) + PRIOR_PERIODS)
    return proportional(site, weeks, (busy_s / site.target_s + WAIT_OFFSET) ** (WAIT_POWER * weight))


def cheapest_mix(site: Site, factor: float) -> tuple[int, ...]:
    """Return the cheapest purchase that carries `factor` times the demand at today's highest utilization.

    Cores, memory and GPUs all count, but only as totals.
    """
    demands = {
        resource: sum(job.run_s * job.nodes * getattr(job, resource) for job in site.history)
        for resource in Node._fields
    }

    def utilization(purchase: tuple[int, ...]) -> float:
        counts = (site.nodes + purchase[0], *purchase[1:])
        nodes = list(zip(counts, site.offers, strict=True))
        return max(
            demand / sum(count * getattr(offer.node, resource) for count, offer in nodes)
            for resource, demand in demands.items()
            if demand
        )

    limit = utilization((0,) * len(site.offers)) / factor
    purchases = product(range(site.nodes * SIZE_FACTOR_MAX), repeat=len(site.offers))
    return next(purchase for purchase in sorted(purchases, key=site.cost) if utilization(purchase) <= limit)

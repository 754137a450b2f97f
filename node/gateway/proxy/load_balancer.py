"""Balance requests over instances with nginx's smooth weighted round-robin algorithm.

In each turn, every instance gains credit equal to its weight. The instance with the most credit is chosen, and loses
the sum of all weights. Weights 5, 1, 1 give the order a a b a c a a instead of five a's in a row. This module performs
no I/O.
"""

from collections import OrderedDict
from collections.abc import Sequence

from scheduler.model.site import SitePhase, SiteView

HOSTS_MAX = 10_000

_SOONEST = (SitePhase.THAWING, SitePhase.FROZEN, SitePhase.FREEZING, SitePhase.STARTING, SitePhase.ASLEEP)


class WeightedRoundRobin:
    """The round-robin state of the most recently used host names."""

    def __init__(self) -> None:
        self._credit: OrderedDict[str, dict[str, int]] = OrderedDict()

    def choose(self, host: str, views: Sequence[SiteView]) -> SiteView:
        """Return an awake instance. If none is awake, return the one that can respond soonest and was used least."""
        awake = [view for view in views if view.phase is SitePhase.AWAKE]
        if not awake:
            return min(views, key=_wake_cost)
        return awake[0] if len(awake) == 1 else self._next(host, awake)

    def _next(self, host: str, views: Sequence[SiteView]) -> SiteView:
        previous_credit = self._credit.pop(host, {})
        credit = self._credit[host] = {view.key: previous_credit.get(view.key, 0) + view.weight for view in views}
        if len(self._credit) > HOSTS_MAX:
            self._credit.popitem(last=False)
        chosen = max(views, key=lambda view: credit[view.key])
        credit[chosen.key] -= sum(view.weight for view in views)
        return chosen


def instance_of(key: str) -> str:
    return key.rpartition(":")[2]


def _wake_cost(view: SiteView) -> tuple[int, int, float, str]:
    rank = _SOONEST.index(view.phase) if view.phase in _SOONEST else len(_SOONEST)
    if view.phase is SitePhase.BROKEN:
        rank += 1
    return rank, view.open, -view.idle_for_s, view.key

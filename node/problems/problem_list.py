"""This node's current list of problems."""

from collections.abc import Callable, Sequence
from math import inf

import trio

from cluster.problems.facts import Facts
from cluster.problems.model import Problem
from cluster.problems.rules import find_problems
from scheduler.model.service import ServiceState, ServiceView
from scheduler.services.monitoring import is_paused

REUSE_FACTOR = 100
"""A list is reused for this multiple of the time that it took to build, because anyone can request the metrics."""
REUSE_S_MAX = 10.0


class ProblemList:
    """Builds the list on demand. `gather` reads only this node's memory, so the list needs no quorum and no peer."""

    def __init__(self, gather: Callable[[], Facts]) -> None:
        self._gather = gather
        self._problems: Sequence[Problem] = ()
        self._expires_s = -inf

    def current(self) -> Sequence[Problem]:
        start_s = trio.current_time()
        if start_s >= self._expires_s:
            self._problems = find_problems(self._gather())
            end_s = trio.current_time()
            self._expires_s = end_s + min(REUSE_FACTOR * (end_s - start_s), REUSE_S_MAX)
        return self._problems


def state_for_clients(view: ServiceView) -> str:
    """Return a service's state from the view of its clients."""
    if not view.service.replicas or any(instance.ready for instance in view.instances):
        if view.state is ServiceState.FAILED or (view.service.replicas and is_paused(view.service)):
            return "degraded"
        return view.state.value
    return "down" if view.service.proven else "unproven"

"""The list of checks that examine a finished simulation, and the evidence that they receive."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

from tests.simulation.workload.session import Session


class Evidence:
    """The clients' history, and the containers that the simulated hosts really ran."""

    def __init__(self, session: Session) -> None:
        self.plan = session.plan
        self.cluster = session.cluster
        self.history = session.history
        self.machines = session.machines
        self.submissions = session.history.submissions()
        self.all_runs = session.cluster.runs()
        self.runs = [run for run in self.all_runs if run.allocation is not None]
        self._periods = [(run.started_unix_s, end_of(run), run) for run in self.runs]
        self.runs_of: defaultdict[int, list[Any]] = defaultdict(list)
        for run in self.all_runs:
            self.runs_of[run.job].append(run)

    def labels(self, host: str) -> dict[str, str]:
        return self.machines[host].labels | {"node": host}

    def running(self, unix_s: float) -> list[Any]:
        return [run for start_unix_s, end_unix_s, run in self._periods if start_unix_s <= unix_s < end_unix_s]

    def is_calm(self, start_unix_s: float = 0.0, end_unix_s: float = math.inf) -> bool:
        return not self.history.faults_between(start_unix_s, end_unix_s)

    def has_uniform_nodes(self, until_unix_s: float) -> bool:
        """Return whether no operator has closed or reserved a node, or created a partition."""
        changes = self.history.unrefused(r"(POST .*(/cordon|drains?|accepting)|(PUT|PATCH) /v1/settings/.*)")
        for change in changes:
            is_relevant = change.request.method == "POST" or change.request.arguments[0] in ("partition", "reservation")
            if is_relevant and change.sent_unix_s <= until_unix_s:
                return False
        return True


def end_of(run: Any) -> float:
    return math.inf if run.ended_unix_s is None else run.ended_unix_s


Check = Callable[[Evidence], Iterator[tuple[float, str]]]
CHECKS: dict[str, Check] = {}


def check(function: Check) -> Check:
    """Register a check, which yields the time and description of each violation. Its name states the guarantee."""
    CHECKS[function.__name__] = function
    return function

"""The list of checks that examine a finished simulation, and the evidence that they receive."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import cached_property
from typing import Any

from tests.simulation.checks.model import Model, end_of
from tests.simulation.workload.session import Session


class Evidence:
    """The clients' history, and the containers that the simulated hosts really ran."""

    def __init__(self, session: Session) -> None:
        self._session = session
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

    @cached_property
    def model(self) -> Model:
        """The model of a purposeful workload. It cannot describe random requests."""
        return Model(self._session)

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


Verdict = tuple[float, str] | None
"""The time and description of a violation, or None for a situation that obeys the rule."""
Check = Callable[[Evidence], Iterator[Verdict]]
CHECKS: dict[str, tuple[Check, tuple[str, ...]]] = {}
"""Each check by name, with the workloads to which it is restricted."""


def verdict(holds: object, unix_s: float, text: object) -> Verdict:
    return None if holds else (unix_s, str(text))


def verdict_of(errors: Iterable[str], unix_s: float, subject: str) -> Verdict:
    return next(((unix_s, f"{subject} {error}") for error in errors), None)


def check_of(*workloads: str) -> Callable[[Check], Check]:
    """Register a check for some workloads. Its name states the rule, and it yields a verdict for each situation."""

    def register(function: Check) -> Check:
        CHECKS[function.__name__] = (function, workloads)
        return function

    return register


check = check_of()
"""Registers a check for all workloads."""

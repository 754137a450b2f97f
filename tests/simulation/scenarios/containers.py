"""Observe what happens to the containers of the simulated hosts, and compare it with a step's expectations."""

import math
from collections.abc import Iterator
from typing import NamedTuple

from scheduler.model.layout import RANK_STRIDE
from tests.simulation.cluster import Cluster, Run
from tests.simulation.scenarios.table import Selector, Step

STARTS = "+"
EXITS = "-"
FREEZES = "~"
THAWS = "^"


class Event(NamedTuple):
    unix_s: float
    kind: str
    container: Selector
    run: Run


class Containers:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self.job_ids: dict[str, int] = {}
        """The jobs that the scenario has named. Other containers have the name of their service, schedule or site."""
        self.judged: set[Event] = set()
        self._descriptions: dict[Run, Selector] = {}

    def _describe(self, run: Run) -> Selector:
        if run not in self._descriptions:
            names = {job: name for name, job in self.job_ids.items()}
            name = names.get(run.job) or run.allocation.spec.name
            self._descriptions[run] = Selector(name, str(run.index % RANK_STRIDE), run.spec.argv[-1][:20], run.host)
        return self._descriptions[run]

    def running(self, text: str) -> list[Run]:
        selector = Selector.parse(text)
        running = (run for run in self._cluster.runs() if run.ended_unix_s is None)
        return [run for run in running if selector.matches(self._describe(run))]

    def _events_of(self, run: Run) -> Iterator[Event]:
        container = self._describe(run)
        yield Event(run.started_unix_s, STARTS, container, run)
        for frozen_unix_s, thawed_unix_s in run.freezes:
            yield Event(frozen_unix_s, FREEZES, container, run)
            if thawed_unix_s < math.inf:
                yield Event(thawed_unix_s, THAWS, container, run)
        if run.ended_unix_s is not None:
            yield Event(run.ended_unix_s, EXITS, container, run)

    def new_events(self) -> list[Event]:
        events = [event for run in self._cluster.runs() for event in self._events_of(run) if event not in self.judged]
        return sorted(events, key=lambda event: event.unix_s)


def are_expected(events: list[Event], step: Step) -> bool:
    """Return whether exactly the step's events have happened, phase by phase."""
    remaining = [event for event in events if event.container.name not in step.ignored]
    for phase in step.phases:
        candidates = remaining[: len(phase)]
        remaining = remaining[len(phase) :]
        for kind, selector in phase:
            matching = [event for event in candidates if event.kind == kind and selector.matches(event.container)]
            if not matching:
                return False
            candidates.remove(matching[0])
    return not remaining

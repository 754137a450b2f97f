"""Create and remove reservations while jobs and services run.

A reservation of all nodes for next month must not affect jobs that start today. A current reservation of one node sends
other users' jobs elsewhere, and lets the tasks on that node continue.
"""

import random
import time
from collections import Counter
from collections.abc import Iterator
from typing import Any

from tests.end_to_end.endurance.load import REFUSED, Load
from tests.upgrade.mixed_lab import MixedLab

EVERY_S = 20.0
NOW_S = 20.0
STARTS_S_MAX = 30.0
MONTH_S = 30 * 86_400.0
DAY_S = 86_400.0
NEXT_MONTH = "next-month"
NOW = "now"
FINAL = ("succeeded", "failed", "cancelled", "lost")


class Reservations:
    """The reservations of one lab. They are for Eve, who has no jobs."""

    def __init__(self, lab: MixedLab, load: Load, rng: random.Random) -> None:
        self._lab = lab
        self._load = load
        self._rng = rng
        self._active: set[str] = set()
        self._next_s = 0.0
        self.counts: Counter[str] = Counter()

    def __str__(self) -> str:
        return ", ".join(f"{count} {name}" for name, count in sorted(self.counts.items())) or "no reservation yet"

    def step(self, now: float) -> None:
        """Occasionally create or remove a reservation."""
        if now < self._next_s:
            return
        self._next_s = now + self._rng.expovariate(1 / EVERY_S)
        name = self._rng.choice((NEXT_MONTH, NOW))
        node = self._rng.choice(sorted(self._lab.present))
        if name in self._active:
            self._remove(name, node)
        else:
            self._create(name, node, [self._rng.choice(self._lab.nodes)] if name == NOW else self._lab.nodes)

    def _create(self, name: str, node: str, nodes: Any) -> None:
        start_s, duration_s = (time.time(), NOW_S) if name == NOW else (time.time() + MONTH_S, DAY_S)
        body = {"nodes": list(nodes), "users": ["eve"], "start_unix_s": start_s, "end_unix_s": start_s + duration_s}
        status, response = self._load.request(node, "PUT", f"/v1/settings/reservation/{name}", body)
        if 0 < status < REFUSED:
            self._active.add(name)
            self.counts[f"reservations {name}"] += 1
        elif status:
            self._load.refused[str(response.get("detail") or response)] += 1

    def _remove(self, name: str, node: str) -> None:
        status, _ = self._load.request(node, "DELETE", f"/v1/settings/reservation/{name}")
        if status:
            self._active.discard(name)

    def differences(self) -> Iterator[str]:
        """After all faults are repaired, check that jobs start on every node despite a reservation for next month.

        The reservation stays in place for the final checks of the services.
        """
        home = min(self._lab.present)
        self._remove(NOW, home)
        self._create(NEXT_MONTH, home, self._lab.nodes)
        jobs = {node: self._load.submit_now("batch", node) for node in self._lab.nodes}
        deadline_s = time.monotonic() + STARTS_S_MAX
        for node, job in jobs.items():
            while (state := self._state(node, job)) not in FINAL and time.monotonic() < deadline_s:
                time.sleep(0.5)
            if state != "succeeded":
                explanation = self._load.request(node, "GET", f"/v1/jobs/{job}/explain")[1]
                yield f"held up: {job} for {node} is {state} while nodes are reserved next month: {explanation}"
                self._remove(NEXT_MONTH, home)

    def _state(self, node: str, job: int) -> str:
        return str(self._load.request(node, "GET", f"/v1/jobs/{job}")[1].get("state"))

    def close(self) -> None:
        """Remove all reservations."""
        for name in (NEXT_MONTH, NOW):
            self._remove(name, min(self._lab.present))

"""The record of a simulation's requests, responses, faults and violations."""

import math
import re
import time
from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from sim.checks.guarantees import Violation
from tests.simulation.workload.plan import Fault, Request

NO_RESPONSE = 0
SPREAD_S = 5.0
"""The time in which a change reaches all nodes of a healthy cluster."""
RECOVERY_S = 45.0
"""The time after the end of a fault in which nodes may still have outdated views."""


@dataclass
class Exchange:
    """A request, with its references resolved, and its response."""

    request: Request
    sent_unix_s: float
    received_unix_s: float = math.inf
    status: int = NO_RESPONSE
    document: Any = None

    @property
    def succeeded(self) -> bool:
        return 200 <= self.status < 300

    @property
    def was_refused(self) -> bool:
        return 400 <= self.status < 500

    @property
    def job_ids(self) -> list[int]:
        """The IDs of the jobs that the request has created."""
        creates_jobs = re.fullmatch(r"POST /v1/(jobs|workflows|.*/rerun)", self.request.route)
        if not creates_jobs or self.status != 201:
            return []
        if any(warning.startswith("nothing was submitted") for warning in self.document.get("warnings", ())):
            return []
        if "jobs" in self.document:
            return [*self.document["jobs"].values(), *self.document.get("dependents", ())]
        return self.document.get("ids") or [self.document["id"]]

    def __str__(self) -> str:
        request = self.request
        response = f"{self.status} {self.document!s:.400}"
        return f"{request.method} {request.path} by {request.user} at {request.node}: {response}"


@dataclass
class Outage:
    fault: Fault
    start_unix_s: float
    end_unix_s: float = math.inf


@dataclass
class History:
    start_unix_s: float
    exchanges: list[Exchange] = field(default_factory=list)
    outages: list[Outage] = field(default_factory=list)
    violations: list[Violation] = field(default_factory=list)
    judged: Counter[str] = field(default_factory=Counter)
    """The number of situations that each check has judged."""
    plan_end_unix_s: float = math.inf
    """The time at which the plan's last step finished, and the removal of all work began."""
    destroyed: set[str] = field(default_factory=set)
    """The hosts that never return."""
    wiped: set[str] = field(default_factory=set)
    """The hosts that have lost their disks."""
    converged_unix_s: float = math.inf
    """The time after the last fault at which all nodes listed the same objects."""

    def report(self, guarantee: str, text: str, unix_s: float | None = None) -> None:
        self.violations.append(Violation((unix_s or time.time()) - self.start_unix_s, guarantee, text))

    def successes(self, route_pattern: str) -> list[Exchange]:
        return [exchange for exchange in self.unrefused(route_pattern) if exchange.succeeded]

    def unrefused(self, route_pattern: str) -> list[Exchange]:
        """Return the requests that had an effect, or whose outcome is unknown."""
        pattern = re.compile(route_pattern)
        matching = [exchange for exchange in self.exchanges if pattern.fullmatch(exchange.request.route)]
        return [exchange for exchange in matching if not exchange.was_refused and not exchange.request.is_dry_run]

    def jobs_affected_by(self, route_pattern: str) -> set[int]:
        return {int(exchange.request.arguments[0]) for exchange in self.unrefused(route_pattern)}

    def submissions(self) -> dict[int, Exchange]:
        return {job: exchange for exchange in reversed(self.exchanges) for job in exchange.job_ids}

    def faults_between(self, start_unix_s: float = 0.0, end_unix_s: float = math.inf) -> set[str]:
        """Return the kinds of the faults that can have affected a period."""
        return {
            outage.fault.kind
            for outage in self.outages
            if outage.start_unix_s <= end_unix_s and start_unix_s <= outage.end_unix_s + RECOVERY_S
        }

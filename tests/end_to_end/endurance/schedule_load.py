"""Run a schedule during the test, and check that no scheduled time got two jobs and that it still runs at the end."""

import time
from collections import defaultdict
from collections.abc import Iterator

from sim.checks.guarantees import schedule_errors
from tests.end_to_end.endurance.load import OK, REFUSED, Load
from tests.upgrade.mixed_lab import MixedLab

PATH = "/v1/schedules/tick?owner=ana"
EVERY_S = 15
RESUME_TIMEOUT_S = 120.0


class ScheduleLoad:
    """One schedule of Ana's. It does nothing unless it is `enabled`."""

    def __init__(self, lab: MixedLab, load: Load, *, enabled: bool) -> None:
        self._lab = lab
        self._load = load
        self._enabled = enabled
        self._jobs: defaultdict[int, set[int]] = defaultdict(set)
        """The jobs that any node has reported for each scheduled time."""
        self._next_s = 0.0

    def __str__(self) -> str:
        return f"{len(self._jobs)} scheduled runs"

    def create(self) -> None:
        if self._enabled:
            body = {**self._load.scheduled_body("sleep 2"), "every": f"{EVERY_S}s"}
            code, response = self._load.request("n1", "PUT", PATH, body)
            assert 0 < code < REFUSED, response

    def step(self, now: float) -> None:
        """Collect the recent runs from every node."""
        if not self._enabled or now < self._next_s:
            return
        self._next_s = now + EVERY_S
        for node in self._lab.nodes:
            code, schedule = self._load.request(node, "GET", PATH)
            for run in schedule["runs"] if code == OK else ():
                if run["job"]:
                    self._jobs[run["unix_s"]].add(run["job"])

    def differences(self) -> Iterator[str]:
        """After all faults are repaired, wait for one more run and remove the schedule."""
        if not self._enabled:
            return
        healed_unix_s = time.time()
        while not any(healed_unix_s < unix_s <= time.time() for unix_s in self._jobs):
            if time.time() > healed_unix_s + RESUME_TIMEOUT_S:
                yield f"lost: the schedule starts no runs: {self._load.request('n1', 'GET', PATH)}"
                break
            time.sleep(1.0)
            self.step(time.monotonic())
        self._load.request("n1", "DELETE", PATH)
        for error in schedule_errors([(unix_s, job) for unix_s, jobs in self._jobs.items() for job in jobs]):
            yield f"doubled: {error}"
        for unix_s, jobs in self._jobs.items():
            if unix_s > time.time() + EVERY_S:
                yield f"early: {sorted(jobs)} ran for the future time {unix_s}"

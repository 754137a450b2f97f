"""Decide which nodes an operator's reservations withhold from a job, now or before it would finish."""

from collections.abc import Iterator, Mapping
from math import inf

from scheduler.core.clock import WallClock, format_time
from scheduler.model.config import SchedulerConfig
from scheduler.model.formatting import format_duration
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.settings import Reservation
from scheduler.model.task_range import occupancy_s
from scheduler.settings.store import ClusterSettings

RESERVED_AS = "reserved as"
"""The prefix of the refusal cause of a node that is reserved for other users."""


class Reservations:
    def __init__(self, config: SchedulerConfig, settings: ClusterSettings, wall: WallClock) -> None:
        self._config = config
        self._settings = settings
        self._wall = wall

    def refusal(self, spec: JobSpec, node: str, now: float) -> str | None:
        """Return a refusal cause if the job would run into another user's reservation of `node`, or else None."""
        for name, reservation in self.overlapping(spec, now):
            if node in reservation.nodes:
                return f"{RESERVED_AS} {describe_window(name, reservation)}"
        return None

    def reserved_nodes(self, spec: JobSpec, now: float) -> Mapping[str, str]:
        """Map each node that is unavailable to the job because of a reservation to a description of that
        reservation.
        """
        reserved: dict[str, str] = {}
        for name, value in sorted(self.overlapping(spec, now), key=lambda pair: pair[1].start_unix_s):
            text = f"in reservation {describe_window(name, value)}"
            left_s = value.start_unix_s - self._wall.unix_s(now)
            if left_s > 0:
                text += f"; {self._describe_overlap(spec, left_s)}"
            reserved |= {node: text for node in value.nodes if node not in reserved}
        return reserved

    def _describe_overlap(self, spec: JobSpec, left_s: float) -> str:
        """Explain why a job overlaps a reservation that starts in `left_s`, and which time limit would avoid that."""
        reason = "the job's time limit overlaps the reservation"
        if spec.time_limit_s is None:
            reason = f"a job without a time limit is assumed to run for {format_duration(self._config.estimate_s)}"
        limit_s = (left_s // 60 - 1) * 60  # Allow a minute for the user to resubmit.
        if limit_s > 0:
            return f"{reason}, but a time limit of {format_duration(limit_s)} would fit before the reservation"
        return reason

    def conflicting(self, spec: JobSpec, now: float) -> tuple[str, ...]:
        """Return the names of the reservations that a job would overlap if it started now, except its own."""
        if self._settings.empty:
            return ()
        return tuple(name for name, _ in self.overlapping(spec, now))

    def active(self, now: float) -> tuple[dict[str, Reservation], float]:
        """Return the active reservations, and the next time at which a reservation starts or ends."""
        unix_s = self._wall.unix_s(now)
        unexpired = {name: value for name, value in self._settings.of_kind(Reservation) if unix_s < value.end_unix_s}
        active = {name: value for name, value in unexpired.items() if value.start_unix_s <= unix_s}
        boundaries = (value.end_unix_s if name in active else value.start_unix_s for name, value in unexpired.items())
        return active, self._wall.to_monotonic(min(boundaries, default=inf))

    def overlapping(self, spec: JobSpec, now: float) -> Iterator[tuple[str, Reservation]]:
        """Yield the reservations that a job would overlap if it started now, except the one that it requests.

        Future reservations do not affect services, because services are evicted in time.
        """
        unix_s = self._wall.unix_s(now)
        run_s = 0.0 if spec.kind is JobKind.SERVICE else occupancy_s(spec, self._config)
        for name, value in self._settings.of_kind(Reservation):
            overlaps = value.start_unix_s <= unix_s or value.start_unix_s < unix_s + run_s
            if name != spec.queueing.reservation and overlaps and unix_s < value.end_unix_s:
                yield name, value


def describe_window(name: str, value: Reservation) -> str:
    """Describe a reservation by its name and time window."""
    return f"{name} from {format_time(value.start_unix_s)} to {format_time(value.end_unix_s)}"

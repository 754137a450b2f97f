"""Compare replayed waits with the waits that a trace records, and state how far the replay can be trusted."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from sim.replay.jobs import Schedule
from sim.replay.workload import Workload
from sim.results.measures import format_wait, mean, percentile

GOOD = "good"
ROUGH = "rough"
UNRELIABLE = "unreliable"
UNKNOWN = "unknown"
GOOD_FACTOR = 1.5
ROUGH_FACTOR = 3.0
NEGLIGIBLE_S = 60.0
"""Shorter mean waits count as equal, because they consist mostly of the delays of a real scheduler's cycle."""
NOT_RUN_GOOD_MAX = 0.05
NOT_RUN_ROUGH_MAX = 0.2
"""The largest share of the recorded jobs that may fail to run in a replay with this verdict."""
EXCEEDS_CLUSTER = "request exceeds the cluster's processors"
PARTITIONS_SHOWN = 8
MEANINGS = {
    GOOD: "The replay reproduces the recorded waits.",
    ROUGH: "Use the results to compare alternatives, but not as a forecast of waits.",
    UNRELIABLE: "Do not base a purchase on these waits alone.",
    UNKNOWN: "The trace records no start times for jobs that can run, so the replay could not be checked.",
}


class Validation(NamedTuple):
    """The recorded and replayed waits of the same jobs, in seconds."""

    jobs: int
    recorded_mean_wait_s: float
    replayed_mean_wait_s: float
    recorded_p95_wait_s: float
    replayed_p95_wait_s: float
    partitions: tuple[tuple[str, Validation], ...] = ()
    """The same comparison for each partition, starting with the partition that has the most jobs."""
    jobs_not_run: int = 0
    """The further jobs that have a recorded start, but do not run in the replay."""

    @property
    def ratio(self) -> float:
        """The replayed mean wait divided by the recorded mean wait."""
        return max(self.replayed_mean_wait_s, NEGLIGIBLE_S) / max(self.recorded_mean_wait_s, NEGLIGIBLE_S)

    @property
    def error(self) -> float:
        """The factor, at least 1, by which the two means differ."""
        return max(self.ratio, 1 / self.ratio)

    @property
    def verdict(self) -> str:
        recorded = self.jobs + self.jobs_not_run
        if not recorded:
            return UNKNOWN
        if self.error <= GOOD_FACTOR and self.jobs_not_run <= NOT_RUN_GOOD_MAX * recorded:
            return GOOD
        return ROUGH if self.error <= ROUGH_FACTOR and self.jobs_not_run <= NOT_RUN_ROUGH_MAX * recorded else UNRELIABLE

    def document(self) -> dict[str, Any]:
        """Return the comparison as a JSON-compatible dictionary. Waits are null if none were recorded."""
        wait_fields = [name for name in self._fields if name.endswith("_s")]
        waits = {name: getattr(self, name) if self.jobs else None for name in wait_fields}
        partitions = {name: validation.document() for name, validation in self.partitions}
        return {
            "jobs": self.jobs,
            "jobs_not_run": self.jobs_not_run,
            **waits,
            "verdict": self.verdict,
            "partitions": partitions,
        }

    def describe(self) -> str:
        """Describe the overall result and its consequence in complete sentences."""
        omitted = ""
        if self.jobs_not_run:
            total = self.jobs + self.jobs_not_run
            omitted = f"{self.jobs_not_run:,} of the {total:,} recorded jobs do not run in the replay. "
        if not self.jobs:
            return omitted + MEANINGS[self.verdict]
        recorded = format_wait(self.recorded_mean_wait_s)
        replayed = format_wait(self.replayed_mean_wait_s)
        if self.error <= GOOD_FACTOR:
            bias = ""
        else:
            bias = f" The replay is too {'optimistic' if self.ratio < 1 else 'pessimistic'}."
        waits = f"The recorded mean wait is {recorded}, and the replay gives {replayed}.{bias}"
        return f"{omitted}{waits} {MEANINGS[self.verdict]}"

    def lines(self) -> list[str]:
        """Return the verdict and one line per partition, or nothing if the trace records no waits."""
        partitions = []
        if len(self.partitions) > 1:
            for name, validation in self.partitions[:PARTITIONS_SHOWN]:
                recorded = format_wait(validation.recorded_mean_wait_s)
                replayed = format_wait(validation.replayed_mean_wait_s)
                partitions.append(
                    f"validation: partition {name}: {validation.verdict} (recorded {recorded}, replayed {replayed})"
                )
        if self.verdict == UNKNOWN:
            return []
        return [f"validation: {self.verdict}. {self.describe()}", *partitions]


def validate(schedule: Schedule, left_out: Mapping[str, int] | None = None) -> Validation:
    """Compare the waits of the jobs that have a recorded start. `left_out` counts the jobs that the reader skipped."""
    validation = compare_waits(schedule.workload, schedule.starts_s)
    if not (schedule.complete and schedule.workload.recorded_waits_s):
        return validation._replace(jobs_not_run=0)
    return validation._replace(jobs_not_run=validation.jobs_not_run + (left_out or {}).get(EXCEEDS_CLUSTER, 0))


def compare_waits(work: Workload, starts_s: Sequence[float | None]) -> Validation:
    """Compare the recorded waits with the waits that result from `starts_s`."""
    groups: dict[str, list[tuple[float, float]]] = {}
    not_run = 0
    for job, (recorded_s, start_s) in enumerate(zip(work.recorded_waits_s, starts_s, strict=False)):
        if recorded_s is not None and start_s is not None:
            partition = work.details[job].partition if work.details else ""
            groups.setdefault(partition, []).append((recorded_s, start_s - work.submit_s[job]))
        elif recorded_s is not None:
            not_run += 1
    names = sorted(filter(None, groups), key=lambda name: -len(groups[name]))
    overall = _summarise([pair for pairs in groups.values() for pair in pairs])
    return overall._replace(partitions=tuple((name, _summarise(groups[name])) for name in names), jobs_not_run=not_run)


def _summarise(pairs: list[tuple[float, float]]) -> Validation:
    recorded = sorted(recorded_s for recorded_s, _ in pairs)
    replayed = sorted(replayed_s for _, replayed_s in pairs)
    return Validation(len(pairs), mean(recorded), mean(replayed), percentile(recorded, 95), percentile(replayed, 95))

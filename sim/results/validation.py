"""Compare replayed waits with the waits that a trace records, and state how far the replay can be trusted."""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from sim.replay.jobs import Schedule
from sim.replay.workload import Workload
from sim.results.groups import ALL_JOBS, Group, groups_of
from sim.results.lost_work import work_share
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
"""The largest share of the recorded jobs, or of their work, that may fail to run in a replay with this verdict."""
EXCEEDS_CLUSTER = "request exceeds the cluster's processors"
GROUPS_SHOWN = 8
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
    work_not_run: float = 0.0
    """The largest share of any resource that those jobs request."""
    groups: tuple[tuple[Group, Validation], ...] = ()
    """The same comparison for each partition and GPU model that has enough jobs."""

    @property
    def ratio(self) -> float:
        """The replayed mean wait divided by the recorded mean wait."""
        return max(self.replayed_mean_wait_s, NEGLIGIBLE_S) / max(self.recorded_mean_wait_s, NEGLIGIBLE_S)

    @property
    def error(self) -> float:
        """The factor, at least 1, by which the two means differ."""
        return max(self.ratio, 1 / self.ratio)

    @property
    def own_verdict(self) -> str:
        """The verdict on all jobs together, whatever that on their groups."""
        recorded = self.jobs + self.jobs_not_run
        if not recorded:
            return UNKNOWN
        not_run = max(self.jobs_not_run / recorded, self.work_not_run)
        if self.error <= GOOD_FACTOR and not_run <= NOT_RUN_GOOD_MAX:
            return GOOD
        return ROUGH if self.error <= ROUGH_FACTOR and not_run <= NOT_RUN_ROUGH_MAX else UNRELIABLE

    @property
    def worst(self) -> tuple[Group, Validation]:
        """The group with the worst verdict, which is ALL_JOBS unless another one is worse."""
        ranks = [UNKNOWN, GOOD, ROUGH, UNRELIABLE]
        return max([(ALL_JOBS, self), *self.groups], key=lambda pair: ranks.index(pair[1].own_verdict))

    @property
    def verdict(self) -> str:
        return self.worst[1].own_verdict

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
            "groups": {group.key: validation.document() for group, validation in self.groups},
        }

    def describe(self) -> str:
        """Describe the result of the worst group and its consequence in complete sentences."""
        group, worst = self.worst
        if group != ALL_JOBS:
            return f"The worst result is that for {group.label}. {worst.describe()}"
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
        """Return the verdict and one line per group, or nothing if the trace records no waits."""
        groups = [
            f"validation: {group.label}: {part.verdict} (recorded {format_wait(part.recorded_mean_wait_s)}, "
            f"replayed {format_wait(part.replayed_mean_wait_s)})"
            for group, part in self.groups[:GROUPS_SHOWN]
        ]
        return [] if self.verdict == UNKNOWN else [f"validation: {self.verdict}. {self.describe()}", *groups]


NOT_VALIDATED = Validation(0, 0.0, 0.0, 0.0, 0.0)


def validate(schedule: Schedule, left_out: Mapping[str, int] | None = None) -> Validation:
    """Compare the waits of the jobs that have a recorded start. `left_out` counts the jobs that the reader skipped."""
    validation = compare_waits(schedule.workload, schedule.starts_s, is_complete=schedule.complete)
    if not (schedule.complete and schedule.workload.recorded_waits_s):
        return validation
    return validation._replace(jobs_not_run=validation.jobs_not_run + (left_out or {}).get(EXCEEDS_CLUSTER, 0))


def compare_waits(work: Workload, starts_s: Sequence[float | None], *, is_complete: bool = True) -> Validation:
    """Compare the recorded waits with the waits that result from `starts_s`, which may cover only the first jobs."""
    pairs = enumerate(zip(work.recorded_waits_s, starts_s, strict=False))
    known = {job: (wait_s, at_s) for job, (wait_s, at_s) in pairs if wait_s is not None}

    def summarise(members: Iterable[int]) -> Validation:
        jobs = {job: known[job] for job in members if job in known}
        recorded = sorted(wait_s for wait_s, at_s in jobs.values() if at_s is not None)
        replayed = sorted(at_s - work.submit_s[job] for job, (_, at_s) in jobs.items() if at_s is not None)
        not_run = [job for job, (_, at_s) in jobs.items() if at_s is None and is_complete]
        waits_s = mean(recorded), mean(replayed), percentile(recorded, 95), percentile(replayed, 95)
        return Validation(len(recorded), *waits_s, (), len(not_run), work_share(work, not_run, jobs))

    partitions = defaultdict(list)
    for job in known if work.details else ():
        partitions[work.details[job].partition].append(job)
    names = sorted(filter(None, partitions), key=lambda name: -len(partitions[name]))
    return summarise(known)._replace(
        partitions=tuple((name, summarise(partitions[name])) for name in names),
        groups=tuple((group, summarise(jobs)) for group, jobs in groups_of(work).items()),
    )

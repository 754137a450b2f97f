"""The data types of schedules (cron jobs): a job spec, its run times and the results of its recent runs.

Schedules are replicated to every node. scheduler/schedules/times.py parses the time expressions.
"""

import enum

import msgspec

from scheduler.model.job import JobSpec

RUN_HISTORY_MAX = 10
_SEPARATOR = "\t"
"""The separator in a run's submission key.

Client keys cannot contain it, so they never collide with the key of a run.
"""


class Overlap(enum.StrEnum):
    """The action to take when a run is due while an earlier run is unfinished."""

    SKIP = "skip"
    QUEUE = "queue"  # Wait for it. Skip if another run is already waiting.
    REPLACE = "replace"  # Cancel the earlier run.


class Missed(enum.StrEnum):
    """Which runs to catch up on after no node was able to start them on time."""

    LAST = "last"
    NONE = "none"


class Run(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The outcome of one scheduled time."""

    unix_s: int
    job: int = 0
    """The job that was started, or 0 if none was."""
    state: str = ""
    """The job's final state, once it has finished."""
    why: str = ""
    """The reason why no job was started, or why the job failed."""


class Schedule(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A job that is submitted at the times given by `every` and `timezone`."""

    owner: str
    name: str
    born: int
    """The Unix time in seconds at which the schedule was created or its times were last changed."""
    keeper: str
    """The controller node, which starts the runs."""
    spec: JobSpec
    every: str
    timezone: str
    overlap: Overlap = Overlap.SKIP
    missed: Missed = Missed.LAST
    paused: bool = False
    done: int = 0
    """The latest scheduled time that has been processed. Earlier times are never processed again."""
    runs: tuple[Run, ...] = ()
    source: str = ""
    """The original text of the schedule, if it was defined in another format."""
    paused_by_operator: bool = False
    early: tuple[int, int] = (0, 0)
    """The first and last scheduled time that were processed early, while the clocks were ahead. They do not run
    again."""
    unconfirmed: tuple[str, ...] = ()
    """Unreachable nodes that may have started a run which is missing from `runs`."""
    service: str = ""
    """The owner's service whose current image, variables and secrets each run gets, or ""."""

    @property
    def key(self) -> str:
        """The cluster-wide identifier, OWNER/NAME."""
        return f"{self.owner}/{self.name}"

    def history_with(self, run: Run) -> tuple[Run, ...]:
        """Return the history with `run` appended.

        A full history drops its oldest entry, but retains the last two started runs while they are unfinished. The
        overlap policy needs them, however many runs are skipped meanwhile.
        """
        runs = [*self.runs, run]
        started_runs = [entry for entry in runs if entry.job]
        active_runs = [entry for entry in started_runs[-2:] if not entry.state]
        while len(runs) > RUN_HISTORY_MAX:
            oldest_inactive = next(entry for entry in runs if entry not in active_runs)
            runs.remove(oldest_inactive)
        return tuple(runs)


class ScheduleEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A schedule's entry in the replicated map (see scheduler/core/versioned_map.py)."""

    name: str
    version: int
    author: int
    value: Schedule | None
    forget_unix_s: float = 0.0


class ScheduleView(msgspec.Struct, frozen=True, gc=False):
    """A schedule as it is shown to users."""

    schedule: Schedule
    next_unix_s: int
    """The next scheduled time, or 0 if there is none."""
    doing: str = ""
    """A description of the condition that the schedule is currently waiting for."""


def run_key(name: str, unix_s: int, manual: int = 0) -> str:
    """Return the idempotency key of a run, so that a scheduled time has at most one job.

    `manual` numbers the runs that users start within one second, from 1. It is written as leading zeros because
    earlier releases parse everything after the name as an integer.
    """
    return f"{_SEPARATOR}{name}{_SEPARATOR}{'0' * manual}{unix_s}"


def parse_run_key(submission_key: str) -> tuple[str, int]:
    """Return the schedule name and scheduled time in a run's submission key, or ("", 0) for any other key."""
    prefix, _, rest = submission_key.partition(_SEPARATOR)
    name, _, unix_s = rest.partition(_SEPARATOR)
    return (name, int(unix_s)) if name and not prefix else ("", 0)

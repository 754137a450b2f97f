"""The types of schedules: a job's spec, its times, and what became of its last runs.

A schedule is the same on every node. What is said of times as text means is for scheduler/schedules/times.py.
"""

from __future__ import annotations

import enum

import msgspec

from scheduler.model.job import JobSpec

RUN_HISTORY_MAX = 10
_SEPARATOR = "\t"
"""No client's submission key has it, so that none is taken for a run's."""


class Overlap(enum.StrEnum):
    """What becomes of a run while an earlier one still goes."""

    SKIP = "skip"
    QUEUE = "queue"  # it waits for that one; while one waits already, it is skipped
    REPLACE = "replace"  # that one is cancelled


class Missed(enum.StrEnum):
    """What is made up for of the moments at which no node could start a run."""

    LAST = "last"
    NONE = "none"


class Run(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What became of a moment: a `job`, whose `state` is told once it has ended, or (0) none, and why."""

    unix_s: int
    job: int = 0
    state: str = ""
    why: str = ""


class Schedule(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """`every` and `timezone` say when, `source` in which words that was asked elsewhere. `done`: the last moment that
    was decided on; earlier ones never are again.

    `born`: when it was made, or given other times, in seconds.
    """

    owner: str
    name: str
    born: int
    keeper: str
    spec: JobSpec
    every: str
    timezone: str
    overlap: Overlap = Overlap.SKIP
    missed: Missed = Missed.LAST
    paused: bool = False
    done: int = 0
    runs: tuple[Run, ...] = ()
    source: str = ""
    paused_by_operator: bool = False

    @property
    def key(self) -> str:
        """What it goes by in the cluster."""
        return f"{self.owner}/{self.name}"


class ScheduleEntry(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A schedule as all nodes keep it, by its key; see scheduler/core/versioned_map.py."""

    name: str
    version: int
    author: int
    value: Schedule | None
    forget_unix_s: float = 0.0


class ScheduleView(msgspec.Struct, frozen=True, gc=False):
    """A schedule as users see it, with the next moment (0: none comes) and what it waits for now."""

    schedule: Schedule
    next_unix_s: int
    doing: str = ""


def run_key(name: str, unix_s: int, manual: int = 0) -> str:
    """Return the idempotency key of a run, so that a scheduled time has at most one job.

    `manual` numbers the runs that users start within one second, from 1. It is written as leading zeros because
    earlier releases parse everything after the name as an integer.
    """
    return f"{_SEPARATOR}{name}{_SEPARATOR}{'0' * manual}{unix_s}"


def parse_run_key(submission_key: str) -> tuple[str, int]:
    """Return the schedule's name and the moment of a run, by the key that it was submitted with; "" for other jobs."""
    prefix, _, rest = submission_key.partition(_SEPARATOR)
    name, _, unix_s = rest.partition(_SEPARATOR)
    return (name, int(unix_s)) if name and not prefix else ("", 0)

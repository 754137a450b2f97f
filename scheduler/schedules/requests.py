"""Handles owners' requests about schedules: set, pause, run at once, remove.

Any node carries them out, and the schedule's keeper goes on with what it then is.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec
from msgspec.structs import replace

from scheduler.core.clock import format_time
from scheduler.core.effects import Effects
from scheduler.model.errors import ForOperators, NotPossible
from scheduler.model.events import ScheduleStep, SetSchedule, SteerSchedule, SubmitJob
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.notice import NoticeKind
from scheduler.model.schedule import RUNS_KEPT, Schedule, ScheduleView
from scheduler.model.spec.part import require
from scheduler.model.validate import validate
from scheduler.schedules.controller import ScheduleController
from scheduler.schedules.times import Times, canonical
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.shared import Part, Shared

BYTES_MAX = 256 << 10
TEXT_MAX = 200
LATE_S = 3.0
"""A run that is due starts within this time, if its keeper reaches enough nodes."""
AHEAD = 10
_STARTING_STEPS = (ScheduleStep.RESUME, ScheduleStep.RUN)


class ScheduleRequests(Part):
    """`check` raises what a submission would."""

    def __init__(self, shared: Shared, controller: ScheduleController, check: Callable[[SubmitJob], JobSpec]) -> None:
        super().__init__(shared)
        self._controller = controller
        self._definitions = controller.definitions
        self._check = check

    def on_set(self, fx: Effects, event: SetSchedule) -> ScheduleView:
        """Have a job run at these times from now on; raises InvalidSpec, Overloaded with nothing changed."""
        wanted, unix_s = event.schedule, int(event.unix_s)
        old = self._definitions.get(wanted.key)
        validate(replace(wanted.spec, name=wanted.name))
        require(len(wanted.every) <= TEXT_MAX, "every", wanted.every[:TEXT_MAX], f"Use at most {TEXT_MAX} characters.")
        wanted = replace(wanted, every=canonical(wanted.every))
        if old is not None and old.paused_by_operator:
            wanted = replace(wanted, paused=True, paused_by_operator=True)
        if old is not None and event.new:
            raise NotPossible(
                f"Schedule {wanted.name} already exists. Pass its name explicitly to update it, or choose another name."
            )
        same = old is not None and (old.every, old.timezone) == (wanted.every, wanted.timezone)
        new = replace(
            wanted,
            born=old.born if old is not None and same else unix_s,
            keeper=old.keeper if old is not None else self._me,
            done=max(unix_s, old.done if old is not None else 0),
            runs=old.runs if old is not None else (),
        )
        require(
            new.spec.kind is JobKind.BATCH,
            "kind",
            new.spec.kind.value,
            "Only batch jobs can be scheduled, because a service runs continuously.",
        )
        self._check(SubmitJob(new.owner, new.spec, event.unix_s))
        size = len(msgspec.msgpack.encode(new.spec)) + len(new.source)
        require(
            size <= BYTES_MAX,
            "spec",
            f"{size} bytes",
            f"A scheduled job may be at most {BYTES_MAX} bytes, including its script and environment.",
        )
        times = Times(new.every, new.timezone, new.born)
        if event.test:
            return ScheduleView(new, times.next(unix_s))
        self._definitions.write(fx, new.key, new, AHEAD)
        text = f"set to run every {new.every} ({new.timezone})"
        self._controller.tell(fx, new, NoticeKind.SCHEDULE_CHANGED, text, event.by)
        return self.view(new.key, event.unix_s)

    def on_steer(self, fx: Effects, event: SteerSchedule) -> ScheduleView:
        """Pause a schedule, resume it, run it now or remove it; its jobs are left alone."""
        schedule = self._definitions.known(event.key)
        if schedule.paused_by_operator and not event.operator and event.step in _STARTING_STEPS:
            raise ForOperators(f"schedule {schedule.name} was paused by an operator; ask an operator to resume it")
        match event.step:
            case ScheduleStep.RUN:
                run = self._controller.start_manually(fx, schedule, int(event.unix_s))
                if not run.job:
                    raise NotPossible(f"Cannot run schedule {schedule.name}: {run.why}")
                new = replace(schedule, runs=(*schedule.runs, run)[-RUNS_KEPT:])
            case ScheduleStep.REMOVE:
                view = self.view(event.key, event.unix_s)
                self._definitions.write(fx, event.key, None, AHEAD)
                self._controller.tell(fx, schedule, NoticeKind.SCHEDULE_REMOVED, "removed", event.by)
                return view
            case _:
                paused = event.step is ScheduleStep.PAUSE
                locked = paused and (schedule.paused_by_operator or (event.operator and event.by != schedule.owner))
                done = max(schedule.done, int(event.unix_s))
                new = replace(schedule, paused=paused, paused_by_operator=locked, done=done)
                text = "paused" if paused else "resumed"
                self._controller.tell(fx, schedule, NoticeKind.SCHEDULE_CHANGED, text, event.by)
        self._definitions.write(fx, event.key, new, AHEAD)
        return self.view(event.key, event.unix_s)

    def view(self, key: str, unix_s: float) -> ScheduleView:
        """Return a schedule as this node sees it; raises UnknownSchedule."""
        return self._view_of(self._definitions.known(key), unix_s)

    def _view_of(self, schedule: Schedule, unix_s: float) -> ScheduleView:
        if schedule.owner in self._job_policy.suspended:
            return ScheduleView(replace(schedule, paused=True), 0, OWNER_SUSPENDED)
        if schedule.paused:
            return ScheduleView(schedule, 0, "only an operator can resume it" if schedule.paused_by_operator else "")
        times = Times(schedule.every, schedule.timezone, schedule.born)
        due = times.last(unix_s - LATE_S, schedule.done)
        doing = f"the run at {format_time(due)} is waiting until a majority of the nodes is reachable" if due else ""
        return ScheduleView(schedule, times.next(unix_s), doing)

    def views(self, owner: str, unix_s: float) -> Iterator[ScheduleView]:
        """Return the schedules of a user ("": of all), sorted by key.

        A view takes about a millisecond, so each is computed on demand from a snapshot. The caller may handle other
        events between two views.
        """
        schedules = sorted(self._definitions.all(owner), key=lambda each: each.key)
        return (self._view_of(each, unix_s) for each in schedules)

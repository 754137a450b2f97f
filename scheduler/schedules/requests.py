"""Handle users' requests to set, pause, resume, run and remove schedules.

Any node can handle a request. The schedule's controller then acts on the updated definition.
"""

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from scheduler.core.clock import format_time
from scheduler.core.effects import Effects
from scheduler.model.errors import OperationNotAllowed, OperatorRequired, SchedulerError
from scheduler.model.events import ControlSchedule, ScheduleStep, SetSchedule, SubmitJob
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.notice import NoticeKind
from scheduler.model.schedule import Schedule, ScheduleView
from scheduler.model.spec.part import require
from scheduler.model.spec_size import OBJECT_BYTES_MAX, check_total_size
from scheduler.model.validate import validate
from scheduler.schedules.clock_jumps import is_ahead
from scheduler.schedules.controller import ScheduleController
from scheduler.schedules.times import ScheduleTimes, canonical, is_same_time
from scheduler.settings.job_policy import OWNER_SUSPENDED
from scheduler.settings.objects import Proposal
from scheduler.settings.shared import Component, Shared

TEXT_MAX = 200
LATE_S = 3.0
"""A run that is due starts within this time if its controller can reach a quorum."""
_STARTING_STEPS = (ScheduleStep.RESUME, ScheduleStep.RUN)


class ScheduleRequests(Component):
    """The request handlers for schedules.

    `check` validates a job and raises the errors that submitting it would.
    """

    def __init__(self, shared: Shared, controller: ScheduleController, check: Callable[[SubmitJob], JobSpec]) -> None:
        super().__init__(shared)
        self._controller = controller
        self._definitions = controller.definitions
        self._check = check

    def on_set(self, fx: Effects, event: SetSchedule) -> ScheduleView | Proposal:
        """Create or update a schedule.

        Raises InvalidSpec, OperationNotAllowed or Overloaded without changing anything.
        """
        requested = event.schedule
        unix_s = int(event.unix_s)
        old = self._definitions.get(requested.key)
        validate(replace(requested.spec, name=requested.name))
        require(
            len(requested.every) <= TEXT_MAX, "every", requested.every[:TEXT_MAX], f"Use at most {TEXT_MAX} characters."
        )
        normal_form = canonical(requested.every)
        if old is not None and old.paused_by_operator:
            requested = replace(requested, paused=True, paused_by_operator=True)
        if old is not None and event.new:
            raise OperationNotAllowed(
                f"Schedule {requested.name} already exists. Pass its name explicitly to update it, or choose another "
                "name."
            )
        has_same_times = old is not None and is_same_time(old.every, normal_form) and old.timezone == requested.timezone
        new = replace(
            requested,
            born=old.born if old is not None and has_same_times else unix_s,
            keeper=old.keeper if old is not None else self._me,
            done=max(unix_s, old.done if old is not None else 0),
            runs=old.runs if old is not None else (),
            early=old.early if old is not None else (0, 0),
            unconfirmed=old.unconfirmed if old is not None else (),
        )
        require(
            new.spec.kind is JobKind.BATCH,
            "kind",
            new.spec.kind.value,
            "Only batch jobs can be scheduled, because a service runs continuously.",
        )
        self._check(SubmitJob(new.owner, self._controller.job_of(new, new.spec), event.unix_s))
        check_total_size(new.spec, OBJECT_BYTES_MAX, "A scheduled job", len(new.source))
        times = ScheduleTimes(new.every, new.timezone, new.born)
        if event.test:
            return ScheduleView(new, times.next(unix_s))
        text = f"set to run every {new.every} ({new.timezone})"
        self._controller.emit_event(fx, new, NoticeKind.SCHEDULE_CHANGED, text, event.by)
        return self._definitions.propose(fx, new.key, new, lambda _: self._view_of(new, event.unix_s))

    def on_control(self, fx: Effects, event: ControlSchedule) -> ScheduleView | Proposal:
        """Pause, resume, run or remove a schedule. Its existing jobs are not affected."""
        schedule = self._definitions.require(event.key)
        if schedule.paused_by_operator and not event.operator and event.step in _STARTING_STEPS:
            raise OperatorRequired(f"Schedule {schedule.name} was paused by an operator. Ask an operator to resume it.")
        match event.step:
            case ScheduleStep.RUN:
                try:
                    run = self._controller.start_manually(fx, schedule, int(event.unix_s))
                except SchedulerError as error:
                    text = f"Cannot run schedule {schedule.name}: {str(error).removesuffix('.')}."
                    raise OperationNotAllowed(text, code=error.error_code) from None
                self._definitions.write(fx, event.key, replace(schedule, runs=schedule.history_with(run)))
                return self.view(event.key, event.unix_s)
            case ScheduleStep.REMOVE:
                view = self.view(event.key, event.unix_s)
                self._controller.emit_event(fx, schedule, NoticeKind.SCHEDULE_REMOVED, "removed", event.by)
                return self._definitions.propose(fx, event.key, None, lambda _: view)
            case _:
                paused = event.step is ScheduleStep.PAUSE
                is_by_operator = event.operator and event.by != schedule.owner
                locked = paused and (schedule.paused_by_operator or is_by_operator)
                done = max(schedule.done, int(event.unix_s))
                new = replace(schedule, paused=paused, paused_by_operator=locked, done=done)
                text = "paused" if paused else "resumed"
                self._controller.emit_event(fx, schedule, NoticeKind.SCHEDULE_CHANGED, text, event.by)
        return self._definitions.propose(fx, event.key, new, lambda _: self._view_of(new, event.unix_s))

    def view(self, key: str, unix_s: float) -> ScheduleView:
        """Return the status of a schedule as seen from this node. Raises UnknownSchedule if it does not exist."""
        return self._view_of(self._definitions.require(key), unix_s)

    def _view_of(self, schedule: Schedule, unix_s: float) -> ScheduleView:
        if schedule.owner in self._job_policy.suspended:
            return ScheduleView(replace(schedule, paused=True), next_unix_s=0, doing=OWNER_SUSPENDED)
        if schedule.paused:
            activity = "only an operator can resume it" if schedule.paused_by_operator else ""
            return ScheduleView(schedule, next_unix_s=0, doing=activity)
        times = ScheduleTimes(schedule.every, schedule.timezone, schedule.born)
        if is_ahead(schedule.done, unix_s):
            activity = (
                f"the clocks were set back, and the runs up to {format_time(schedule.done)} were already processed"
            )
            return ScheduleView(schedule, times.next(schedule.done), activity)
        due = times.last(unix_s - LATE_S, schedule.done)
        if due:
            activity = f"the run at {format_time(due)} is waiting until a majority of the nodes is reachable"
        else:
            activity = ""
        return ScheduleView(schedule, times.next(unix_s), activity)

    def views(self, owner: str, unix_s: float) -> Iterator[ScheduleView]:
        """Return `owner`'s schedules, or all schedules if `owner` is empty, sorted by key.

        A view takes about a millisecond, so each is computed on demand from a snapshot. The caller may handle other
        events between two views.
        """
        schedules = sorted(self._definitions.all(owner), key=lambda schedule: schedule.key)
        return (self._view_of(schedule, unix_s) for schedule in schedules)

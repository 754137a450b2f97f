"""Resume a schedule after the clocks were ahead and have been set back.

A node whose clock disagrees with the majority makes no decisions. If most clocks were ahead, however, the schedule
records a time in the future as processed, and would start nothing until that time. `rewind` moves the mark back to the
present. The times that were processed early are remembered, so that they do not get a second run.
"""

from msgspec.structs import replace

from scheduler.model.schedule import RUN_HISTORY_MAX, Schedule

AHEAD_S = 90.0
"""A recorded time that is further in the future than this cannot be explained by the tolerated skew between nodes."""
CLOCK_ERROR_S = 86_400.0
"""A recorded time that is this far in the future is discarded, even if the history does not show which times ran."""


def is_ahead(recorded_unix_s: float, unix_s: float) -> bool:
    """Return whether a recorded time must have come from a clock that was ahead."""
    return recorded_unix_s > unix_s + AHEAD_S


def rewind(schedule: Schedule, unix_s: float) -> Schedule | None:
    """Return the schedule with `done` moved back to the present, or None if that is unnecessary or unsafe.

    It is unsafe if the history does not reach back to the present, because any of the coming times may then have run.
    """
    if not is_ahead(schedule.done, unix_s):
        return None
    early_times = [run.unix_s for run in schedule.runs if run.unix_s > unix_s]
    may_be_incomplete = len(early_times) >= RUN_HISTORY_MAX - 2  # Two entries can be older runs.
    if may_be_incomplete and schedule.done < unix_s + CLOCK_ERROR_S:
        return None
    if schedule.done >= unix_s + CLOCK_ERROR_S:
        early_times = []
    _, last_early_unix_s = schedule.early
    if last_early_unix_s > unix_s:
        early_times += schedule.early
    return replace(schedule, done=int(unix_s), early=(min(early_times, default=0), max(early_times, default=0)))

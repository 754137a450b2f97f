"""Compare a running scheduler with one that is restored from its ledger. This finds decisions that were not stored."""

from collections.abc import Iterator, Mapping

from msgspec.structs import replace

from scheduler import Scheduler
from scheduler.core.records import Rows
from scheduler.model.job import State
from scheduler.model.task import TaskRecord


def _without_progress(task: TaskRecord) -> TaskRecord:
    """Omit the admission, refusal and start of an attempt, which its node reports again after a restart."""
    if task.state in (State.PENDING, State.RUNNING):
        return replace(task, state=State.PENDING, node="", boot_epoch=0, admitted=False, reason="")
    return task


def durable_state(machine: Scheduler) -> dict[str, object]:
    """Return the parts of a scheduler's memory that must survive a restart, by a descriptive name."""
    parts = machine._parts
    state: dict[str, object] = {
        "the cordon": (parts.executor.drain_state.is_cordoned, parts.executor.reporter.cordon_reason),
        "the daily usage": {number: day.rows() for number, day in parts.home.usage.days.items()},
        "the votes on scheduled times": dict(parts.schedules._votes),
        "the timelines": parts.home.job_ids.timelines,
    }
    for job in parts.home.jobs.values():
        state[f"job {job.id}"] = job.record
        state[f"the usage of job {job.id}"] = dict(parts.home.usage._jobs.get(job.id, {}))
        for index, task in job.tasks.items():
            state[f"task {job.id}.{index}"] = _without_progress(task)
    for id_, local in parts.executor._allocations.items():
        state[f"allocation {id_}"] = local.allocation
        state[f"the result of {id_}"] = local.result
        state[f"the freezes of {id_}"] = (local.frozen_for, local.freeze_totals)
        state[f"the reason to stop {id_}"] = (local.unhealthy, local.eviction_reason)
    return state


def restored_state(machine: Scheduler, rows: Rows) -> dict[str, object]:
    """Return the `durable_state` that a scheduler would have after a restart with these rows."""
    parts = machine._parts
    node = parts.view.get(machine.node)
    assert node is not None
    restored = Scheduler(parts.config, machine.node, node.number, parts.executor.reporter.boot_epoch + 1, 0)
    restored.restore(parts.clock.now, parts.clock.unix_s(parts.clock.now), rows)
    return durable_state(restored)


def difference_errors(before: Mapping[str, object], after: Mapping[str, object]) -> Iterator[str]:
    """Judge two descriptions of the same state, from before and after a restart."""
    for name in sorted(before.keys() | after.keys()):
        if before.get(name) != after.get(name):
            yield f"a restart changes {name} {_difference(before.get(name), after.get(name))}"


def _difference(before: object, after: object) -> str:
    """Describe the first field that differs."""
    if type(before) is type(after):
        for name in getattr(before, "__struct_fields__", ()):
            if getattr(before, name) != getattr(after, name):
                return f"in {name} {_difference(getattr(before, name), getattr(after, name))}"
    return f"from {before} to {after}"

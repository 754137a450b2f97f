"""Plan the rerun of an edited sweep or workflow. As in Make, only the missing and outdated tasks run."""

from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import chain, count

from msgspec.structs import replace

from scheduler.home.jobs import Job
from scheduler.home.workflows import REQUESTED, History, Plan, require_steps, step_name, with_indices
from scheduler.model.array_rows import resource_columns
from scheduler.model.definition import changed_option
from scheduler.model.job import JobSpec, Origin
from scheduler.model.ranges import Ranges, index_ranges, ranges_contain
from scheduler.model.row_limits import ROWS_MAX
from scheduler.model.spec.files import Files
from scheduler.model.spec.notify import Notify

ChangedFiles = Callable[[JobSpec, JobSpec], str]
"""Describes how the uploads of a run differ from those of a new definition, or returns ""."""


def with_known_rows(spec: JobSpec, history: History | None) -> JobSpec:
    """Return a sweep's new spec in which the known rows have their earlier indices, and the others get new ones.

    The table also retains the removed rows, so that `Rows.of_task` applies. Other columns make all rows new.
    """
    old = history.latest.spec if history is not None else None
    if history is None or old is None or old.rows is None or spec.rows is None or spec.array is None:
        return spec
    rows = spec.rows
    if (columns := _identifying_columns(old, spec)) is None:
        return spec
    old_key, new_key = _row_key(old, columns), _row_key(spec, columns)
    numbers = range(1, len(old.rows.values) + 1)
    known = defaultdict[tuple[str, ...], deque[int]](deque)
    for index in sorted(numbers, key=lambda index: index not in history.current):
        known[old_key(index)].append(index)
    matches = {index: known[key].popleft() if known[key := new_key(index)] else 0 for index in spec.array.indices()}
    # A full table gives the indices of removed rows to new ones.
    free = chain(range(len(numbers) + 1, ROWS_MAX + 1), sorted(chain(*known.values())), count(ROWS_MAX + 1))
    selected = {match or next(free): rows.values[index - 1] for index, match in matches.items()}
    example = rows.of_task(spec.array.first)

    def removed(index: int) -> tuple[str, ...]:
        return tuple((example | dict(zip(columns, old_key(index), strict=True))).values())

    values = tuple(selected.get(index) or removed(index) for index in range(1, max(len(numbers), *selected) + 1))
    return with_indices(replace(spec, rows=replace(rows, values=values)), sorted(selected))


def _identifying_columns(old: JobSpec, new: JobSpec) -> list[str] | None:
    """Return the columns by which the rows of two sweeps match, or None if the sweeps have different columns."""
    if old.rows is None or new.rows is None:
        return None
    resources = resource_columns(old) | resource_columns(new)
    columns = sorted(set(new.rows.columns) - resources)
    return columns if columns == sorted(set(old.rows.columns) - resources) else None


def _row_key(spec: JobSpec, columns: Sequence[str]) -> Callable[[int], tuple[str, ...]]:
    assert spec.rows is not None
    values = spec.rows.values
    positions = list(map(spec.rows.columns.index, columns))
    return lambda index: tuple(values[index - 1][position] for position in positions)


def plan_edits(
    plan: Plan,
    specs: Sequence[JobSpec],
    needs: Mapping[str, Sequence[str]],
    changed_files: ChangedFiles,
    starts: Collection[str],
) -> dict[str, str]:
    """Add the jobs that give the steps these definitions. `specs` are in dependency order, and have `with_known_rows`.

    The steps in `starts` run in full. If there are any, the other steps keep their finished tasks even if those are
    outdated. Returns the reason for each such step.
    """
    require_steps(starts, [spec.name for spec in specs])
    kept: dict[str, str] = {}
    for name in sorted(plan.earlier.keys() - needs.keys()):
        _add_removal(plan, plan.earlier[name], whole=())
    for spec in map(plan.unlinked, specs):
        history = plan.earlier.get(step_name(spec))
        indices = spec.indices()
        whole = tuple(index_ranges(indices))
        resumed: set[int] = set()
        if history is None or not history.current:
            reasons = dict.fromkeys(indices, "new")
        elif spec.name in starts:
            reasons = dict.fromkeys(indices, REQUESTED)
        elif reason := _changed_structure(plan, history, spec, needs[step_name(spec)], whole):
            reasons = dict.fromkeys(indices, reason)
        else:
            reasons = {index: history.failures[index] for index in history.failures if index in indices}
            resumed = set(reasons)
            reasons |= {index: "new" for index in indices if index not in history.current}
            for run, share in history.runs_with(indices):
                if reason := _changed_definition(plan.unlinked(run.spec), spec, changed_files):
                    resumed.difference_update(share)
                    outdated = history.failures.keys() & share if starts else share
                    reasons |= dict.fromkeys(outdated, reason)
                    kept |= {spec.name: reason} if len(outdated) < len(share) else {}
                new_rows = dict.fromkeys(_other_rows(run, spec, share), "new")
                resumed -= new_rows.keys()
                reasons |= new_rows
        if reasons:
            plan.add(_with_tasks(spec, sorted(reasons)), needs[step_name(spec)], whole, reasons, sorted(resumed))
        elif history is not None:
            _add_removal(plan, history, whole)
    return kept


def _changed_structure(plan: Plan, history: History, spec: JobSpec, needs: Sequence[str], whole: Ranges) -> str:
    if plan.needs_of(history.latest) != list(needs):
        return "its needs have changed"
    # A task without a row can derive its share of the work from the size of the array or gang.
    if (spec.rows is None) != (history.latest.spec.rows is None) or (spec.rows is None and whole != history.whole):
        return "its tasks have changed"
    return plan.reason_from(needs)


def _changed_definition(old: JobSpec, new: JobSpec, changed_files: ChangedFiles) -> str:
    option = changed_option(old, new)
    return f"its {option} has changed" if option else changed_files(old, new)


def _other_rows(run: Job, spec: JobSpec, indices: Sequence[int]) -> Iterator[int]:
    """Yield the indices at which a run has other rows than a new definition."""
    if spec.rows is None:
        return
    if (columns := _identifying_columns(run.spec, spec)) is None:
        yield from indices
    else:
        old_key, new_key = _row_key(run.spec, columns), _row_key(spec, columns)
        yield from (index for index in indices if old_key(index) != new_key(index))


def _with_tasks(spec: JobSpec, indices: Sequence[int]) -> JobSpec:
    """Return a spec for some tasks. A script still sees the shape of the whole array."""
    if spec.script is not None and len(indices) < len(spec.indices()):
        spec = replace(spec, origin=Origin(job=0, array=spec.array))
    return with_indices(spec, indices)


def _add_removal(plan: Plan, history: History, whole: Ranges) -> None:
    """Record the removal of tasks, if there is one, with a job that has only them. The home cancels it at once.

    The record of an earlier run cannot store that, because it may be in the archive.
    """
    if removed := [index for index in history.current if not ranges_contain(whole, index)]:
        spec = with_indices(history.latest.spec, removed)
        queueing = replace(spec.queueing, after=(), after_any=False, deadline_unix_s=0.0, time_min_s=0.0, hold=True)
        spec = replace(spec, queueing=queueing, files=Files(), notify=Notify(), origin=None, attached=False)
        plan.add(spec, needs=(), whole=whole, reasons={}, resumed=())

"""Compute the changes to a job's record when a user holds or releases the job or some of its array tasks.

An owner can never release an operator's hold. The functions are pure and return the new field values.
"""

from typing import Any

from scheduler.home.jobs import Job
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.ranges import Ranges, intersect_ranges, subtract_ranges, union_ranges

TASK_RANGES_MAX = 5_000
"""The maximum number of separate ranges of individually cancelled or held tasks per job."""
OWNER = "owner"
OPERATOR = "operator"
SPECIAL_EXIT = "special-exit"
"""An owner's hold that Slurm's commands show as SPECIAL_EXIT. Earlier releases treat it as OWNER."""
RESTORED = "restored"
"""The hold on a `single` job whose ledger was restored from another host, which may still be running the job."""


def check_range_count(chosen: Ranges) -> Ranges:
    """Return `chosen` unchanged. Raises OperationNotAllowed if it has too many ranges for a job's record."""
    if len(chosen) > TASK_RANGES_MAX:
        raise OperationNotAllowed(
            f"Cannot track more than {TASK_RANGES_MAX:,} separate ranges of tasks for one job. "
            "Select consecutive tasks, such as 0-24."
        )
    return chosen


def is_blocked(job: Job) -> bool:
    """Return whether a job waits for a release or a dependency."""
    return any(reason.kind in ("hold", "dependency") for reason in job.pending_reasons)


def fields_after_hold(job: Job, chosen: Ranges, *, operator: bool, special_exit: bool = False) -> dict[str, Any]:
    """Return the record fields after holding the `chosen` positions, or the whole job if `chosen` is empty.

    Raises OperationNotAllowed if the job has finished.
    """
    record = job.record
    if job.finished:
        raise OperationNotAllowed(f"Cannot hold job {job.id}: it has finished.")
    if not chosen:
        if operator or record.held == OPERATOR:
            return {"held": OPERATOR}
        return {"held": SPECIAL_EXIT if special_exit else OWNER}
    name = "operator_holds" if operator else "owner_holds"
    return {name: check_range_count(union_ranges(getattr(record, name), chosen))}


def fields_after_release(job: Job, chosen: Ranges, *, operator: bool) -> dict[str, Any]:
    """Return the record fields after a release. If the whole job was held, the tasks that are not `chosen` stay held.

    Raises OperationNotAllowed if a regular user tries to release an operator's hold.
    """
    record = job.record
    everything: Ranges = ((0, len(job.indices) - 1),)
    part = chosen or everything
    by_operator = record.held == OPERATOR or intersect_ranges(record.operator_holds, part)
    if by_operator and not operator:
        raise OperationNotAllowed(f"Job {job.id} is held by an operator, so only an operator can release it.")
    still_held = subtract_ranges(everything, part) if record.held else ()
    owner_holds = subtract_ranges(record.owner_holds, part)
    operator_holds = subtract_ranges(record.operator_holds, part)
    rest_of_owner = still_held if record.held != OPERATOR else ()
    rest_of_operator = still_held if record.held == OPERATOR else ()
    return {
        "held": "",
        "owner_holds": check_range_count(union_ranges(owner_holds, rest_of_owner)),
        "operator_holds": check_range_count(union_ranges(operator_holds, rest_of_operator)),
    }

"""Start the commands of a gang only after all its nodes have set up their members.

A node fetches the image, runs the prolog, checks the account and prepares the container. It then reports the activity
`AWAITING_GANG` and waits for `StartCommand`. Nodes repeat their conditions periodically, which repairs a lost message
and informs a restarted home.
"""

from __future__ import annotations

from scheduler.core.effects import Effects
from scheduler.home.jobs import GangBarrier, Job
from scheduler.model.condition import AWAITING_GANG, NO_CONDITION
from scheduler.model.job import State
from scheduler.model.messages import StartCommand
from scheduler.model.task import AllocationId


def member_is_ready(fx: Effects, job: Job, index: int) -> None:
    """Handle a member that waits at the barrier, and open the barrier if it was the last one."""
    if job.gang_barrier is GangBarrier.OPEN:
        _start(fx, job, index)
    elif not job.waiting and _are_all_ready(job):
        job.gang_barrier = GangBarrier.OPEN
        for member in job.live:
            _start(fx, job, member)


def _are_all_ready(job: Job) -> bool:
    """Continue at the rank that was missing last time, so that a wide gang is not scanned for each of its members."""
    for index in range(job.ready_members, len(job.indices)):
        if index in job.live and not _is_ready(job, index):
            job.ready_members = index
            return False
    # The earlier ranks may have been seen during a previous attempt.
    missing = [index for index in job.live if not _is_ready(job, index)]
    job.ready_members = min(missing, default=0)
    return not missing


def _is_ready(job: Job, index: int) -> bool:
    is_waiting = job.conditions.get(index, NO_CONDITION).activity == AWAITING_GANG
    return is_waiting or job.tasks[index].state is State.RUNNING


def _start(fx: Effects, job: Job, index: int) -> None:
    record = job.tasks[index]
    fx.send(record.node, StartCommand(AllocationId(job.id, index, record.attempt)))

"""Start the commands of a gang only after all its nodes have set up their members.

A node fetches the image, runs the prolog, checks the account and prepares the container. It then reports the activity
`AWAITING_GANG` and waits for `StartCommand`. Nodes repeat their conditions periodically, which repairs a lost message
and informs a restarted home.
"""

from itertools import chain

from scheduler.core.effects import Effects
from scheduler.home.gang_phases import GangBarrier
from scheduler.home.jobs import Job
from scheduler.model.condition import AWAITING_GANG, NO_CONDITION
from scheduler.model.job import State
from scheduler.model.messages import StartCommand
from scheduler.model.task import AllocationId


def member_is_ready(fx: Effects, job: Job, index: int) -> None:
    """Handle a member that waits at the barrier, and open the barrier if it was the last one."""
    barrier = job.barrier_of(index)
    if barrier.is_open:
        _start(fx, job, index)
    elif _are_all_ready(job, job.members(index), barrier):
        barrier.is_open = True
        for member in job.live_members(index):
            _start(fx, job, member)


def _are_all_ready(job: Job, members: range, barrier: GangBarrier) -> bool:
    """Continue at the rank that was missing last time, so that a wide gang is not scanned for each of its members."""
    for rank in chain(range(barrier.ready_members, len(members)), range(barrier.ready_members)):
        if not _is_ready(job, members[rank]):
            barrier.ready_members = rank
            return False
    return True


def _is_ready(job: Job, index: int) -> bool:
    is_waiting = job.conditions.get(index, NO_CONDITION).activity == AWAITING_GANG
    return is_waiting or job.task(index).state is not State.PENDING


def _start(fx: Effects, job: Job, index: int) -> None:
    record = job.tasks[index]
    fx.send(record.node, StartCommand(AllocationId(job.id, index, record.attempt)))

"""Two living nodes of one name: a host is cut off, and another one starts under its name.

Others hear the one that started last. The former one goes on by itself: it takes jobs and believes everybody else lost.
When it is in reach again it speaks to others for a moment, under a name that is another's by now; then it hears of that
and ends, as an agent does (node/agent/agent.py). Of what it has done alone nothing is promised but that the ids of its
jobs are nobody else's, and that what it ran for other homes keeps their promises.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, cast

from scheduler.core.records import JOBS
from scheduler.model.actions import Change, Put
from scheduler.model.events import MemberFailed, MemberUp, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId, Result
from sim.faults.host import Host

if TYPE_CHECKING:
    from sim.faults.checkers import Disk
    from sim.faults.world import World

ISOLATED_JOB = JobSpec("alone", ("true",), Resources(50, 32 << 20))
DETECTION_S = 1.5
"""So long it takes to believe that all others are gone; and, in reach again, to hear of the namesake."""


def begin(world: World, name: str, lasts_s: float, *, copied: bool) -> None:
    """Cut a host off, and start another one with its name: with an empty directory, or a copy of its own."""
    former = world.hosts[name]
    if former.agent is None or world.plan.gossip:
        return
    new = Host(world, name, former.number, former.capacity, former.labels, former.skew_s, former.slow)
    new.boot_epoch = former.boot_epoch + 10  # real lives are told apart by seconds
    in_ranges = (each.work.allocation(index).id for each in former.workers.ranges.values() for index in each.running)
    for id_ in (*(id_ for id_, each in former.containers.items() if each.result is None), *in_ranges):
        world.checks.container_ended(name, id_, None)
    world.hosts[name], copy = new, former.ledger.copy()
    isolated_world = _IsolatedWorld(world, former)
    former.world = cast("World", isolated_world)
    world.isolated_hosts.append(former)
    if copied:
        new.ledger.restore(copy, whole=True)
    else:
        new.ledger.lose()
    world.members.joined(new)
    after = world.kernel.after
    after(0.5, new.start)
    after(DETECTION_S, isolated_world.fail_peers)
    for delay_s in (0.1, 0.6, 2.0):
        after(delay_s, former.request, SubmitJob("alone", ISOLATED_JOB, former.unix()), lambda _: None)
    after(lasts_s + DETECTION_S, isolated_world.reconnect)
    after(lasts_s + 2 * DETECTION_S, end, former)


def end(former: Host) -> None:
    """It has heard that its name is taken, and can't start again."""
    former.crash()
    former.up = False


class _IsolatedWorld:
    """What a host that is cut off sees of its world: itself. It has no endpoint any more, for its name is another's."""

    def __init__(self, world: World, host: Host) -> None:
        self._world = world
        self._host = host
        self._is_connected = False
        ranges = [each.work for each in host.workers.ranges.values()]
        self._earlier_allocations = {
            *host.containers,
            *(work.allocation(index).id for work in ranges for index in work.indices()),
        }
        self.kernel, self.config, self.plan = world.kernel, world.config, world.plan
        self.note, self.note_message, self.count = world.note, world.note_message, world.count
        self.hosts: defaultdict[str, Host] = defaultdict(lambda: host)
        self.network = self.members = self.checks = self

    def __getattr__(self, name: str) -> Any:
        """Nobody looks at anything else that it does."""
        return lambda *_, **__: None

    def committing(self, name: str, change: Change, disk: Disk) -> None:
        """It writes: of its jobs the ids count."""
        if isinstance(change, Put) and change.table == JOBS:
            self._world.checks.on_isolated_job_write(name, change, disk)

    def container_ended(self, name: str, id_: AllocationId, result: Result | None) -> None:
        """Its word on what it ran for others may still count; what it began since was for itself."""
        if id_ in self._earlier_allocations:
            self._world.checks.on_isolated_container_exit(id_, result)

    def send(self, source: str, target: str, message: bytes) -> None:
        """It speaks, and is heard once it is in reach again; answers go to its namesake."""
        if self._is_connected:
            self._world.network.send(source, target, message)

    def fail_peers(self) -> None:
        """It believes everybody else lost."""
        for other in self._others():
            self._host.post(MemberFailed(other.name))

    def reconnect(self) -> None:
        """It is in reach again, and does not know yet that its name is taken."""
        self._is_connected = True
        for other in self._others():
            if other.agent is not None:
                self._host.post(MemberUp(other.name, other.number, other.boot_epoch, other.timelines()))

    def _others(self) -> list[Host]:
        return [host for name, host in self._world.hosts.items() if name != self._host.name]

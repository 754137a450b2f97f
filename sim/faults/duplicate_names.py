"""Simulate two live nodes with the same name: a host is isolated, and a new host starts under its name.

The cluster communicates with the new host. The isolated host keeps accepting jobs and considers all other nodes failed.
When it reconnects, it briefly sends messages under the reused name. It then detects the conflict and exits, as a real
agent does (node/agent/agent.py).

Only two guarantees apply to the isolated host. Its job IDs do not collide with any others, and the tasks that it ran
for other homes keep their guarantees.
"""

from collections import defaultdict
from typing import Any, cast

from scheduler.core.records import JOBS
from scheduler.model.actions import Change, Put
from scheduler.model.events import MemberFailed, MemberUp, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.task import AllocationId, Result
from sim.faults.host import Host
from sim.faults.interfaces import Disk, WorldView

ISOLATED_JOB = JobSpec("alone", ("true",), Resources(50, 32 << 20))
DETECTION_S = 1.5
"""The time that the isolated host needs to declare all other nodes failed and, after reconnecting, to detect the
conflict.
"""


def begin(world: WorldView[Host], name: str, lasts_s: float, *, copied: bool) -> None:
    """Isolate a host and start another host with its name, using either an empty or a copied data directory."""
    former = world.hosts[name]
    if former.agent is None or world.plan.gossip:
        return
    new_host = Host(
        world=world,
        name=name,
        number=former.number,
        capacity=former.capacity,
        labels=former.labels,
        skew_s=former.skew_s,
        slow=former.slow,
    )
    new_host.boot_epoch = former.boot_epoch + 10  # Real boot epochs are timestamps.
    in_ranges = (
        task_range.work.allocation(index).id
        for task_range in former.workers.ranges.values()
        for index in task_range.running
    )
    in_containers = (id_ for id_, container in former.containers.items() if container.result is None)
    for id_ in (*in_containers, *in_ranges):
        world.checks.container_ended(name, id_, None)
    copy = former.ledger.copy()
    world.hosts[name] = new_host
    isolated_world = _IsolatedWorld(world, former)
    former.world = cast("WorldView[Host]", isolated_world)
    world.isolated_hosts.append(former)
    if copied:
        new_host.ledger.restore(copy, whole=True)
    else:
        new_host.ledger.lose()
    world.members.joined(new_host)
    after = world.kernel.after
    after(0.5, new_host.start)
    after(DETECTION_S, isolated_world.fail_peers)
    for delay_s in (0.1, 0.6, 2.0):
        after(delay_s, former.request, SubmitJob("alone", ISOLATED_JOB, former.unix()), lambda _: None)
    after(lasts_s + DETECTION_S, isolated_world.reconnect)
    after(lasts_s + 2 * DETECTION_S, end, former)


def end(former: Host) -> None:
    """Stop the former host permanently, as if it had detected that its name is taken."""
    former.crash()
    former.up = False


class _IsolatedWorld:
    """A replacement for `World` in which an isolated host sees only itself.

    The host has no network endpoint, because its name belongs to the new host.
    """

    def __init__(self, world: WorldView[Host], host: Host) -> None:
        self._world = world
        self._host = host
        self._is_connected = False
        ranges = [task_range.work for task_range in host.workers.ranges.values()]
        self._earlier_allocations = {
            *host.containers,
            *(work.allocation(index).id for work in ranges for index in work.indices()),
        }
        self.kernel = world.kernel
        self.config = world.config
        self.plan = world.plan
        self.note = world.note
        self.note_message = world.note_message
        self.count = world.count
        self.hosts: defaultdict[str, Host] = defaultdict(lambda: host)
        self.network = self.members = self.checks = self

    def __getattr__(self, name: str) -> Any:
        """Ignore all other calls from the host."""
        return lambda *_, **__: None

    def committing(self, name: str, change: Change, disk: Disk) -> None:
        """Pass the isolated host's job writes to the checker, and ignore its other ledger changes."""
        if isinstance(change, Put) and change.table == JOBS:
            self._world.checks.on_isolated_job_write(name, change, disk)

    def container_ended(self, name: str, id_: AllocationId, result: Result | None) -> None:
        """Record the results of containers that predate the isolation, because other homes may still accept them."""
        if id_ in self._earlier_allocations:
            self._world.checks.on_isolated_container_exit(id_, result)

    def send(self, source: str, target: str, message: bytes) -> None:
        """Deliver a message only if the host has reconnected. Replies go to the new host with the same name."""
        if self._is_connected:
            self._world.network.send(source, target, message)

    def fail_peers(self) -> None:
        """Make the host consider all other nodes failed."""
        for other in self._others():
            self._host.post(MemberFailed(other.name))

    def reconnect(self) -> None:
        """Reconnect the host, which has not yet detected that its name is taken."""
        self._is_connected = True
        for other in self._others():
            if other.agent is not None:
                self._host.post(MemberUp(other.name, other.number, other.boot_epoch, other.timelines()))

    def _others(self) -> list[Host]:
        return [host for name, host in self._world.hosts.items() if name != self._host.name]

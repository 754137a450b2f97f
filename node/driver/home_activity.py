"""Record which nodes are the home of recent jobs, so that a job list need not call every node of a large cluster.

Each home that has jobs stores one time in the cluster store: it has no job that was unfinished after that time. The
time is infinite while the home is in use. A home therefore writes only when it becomes busy or has long been idle.
"""

import time
from collections.abc import Collection
from math import inf

import trio

from node.base.aligned_sleep import aligned_sleep
from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler import Scheduler
from scheduler.queries.job_list import JobFilter

BUSY_UNTIL = Kind("home-activity", float)
NODES_CALLED_MAX = 16
"""A list calls all nodes of a cluster up to this size, which is cheap and does not depend on replication."""
CHECK_S = 10.0
IDLE_S = 600.0
ANNOUNCE_S = 1.0
"""How long a submission waits for the other nodes to learn that its home is busy."""
CLOCK_SKEW_S = 60.0
WARM_UP_CHECKS = 4
"""The number of checks after the agent's start by which every home has written its own record."""


class HomeActivity:
    """Publishes the activity of the home `node`, and selects the homes that a list must call."""

    def __init__(self, node: str, store: Store, machine: Scheduler) -> None:
        self._node = node
        self._machine = machine
        self._table = Table(store, BUSY_UNTIL)
        self._changed_s = trio.current_time()
        self._checks = 0
        """The number of checks since the agent started."""
        self._is_announced = False
        self._announcing = trio.Lock()

    def on_job_changed(self) -> None:
        self._changed_s = trio.current_time()
        if self._table.get(self._node) != inf:
            self._table.offer_soon(self._node, inf, announce=True)
            self._is_announced = False

    async def announce(self) -> None:
        """Make sure that a list on any node includes the job that was just submitted."""
        if self._is_announced or self._machine.alive_count <= NODES_CALLED_MAX:
            return
        async with self._announcing:
            if not self._is_announced:
                with trio.move_on_after(ANNOUNCE_S):
                    await self._table.send(self._node)
                self._is_announced = True

    async def run(self) -> None:
        """Keep this home's record up to date, until cancelled."""
        while True:
            self._check()
            await aligned_sleep(CHECK_S)

    def _check(self) -> None:
        self._checks += 1
        busy_until_unix_s = self._table.get(self._node)
        if self._machine.has_unfinished_jobs() or (self._machine.has_jobs() and busy_until_unix_s is None):
            self.on_job_changed()
        elif busy_until_unix_s == inf and trio.current_time() - self._changed_s >= IDLE_S:
            self._table.offer_soon(self._node, time.time())

    def has_had_jobs(self, node: str) -> bool:
        return self._table.get(node) is not None

    def homes_for(self, job_filter: JobFilter, nodes: Collection[str], alive: Collection[str]) -> set[str]:
        """Return the nodes that may have jobs which match a filter.

        A node that is not `alive` may have failed before it could publish its record.
        """
        if len(nodes) <= NODES_CALLED_MAX or self._checks < WARM_UP_CHECKS:
            return set(nodes)
        if job_filter.selects_only_unfinished:
            since_unix_s = inf
        else:
            since_unix_s = max(job_filter.since_unix_s, job_filter.active_since_unix_s)
        return {node for node in nodes if node not in alive or self._was_active_since(node, since_unix_s)}

    def _was_active_since(self, node: str, since_unix_s: float) -> bool:
        until_unix_s = self._table.get(node)
        if not until_unix_s:
            return False
        return until_unix_s + CLOCK_SKEW_S >= since_unix_s

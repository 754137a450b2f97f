"""Serve read-only views of unreachable home nodes from their ledgers in etcd, until another node takes over.

A ledger is loaded into a scheduler as if its home node were starting. That scheduler is only queried and never acts.
"""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable

import trio

from node.base import logs
from node.base.security.job_secrets import JobSecrets
from node.containers.images.exchange import ImageExchange
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.ledger.protocol import Content, LedgerError
from node.ledger.row_check import node_number
from scheduler import Scheduler
from scheduler.core.records import JOBS, META, TASKS, parse_task_key, read_table
from scheduler.model.codec import encode
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import MessagesReceived
from scheduler.model.job import State
from scheduler.model.messages import Item, Started
from scheduler.model.task import AllocationId, TaskRecord

CACHE_S = 3.0
"""How long a loaded ledger is cached. Reading a large one takes a second."""
READ_TIMEOUT_S = 8.0

log = logs.get("records")


class RecordedHomes:
    """Loads the ledgers of other home nodes. `read` returns a node's ledger, or None if it is not in etcd."""

    def __init__(
        self, read: Callable[[str], Awaitable[Content | None]], config: SchedulerConfig, images: ImageExchange
    ) -> None:
        self._read = read
        self._config = config
        self._images = images
        self._cache: dict[str, HomeService | None] = {}
        self._lock = trio.Lock()

    async def jobs_of(self, home: str) -> HomeService | None:
        """Return a recent view of a home node's jobs, or None if its ledger cannot be read from etcd."""
        async with self._lock:
            if home not in self._cache:
                self._cache[home] = await self._load(home)
                trio.lowlevel.spawn_system_task(self._expire, home)
            return self._cache[home]

    async def _expire(self, home: str) -> None:
        await trio.sleep(CACHE_S)
        del self._cache[home]

    async def _load(self, home: str) -> HomeService | None:
        rows = None
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                rows = await self._read(home)
        except LedgerError as error:
            log.warning("cannot read the ledger of an unreachable home node", home=home, why=str(error))
        if rows is None:
            return None
        machine = Scheduler(self._config, home, node_number(rows), 1, 0)
        await trio.to_thread.run_sync(_restore, machine, rows, trio.current_time())
        driver = SchedulerDriver(machine, None)
        return HomeService(driver, self._images, JobSecrets(None), image_required=False)


def _restore(machine: Scheduler, rows: Content, now: float) -> None:
    """Load a ledger's jobs into `machine`.

    The ledger does not record whether an attempt has started, so every assigned attempt is assumed to be running.
    This includes the attempts on the unreachable host, which count as running until they are declared lost.
    """
    machine.restore(now, time.time(), {table: rows[table] for table in (JOBS, META, TASKS) if table in rows})
    started: defaultdict[str, list[Item]] = defaultdict(list)
    for key, task in read_table(rows, TASKS, TaskRecord).items():
        if task.state is State.PENDING and task.node:
            started[task.node].append(Started(AllocationId(*parse_task_key(key), task.attempt)))
    for node, items in started.items():
        for message in encode(items):
            machine.handle(now, MessagesReceived(node, message))

"""Serve read-only views of unreachable home nodes from their ledgers in etcd, until another node takes over.

The job history of a removed or sleeping host is served in the same way.

A ledger is loaded into a scheduler as if its home node were starting. That scheduler is only queried and never acts.
"""

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import trio

from node.base import logs
from node.driver.driver import SchedulerDriver
from node.driver.home_service import HomeService
from node.history.archive import JobArchive
from node.images.exchange import ImageExchange
from node.ledger.protocol import Content, LedgerError
from node.ledger.row_check import node_number
from node.security.job_secrets import JobSecrets
from scheduler import Scheduler
from scheduler.core.records import ENVIRONMENTS, JOBS, META, TASKS, USAGE, parse_task_key, read_table
from scheduler.model.codec import encode
from scheduler.model.config import SchedulerConfig
from scheduler.model.events import MessagesReceived
from scheduler.model.job import State
from scheduler.model.messages import Item, Started
from scheduler.model.task import AllocationId, TaskRecord

CACHE_S = 3.0
"""How long a loaded ledger is cached. Reading a large one takes a second."""
ARCHIVE_CACHE_S = 60.0
"""How long the ledger of a removed or sleeping host is cached. It does not change once it has no work."""
READ_TIMEOUT_S = 8.0
READ_WAIT_S = 2.0
"""How long a request waits for etcd, which does not respond without a quorum. The read continues for later requests."""

log = logs.get("records")


@dataclass
class _Load:
    """The loading of one ledger, which concurrent requests share."""

    read: trio.Event = field(default_factory=trio.Event)
    done: trio.Event = field(default_factory=trio.Event)
    jobs: HomeService | None = None


@dataclass(eq=False)
class RecordedHomes:
    """Loads the ledgers of other home nodes. `read` returns a node's ledger, or None if it is not in etcd.

    `closed_ledger` is that of `HostList`.
    """

    read: Callable[[str], Awaitable[Content | None]]
    config: SchedulerConfig
    images: ImageExchange
    secrets: JobSecrets
    closed_ledger: Callable[[str], object] = lambda _home: None
    archive: JobArchive | None = None

    def __post_init__(self) -> None:
        self._loads: dict[str, _Load] = {}
        self.absent: set[str] = set()
        """The home nodes that had no ledger in etcd at the last successful read."""

    async def jobs_of(self, home: str) -> HomeService | None:
        """Return a recent view of a home node's jobs, or None if its ledger cannot be read from etcd in time."""
        load = self._loads.get(home)
        if load is None:
            load = self._loads[home] = _Load()
            trio.lowlevel.spawn_system_task(self._load_and_expire, home, load)
        with trio.move_on_after(READ_WAIT_S):
            await load.read.wait()
        if load.read.is_set():
            await load.done.wait()
        return load.jobs

    async def _load_and_expire(self, home: str, load: _Load) -> None:
        record = self.closed_ledger(home)
        try:
            load.jobs = await self._load(home, load.read)
        except Exception:
            log.exception("cannot load the ledger of an unreachable home node", home=home)
        load.read.set()
        load.done.set()
        await trio.sleep(CACHE_S)
        with trio.move_on_after(ARCHIVE_CACHE_S):
            while load.jobs is not None and record is not None and self.closed_ledger(home) == record:  # noqa: ASYNC110
                await trio.sleep(CACHE_S)
        del self._loads[home]

    async def _load(self, home: str, has_read: trio.Event) -> HomeService | None:
        rows = None
        try:
            with trio.move_on_after(READ_TIMEOUT_S):
                rows = await self.read(home)
                if rows is None:
                    self.absent.add(home)
                else:
                    self.absent.discard(home)
        except LedgerError as error:
            log.warning("cannot read the ledger of an unreachable home node", home=home, why=str(error))
        has_read.set()
        if rows is None:
            return None
        machine = await load_scheduler(self.config, home, rows)
        machine.mark_as_ledger_copy()
        driver = SchedulerDriver(machine, ledger=None)
        return HomeService(driver, self.images, self.secrets, image_required=False, archive=self.archive)


async def load_scheduler(config: SchedulerConfig, home: str, rows: Content) -> Scheduler:
    """Return a scheduler that holds the jobs of a ledger, for queries only."""
    machine = Scheduler(config, home, node_number(rows), boot_epoch=1, seed=0)
    await trio.to_thread.run_sync(_restore, machine, rows, trio.current_time())
    return machine


def _restore(machine: Scheduler, rows: Content, now: float) -> None:
    """Load a ledger's jobs into `machine`.

    The ledger does not record whether an attempt has started, so every assigned attempt is assumed to be running.
    This includes the attempts on the unreachable host, which count as running until they are declared lost.
    """
    tables = (JOBS, ENVIRONMENTS, META, TASKS, USAGE)
    machine.restore(now, time.time(), {table: rows[table] for table in tables if table in rows})
    started: defaultdict[str, list[Item]] = defaultdict(list)
    for key, task in read_table(rows, TASKS, TaskRecord).items():
        if task.state is State.PENDING and task.node:
            started[task.node].append(Started(AllocationId(*parse_task_key(key), task.attempt)))
    for node, items in started.items():
        for message in encode(items):
            machine.handle(now, MessagesReceived(node, message))

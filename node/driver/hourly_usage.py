"""Record what each user and site uses on this node, hour by hour.

The task sampler's scans supply the usage of running containers. A task's result adds the CPU time since the last scan,
so short tasks count too. The gateway adds the requests that it has served.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from pathlib import Path

import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.containers.runtime.protocol import Usage
from node.driver.hourly_file import KEEP_HOURS, Hour, HourKey, HourlyFile
from scheduler import Scheduler
from scheduler.model.events import ContainerEnded, ContainerEvent, RangeProgressed
from scheduler.model.site import SITE_VARIABLE
from scheduler.model.task import Allocation, AllocationId, Result

HOUR_S = 3600
SAVE_S = 60.0
SITE_KEY_MAX = 64
UNSAVED_MAX = 100_000
"""The number of rows that are retained while the file cannot be written."""

log = logs.get("measuring")


def current_hour() -> int:
    return int(time.time() // HOUR_S)


class HourlyUsage:
    """The hourly usage of one node. `path` is its file."""

    def __init__(self, path: Path, machine: Scheduler) -> None:
        self._file = HourlyFile(path)
        self._machine = machine
        self._unsaved: defaultdict[HourKey, Hour] = defaultdict(Hour)
        self._file_lock = trio.Lock()
        self._started_unix_s = time.time()
        self._scanned_s: float | None = None
        self._owners: dict[str, tuple[str, str]] = {}
        """The user and site of each container in the last scan."""
        self._counters: dict[str, int] = {}
        """The CPU time that has been counted for each running container, also by earlier agents."""
        try:
            self._counters = self._file.counters()
        except OSError as error:
            log.warning("cannot read the hourly usage", path=str(path), why=str(error))

    def on_scan(self, now_s: float, containers: Mapping[str, Usage]) -> None:
        """Count the usage of the running containers since the previous scan."""
        if self._scanned_s is None:  # The past hours of a container that no agent has measured are unknown.
            self._counters = {name: usage.cpu_ns for name, usage in containers.items()} | self._counters
        elapsed_s = 0.0 if self._scanned_s is None else now_s - self._scanned_s
        self._scanned_s = now_s
        hour = current_hour()
        previous_owners, self._owners = self._owners, {}
        for name, usage in containers.items():
            owner = previous_owners.get(name) or self._owner_of(name)
            if owner is None:
                continue
            self._owners[name] = owner
            used = self._unsaved[HourKey(hour, *owner)]
            used.cpu_ns += max(0, usage.cpu_ns - self._counters.get(name, 0))
            used.memory_peak_bytes = max(used.memory_peak_bytes, usage.memory_bytes)
            if name in previous_owners:
                used.memory_kib_s += round((usage.memory_bytes >> 10) * elapsed_s)
            self._counters[name] = max(usage.cpu_ns, self._counters.get(name, 0))

    def _owner_of(self, container: str) -> tuple[str, str] | None:
        allocation = self._machine.live_allocation(AllocationId.parse(container))
        return None if allocation is None else _user_and_site(allocation)

    def observing(self, post: Callable[[ContainerEvent], None]) -> Callable[[ContainerEvent], None]:
        """Return a function that counts the exited tasks in an event before it passes the event to `post`."""

        def count_and_post(event: ContainerEvent) -> None:
            self._count_exits(event)
            post(event)

        return count_and_post

    def _count_exits(self, event: ContainerEvent) -> None:
        if isinstance(event, RangeProgressed):
            user = self._machine.range_owner(event.progress.id)
            for _, result in event.progress.ended if user else ():
                self._add_result((user, ""), result, counted_ns=None)
        elif isinstance(event, ContainerEnded) and (allocation := self._machine.live_allocation(event.id)):
            counted_ns = self._counters.pop(str(event.id), None)
            self._owners.pop(str(event.id), None)
            self._add_result(_user_and_site(allocation), self._machine.annotated_result(event), counted_ns)

    def _add_result(self, owner: tuple[str, str], result: Result, counted_ns: int | None) -> None:
        """Count the rest of a task's usage. `counted_ns` is None if no scan has seen the task."""
        used = self._unsaved[HourKey(current_hour(), *owner)]
        used.kills += result.oom_killed
        if counted_ns is None and result.started_unix_s < self._started_unix_s - SAVE_S:
            return  # It ran in earlier hours.
        used.cpu_ns += max(0, result.cpu_ns - (counted_ns or 0))
        if counted_ns is None or result.oom_killed:
            used.memory_peak_bytes = max(used.memory_peak_bytes, result.memory_peak_bytes)
        if counted_ns is None:
            used.memory_kib_s += round((result.memory_peak_bytes >> 10) * result.run_s)

    def on_request(self, user: str, site: str, received_bytes: int, sent_bytes: int) -> None:
        used = self._unsaved[HourKey(current_hour(), user, site)]
        used.requests += 1
        used.received_bytes += received_bytes
        used.sent_bytes += sent_bytes

    async def run(self) -> None:
        """Save the usage periodically, and when cancelled."""
        try:
            while True:
                await aligned_sleep(SAVE_S)
                await self._save()
        finally:
            await self._save()

    async def read(self, hours: int, user: str, site: str) -> dict[int, Hour]:
        """Return the last hours of a user, of one of the user's sites, or of all users. Raises NodeError."""
        await self._save()
        last = current_hour()
        wanted = range(last - min(hours, KEEP_HOURS) + 1, last + 1)
        try:
            async with self._file_lock:
                return await trio.to_thread.run_sync(self._file.read, wanted, user, site)
        except OSError as error:
            raise NodeError(f"Cannot read the hourly usage on {self._machine.node}: {error}.") from None

    async def _save(self) -> None:
        with trio.CancelScope(shield=True):  # This usage exists nowhere else.
            async with self._file_lock:
                if not self._unsaved:
                    return
                hours, self._unsaved = self._unsaved, defaultdict(Hour)
                for name in self._counters.keys() - self._owners.keys():
                    if self._owner_of(name) is None:
                        del self._counters[name]
                try:
                    await trio.to_thread.run_sync(self._file.add, hours, self._counters.copy(), current_hour())
                except OSError as error:
                    log.warning("cannot write the hourly usage", why=str(error))
                    self._retain(hours)

    def _retain(self, hours: dict[HourKey, Hour]) -> None:
        if len(hours) <= UNSAVED_MAX:
            for key, used in self._unsaved.items():
                hours[key].add(used)
            self._unsaved = defaultdict(Hour, hours)


def _user_and_site(allocation: Allocation) -> tuple[str, str]:
    site = next((value for name, value in allocation.spec.env if name == SITE_VARIABLE), "")
    return allocation.owner, site[:SITE_KEY_MAX]

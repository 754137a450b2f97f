"""Store the power state of each host. `scheduler/model/power.py` defines the record.

The ledger of a sleeping host stays in etcd. If it has unfinished jobs or sites, the host marks it before it sleeps, and
a failover agent manages it. Otherwise the ledger does not change, and other nodes read it there.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from math import inf

from node.store.store import Store
from node.store.tables import Kind, Table
from scheduler.model.power import HostPower, PowerRecordsChanged, PowerRequest, PowerState

POWER = Kind("host-power", HostPower, is_backed_up=False)
BUSY_HOMES = Kind("host-power-homes", bool, is_backed_up=False)
NOTE_KEY = "power"
"""The gossip key under which a host publishes why it cannot sleep yet."""
IN_USE_NOTE = "a client has just used it"
CHANGES_PER_COMMIT = 100


@dataclass(frozen=True)
class PowerFacts:
    """Whether this node has the programs, and why hosts cannot sleep by hand (`duties`) or automatically."""

    has_programs: bool
    duties: Callable[[], dict[str, str]]
    reasons: Callable[[], dict[str, str]]
    stranded_services: Callable[[list[str], tuple[str, ...]], Awaitable[list[str]]]


class PowerRecords:
    def __init__(self, store: Store) -> None:
        self.table = Table(store, POWER)
        self.all: dict[str, HostPower] = {}
        self.off: dict[str, HostPower] = {}
        """The records of the hosts that may be switched off on purpose. Both mappings are updated in place."""
        self.used_s = -inf
        """The monotonic time of the latest change that a client requested through this host."""
        self._busy_homes = Table(store, BUSY_HOMES)
        self.table.subscribe(self._on_records)

    def _on_records(self, changes: Mapping[str, HostPower | None]) -> None:
        for name, record in changes.items():
            self.all.pop(name, None)
            self.off.pop(name, None)
            if record is not None:
                self.all[name] = record
                if record.state.may_be_off:
                    self.off[name] = record

    @property
    def is_available(self) -> bool:
        """Whether hosts can sleep. That needs high availability, for their ledgers and for atomic changes."""
        return self.table.store.has_quorum_writes

    def follow(self, post: Callable[[PowerRecordsChanged], None]) -> None:
        """Pass the records to the scheduler, now and after each change."""
        post(PowerRecordsChanged(dict(self.all)))  # Without any record, this opens a host whose ledger is closed.
        self.table.subscribe(lambda _changes: post(PowerRecordsChanged(dict(self.all))))

    def needs_failover(self, name: str) -> bool:
        """Return whether the ledger of a host had unfinished jobs or sites when it was last checked for a sleep."""
        return bool(self._busy_homes.get(name))

    async def set_needs_failover(self, name: str, *, is_needed: bool) -> None:
        """Raises the errors of `Store.commit`."""
        if is_needed != self.needs_failover(name):
            await self._busy_homes.update(name, lambda _: is_needed or None)

    def is_leaving(self, name: str) -> bool:
        """Return whether a host is about to sleep or is asleep. A reboot does not count."""
        record = self.all.get(name)
        return record is not None and record.state.is_leaving and record.request is not PowerRequest.REBOOT

    def rebooting(self) -> set[str]:
        """Return the hosts whose reboot is pending or in progress, unless they have failed to start."""
        requested = (record for record in self.all.values() if record.request is PowerRequest.REBOOT)
        return {record.name for record in requested if not record.has_failed_to_start}

    def describe_absence(self, name: str, subject: str = "the host") -> str:
        """Return why a host does not respond and what to do, or "" if it should be on."""
        record = self.off.get(name)
        if record is None:
            return ""
        if record.state is PowerState.FAILED:
            return f"{subject} did not wake up: {record.error}. Try again with `fofoca node wake {name}`"
        if record.state is PowerState.STARTING or record.request in (PowerRequest.WAKE, PowerRequest.REBOOT):
            return f"{subject} is starting. Try again when `fofoca node ls` shows it as alive"
        return f"{subject} is asleep. Wake it with `fofoca node wake {name} --wait`"

    async def request(self, names: Iterable[str], add_request: Callable[[HostPower], HostPower]) -> None:
        """Store an operator's request for each host. Raises the errors of `Store.commit`."""

        def changed(name: str, record: HostPower | None) -> HostPower:
            return add_request(record or HostPower(name))

        changes = [self.table.change(name, partial(changed, name)) for name in names]
        for start in range(0, len(changes), CHANGES_PER_COMMIT):
            await self.table.store.commit(*changes[start : start + CHANGES_PER_COMMIT])

    async def forget(self, name: str) -> None:
        """Delete the records of a removed host. Raises the errors of `Store.commit`."""
        if name in self.all:
            await self.table.update(name, lambda _: None)
            await self.set_needs_failover(name, is_needed=False)

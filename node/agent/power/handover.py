"""Hand over what the cluster needs from this host before it is switched off."""

import os
from collections.abc import Awaitable, Callable, Sequence

import trio

from cluster.replication.sleeping_hosts import member_ahead
from node.agent.parts import BaseParts, SchedulerParts
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.driver.power_records import IN_USE_NOTE, NOTE_KEY
from node.host.sessions import has_user_session
from scheduler.model.power import HostPower, PowerRequest, PowerState

INTERVAL_S = 1.0
AWAKE_INTERVAL_S = 5.0
IN_USE_S = 2 * AWAKE_INTERVAL_S
"""How long a client's request keeps a host awake. The host's idle time then starts again."""

log = logs.get("power")


class Handover:
    """Prepares this host for a sleep or a reboot, and gossips what it waits for. Keep `run` running.

    Each of `copiers` stores one kind of content on other hosts, and returns the number of items that it could not.
    """

    def __init__(self, base: BaseParts, parts: SchedulerParts, copiers: Sequence[Callable[[], Awaitable[int]]]) -> None:
        assert base.protection is not None
        self._base = base
        self._parts = parts
        self._ha = base.protection
        self._copiers = copiers
        self._machine = parts.driver.machine
        self._name = base.peers.name
        self._power = base.hosts.power
        self._released: HostPower | None = None
        self._synced_serial = 0
        self._note = ""

    def is_released(self) -> bool:
        """Return whether the handover for the current record is complete."""
        return self._released is not None and self._released == self._power.all.get(self._name)

    async def run(self) -> None:
        while True:
            record = self._power.all.get(self._name)
            if record is None or not record.state.is_leaving:
                self._publish(await self._reason_to_stay_awake())
                await aligned_sleep(AWAKE_INTERVAL_S)
                continue
            try:
                blocker = await self._hand_over(record)
            except NodeError as error:
                blocker = f"the handover failed: {error}"
                log.info("cannot prepare this host for a sleep; retrying", why=str(error))
            self._released = None if blocker else record
            self._publish(blocker)
            await aligned_sleep(INTERVAL_S)

    def _publish(self, note: str) -> None:
        if note != self._note:
            self._note = note
            self._base.gossip.set_state(NOTE_KEY, note[:200].encode() or None)

    async def _reason_to_stay_awake(self) -> str:
        """Return why this host should not sleep automatically. A failover would pause its users' jobs and sessions."""
        machine = self._machine
        if not machine.cluster_settings.power.enabled:
            return ""
        if machine.has_unfinished_batch_jobs():
            return "it is the home node of unfinished jobs"
        if any(entry.node == self._name and not entry.is_finished for entry in self._base.operations.all()):
            return "it runs an operation"
        if machine.cluster_settings.power.keep_sessions and await trio.to_thread.run_sync(has_user_session):
            return "a user has a session or a process on it"
        return IN_USE_NOTE if self._is_in_use() else ""

    def _is_in_use(self) -> bool:
        return trio.current_time() < self._power.used_s + IN_USE_S

    async def _hand_over(self, record: HostPower) -> str:
        """Advance the handover, and return what it waits for, or "" if it is complete."""
        await self._power.set_needs_failover(self._name, is_needed=self._parts.host_removal.has_work())
        if record.state is not PowerState.DRAINING:
            return ""
        if record.request is PowerRequest.NONE and self._is_in_use():
            return IN_USE_NOTE
        if self._machine.allocations():
            return "it has tasks"
        await self._parts.usage_copies.flush()
        if self._synced_serial != record.serial:  # The program may cut the power, and logs and volumes are not synced.
            await trio.to_thread.run_sync(os.sync, abandon_on_cancel=True)
            self._synced_serial = record.serial
        if not await self._base.store.refresh():
            return "the other nodes are unreachable"
        members = {member.node: member.well for member in self._ha.status().members}
        if record.request is PowerRequest.REBOOT:
            return self._reboot_blocker(members) if self._name in members else ""
        if self._name in members:
            return "its etcd member has no replacement yet"
        remaining = sum([await copy() for copy in self._copiers])
        return f"no other host has stored {remaining:,} of its images, files and archives" if remaining else ""

    def _reboot_blocker(self, members: dict[str, bool]) -> str:
        closed_unix_s = {self._name: 0.0}
        for name, record in self._power.all.items():
            if record.state is not PowerState.AWAKE:
                closed_unix_s[name] = 0.0 if record.state.may_be_off else record.since_unix_s
        name = member_ahead(self._name, members, closed_unix_s)
        return f"the etcd member on {name} must be back first" if name else ""

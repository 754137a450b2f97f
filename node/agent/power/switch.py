"""Commit the scheduler's changes to the power records, and run the operator's programs."""

import time
from collections.abc import Callable
from typing import cast

import trio

from node.agent.edges import RunProgram
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError
from node.config.power import PowerSection
from node.containers.runtime.spec import DEFAULT_PATH
from node.driver.driver import SchedulerDriver
from node.driver.host_list import HostList
from scheduler.model.notice import Notice, NoticeKind, format_notice_text
from scheduler.model.power import (
    HostPower,
    PlanPower,
    PowerChange,
    PowerState,
    Program,
    after_program,
)
from scheduler.model.reasons import with_reason

INTERVAL_S = 1.0
UNUSED_INTERVAL_S = 5.0
"""The interval while no host has a record and automatic sleep is off."""
NEEDED_INTERVAL_S = 15.0
"""How often other nodes than the queue leader list the needed hosts. They only use them to order placements."""
COMMITS_AT_ONCE = 8
KILL_MARGIN_S = 0.5
STATE_TEXTS = {
    PowerState.STOPPING: "is being switched off",
    PowerState.STARTING: "is being switched on",
    PowerState.AWAKE: "is awake",
}

log = logs.get("power")


class PowerSwitch:
    """One agent's part in switching hosts. Keep `run` running once the agent is ready for tasks."""

    def __init__(self, programs: PowerSection, hosts: HostList, driver: SchedulerDriver, run: RunProgram) -> None:
        self._programs = {Program.OFF: programs.off_program, Program.ON: programs.on_program}
        self._hosts = hosts
        self._table = hosts.power.table
        self._driver = driver
        self._run = run
        self._commits = trio.CapacityLimiter(COMMITS_AT_ONCE)

    @property
    def has_programs(self) -> bool:
        return all(self._programs.values())

    async def run(self, needed: Callable[[], frozenset[str]], is_released: Callable[[], bool]) -> None:
        """Plan and perform changes until cancelled. See `PlanPower` for the arguments."""
        machine = self._driver.machine
        needed_hosts: frozenset[str] = frozenset()
        needed_due_s = 0.0
        async with trio.open_nursery() as programs:
            while True:
                if not self._hosts.power.all and not machine.cluster_settings.power.enabled:
                    await aligned_sleep(UNUSED_INTERVAL_S)
                    continue
                can_switch = self.has_programs and self._hosts.power.is_available
                if machine.leader == machine.node or trio.current_time() >= needed_due_s:
                    needed_hosts = needed()
                    needed_due_s = trio.current_time() + NEEDED_INTERVAL_S
                plan = PlanPower(time.time(), needed_hosts, is_released(), can_switch)
                async with trio.open_nursery() as commits:
                    for change in cast("list[PowerChange]", self._driver.apply(plan).answer):
                        commits.start_soon(self._commit, change, programs)
                await aligned_sleep(INTERVAL_S)

    async def _commit(self, change: PowerChange, programs: trio.Nursery) -> None:
        name = change.new.name
        is_applied = False

        def swap(stored: HostPower | None) -> HostPower | None:
            nonlocal is_applied
            is_applied = stored == change.old and name not in self._hosts.removed()
            return change.new if is_applied else stored

        try:
            async with self._commits:
                await self._table.update(name, swap)
        except NodeError as error:
            log.info("cannot store the power state of a host; retrying", host=name, why=str(error))
            return
        if is_applied and change.program is not None:
            programs.start_soon(self._run_program, change, change.program)

    async def _run_program(self, change: PowerChange, program: Program) -> None:
        name = change.new.name
        timeout_s = round(change.deadline_s - trio.current_time() - 2 * KILL_MARGIN_S, 1)
        if timeout_s > 0:
            profile = self._hosts.profile(name)
            variables = {"PATH": DEFAULT_PATH, "FOFOCA_NODE_ADDRESS": profile.gossip_address[0] if profile else ""}
            # `timeout` kills the program even if this agent dies. A late program could switch off a host with tasks.
            guard = ["timeout", "--signal=KILL", f"{timeout_s + KILL_MARGIN_S:g}"]
            output = await self._run([*guard, str(self._programs[program]), name], variables, timeout_s)
        else:
            output = "no time was left to run it"
        failure = f"power.{program}_program failed on {self._driver.machine.node}: {output}" if output else ""
        try:
            await self._table.update(
                name, lambda stored: stored and after_program(stored, change, failure, output, time.time())
            )
        except NodeError as error:
            log.warning("cannot store the result of a power program", host=name, result=failure, why=str(error))


def notices_for(old: HostPower | None, new: HostPower) -> list[Notice]:
    """Return the events for a changed record. Every node records them, and a shared key identifies the duplicates."""
    old = old or HostPower(new.name)
    key = f"{new.name} {new.serial} {new.since_unix_s}"
    has_failed = new.state is PowerState.FAILED and new.serial != old.serial
    if has_failed or new.error not in ("", old.error):
        return [Notice(NoticeKind.POWER_FAILED, format_notice_text(new.error), node=new.name, key=key)]
    if new.state is old.state or new.state not in STATE_TEXTS or old.state is PowerState.DRAINING:
        return []
    text = with_reason(STATE_TEXTS[new.state], new.reason)
    by = new.by if old.request else ""
    return [Notice(NoticeKind.POWER_CHANGED, format_notice_text(text), node=new.name, by=by, key=key)]

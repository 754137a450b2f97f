"""The stored power state of a host, and the requests and results that change it.

    awake -> draining -> drained -> stopping -> asleep -> starting -> awake
                                                          starting -> failed -> starting

A host accepts tasks only while it is awake. Two rules guarantee that no host with a task is switched off. Only a host's
own agent changes its state to drained, which it does when it is closed and empty. A stopping host stays closed until
the program that switches it off has reached its deadline. If it still runs then, it may yet go off, so it stays closed
until it has rebooted, an operator wakes it, or the retry time has passed.

Every change is a compare-and-swap of one record. `scheduler/power/` decides the changes.
"""

import enum
from collections.abc import Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from scheduler.model.events import Event
from scheduler.model.formatting import format_duration
from scheduler.model.report import REASON_CHARS_MAX, Report

OUTPUT_CHARS_MAX = 1000
EXCLUDED_REASON = "it is excluded from sleep"


class PowerState(enum.StrEnum):
    AWAKE = "awake"
    DRAINING = "draining"
    """The host accepts no tasks, moves its services and waits for its batch tasks."""
    DRAINED = "drained"
    """The host's agent has confirmed that the host is empty."""
    STOPPING = "stopping"
    """The program that switches the host off may be running."""
    ASLEEP = "asleep"
    STARTING = "starting"
    FAILED = "failed"
    """The host did not start. It is tried again later."""

    @property
    def may_be_off(self) -> bool:
        """Whether the cluster must expect the host to be unreachable."""
        return self not in (PowerState.AWAKE, PowerState.DRAINING)

    @property
    def is_leaving(self) -> bool:
        """Whether the host is asleep, or will be unless it is needed."""
        return self in (PowerState.DRAINING, PowerState.DRAINED, PowerState.STOPPING, PowerState.ASLEEP)


class PowerRequest(enum.StrEnum):
    """An operator's request that is not complete yet."""

    NONE = ""
    SLEEP = "sleep"
    WAKE = "wake"
    REBOOT = "reboot"


class Program(enum.StrEnum):
    OFF = "off"
    ON = "on"


class HostPower(msgspec.Struct, frozen=True, omit_defaults=True):
    """The power record of one host. A host without a record is awake."""

    name: str
    state: PowerState = PowerState.AWAKE
    serial: int = 0
    """The number of changes of `state`."""
    since_unix_s: float = 0.0
    reason: str = ""
    """The cause of the latest sleep or start, such as "idle for 10m"."""
    request: PowerRequest = PowerRequest.NONE
    by: str = ""
    rollout: str = ""
    """The ID that the hosts of one rolling reboot share."""
    at_once: int = 1
    """How many hosts of the rollout may be out of service at a time."""
    report: Report | None = None
    """The host's report when it was drained. `accepting` is false if it was also cordoned."""
    stop_timeout_s: float = 0.0
    """The time that the program had to switch the host off."""
    boot_s: float = 0.0
    """The measured time from the start of the program until the agent was ready, or 0 if it is unknown."""
    failures: int = 0
    """The number of consecutive failures to switch the host on or off."""
    error: str = ""
    """The latest of these failures."""
    output: str = ""
    """The end of the output of the latest program."""
    slept_s: float = 0.0
    """The total duration of the host's earlier sleeps."""

    @property
    def has_failed_to_start(self) -> bool:
        """Whether the host has not returned from a start. No job relies on it while it is tried again."""
        return self.state is PowerState.FAILED or (self.state is PowerState.STARTING and self.failures > 0)

    @property
    def is_still_running(self) -> bool:
        """Whether the host should be asleep, but its agent has reported that it runs."""
        return self.state is PowerState.ASLEEP and bool(self.error)

    @property
    def is_cordoned(self) -> bool:
        """Whether a host that may be off is out of service. Only an operator's request switches such a host on."""
        return self.report is not None and not self.report.accepting

    def total_sleep_s(self, unix_s: float) -> float:
        """Return how long the host has slept, including its current sleep."""
        if self.state is not PowerState.ASLEEP or self.is_still_running:
            return self.slept_s
        return self.slept_s + max(0.0, unix_s - self.since_unix_s)

    def to(self, state: PowerState, unix_s: float, **fields: Any) -> HostPower:
        """Return the record in a new state."""
        slept_s = self.total_sleep_s(unix_s)
        return replace(self, state=state, serial=self.serial + 1, since_unix_s=unix_s, slept_s=slept_s, **fields)

    def to_failed(self, error: str, unix_s: float) -> HostPower:
        """Return the record after a failed start. A reboot stays unfinished, which halts its rollout."""
        request = PowerRequest.NONE if self.request is PowerRequest.WAKE else self.request
        return self.to(PowerState.FAILED, unix_s, request=request, error=error, failures=self.failures + 1)

    def to_still_running(self, unix_s: float) -> HostPower:
        """Return the record of a host that has not gone off in time."""
        error = f"it was still running {format_duration(self.stop_timeout_s)} after the program to switch it off"
        error += f" failed: {self.output}" if self.output else ""
        return self.to(PowerState.ASLEEP, unix_s, error=error, failures=self.failures + 1)

    def to_awake(self, boot_epoch: int, unix_s: float) -> HostPower:
        """Return the record of a host that opens, whether it was switched on or has never been off."""
        request = self.request if self.request is PowerRequest.SLEEP else PowerRequest.NONE
        if self.report is not None and self.report.boot_epoch == boot_epoch:
            error = "" if self.request is PowerRequest.WAKE else self.error
            return self.to(PowerState.AWAKE, unix_s, request=request, error=error, failures=max(1, self.failures))
        boot_s = self.boot_s
        if self.state is PowerState.STARTING and not self.failures:
            latest_s = max(1.0, unix_s - self.since_unix_s)
            boot_s = (boot_s + latest_s) / 2 if boot_s else latest_s
        return self.to(PowerState.AWAKE, unix_s, request=request, boot_s=boot_s, error="", failures=0)


class PowerChange(msgspec.Struct, frozen=True):
    """A decision to replace a host's record with `new`, if the store still has `old` (None for no record).

    The agent that has committed the change then runs `program`. It must not start the program after `deadline_s` on
    its monotonic clock, and must kill the program at that time.
    """

    old: HostPower | None
    new: HostPower
    program: Program | None = None
    deadline_s: float = 0.0


class PowerRecordsChanged(Event, frozen=True, gc=False):
    """The store has these power records. Records that are missing here have been deleted."""

    records: Mapping[str, HostPower]


class PlanPower(Event, frozen=True, gc=False):
    """Return the list of `PowerChange` that this agent must attempt now. Every agent sends this about once a second."""

    unix_s: float
    needed: frozenset[str] = frozenset()
    """The hosts that must not sleep automatically, and are woken if they do. Only the queue leader reads this."""
    is_released: bool = True
    """Whether this host holds nothing that the cluster needs while it is off."""
    can_switch: bool = True
    """Whether this agent has both programs, in a highly available cluster."""


def requested(
    record: HostPower, request: PowerRequest, by: str, reason: str = "", rollout: str = "", at_once: int = 1
) -> HostPower:
    """Return the record with an operator's request, which replaces an earlier one."""
    if record.is_still_running and request is not PowerRequest.WAKE:
        record = replace(record, state=PowerState.DRAINED)  # The program runs again.
    return replace(record, request=request, by=by, reason=reason[:REASON_CHARS_MAX], rollout=rollout, at_once=at_once)


def after_program(record: HostPower, change: PowerChange, error: str, output: str, unix_s: float) -> HostPower:
    """Return the current record with the result of a change's program. `error` is "" if the program succeeded.

    A stopping host stays closed after an error, because the program may still have had its effect.
    """
    if record.serial != change.new.serial:
        return record
    record = replace(record, output=output[-OUTPUT_CHARS_MAX:], error=error)
    if error and record.state is PowerState.STARTING:
        return record.to_failed(error, unix_s)
    return record

"""The status of a host, and of the home with the same name.

A host is a machine with a disk, keys and containers. A home is a ledger of jobs. After a failover, an agent on another
host holds the home, and gossips under the failed host's name. A member's gossip state therefore describes the home.
"""

import enum
from typing import NamedTuple

STATES = ("alive", "suspect", "down", "failed", "left")
"""The gossip states, as the API names them."""
SLEEP_STATES = ("asleep", "starting")
"""The API's additional states for a host that was switched off on purpose."""
REACHABLE_STATES = ("alive", "suspect")


class Condition(enum.StrEnum):
    RUNNING = "running"
    STOPPED = "stopped"
    """The agent does not run, but the host's containers may."""
    FAILED = "failed"
    ASLEEP = "asleep"
    """The host was switched off on purpose, and has not returned yet."""
    REMOVED = "removed"
    """The host was removed or forgotten. After a restore, this includes the hosts of the former cluster."""


class HomeStatus(NamedTuple):
    state: str
    """The gossip state of the agent that holds the home, or "" if it is unknown."""
    holder: str
    """The host on which that agent runs. It is "" until a failover agent's first report."""

    @property
    def is_reachable(self) -> bool:
        return self.state in REACHABLE_STATES

    @property
    def is_gone(self) -> bool:
        """Whether no response is likely, so that a caller should not wait long."""
        return self.state in ("failed", "left")


class HostStatus(NamedTuple):
    condition: Condition
    state: str
    """The state that the API shows, in which `left` means stopped or removed. It is "" for an unknown host."""
    is_taken_over: bool
    """Whether a failover agent uses the host's name. That agent has nothing from the host's disk."""

    @property
    def is_running(self) -> bool:
        return self.condition is Condition.RUNNING

    @property
    def is_removed(self) -> bool:
        return self.condition is Condition.REMOVED

    @property
    def is_asleep(self) -> bool:
        return self.condition is Condition.ASLEEP

    @property
    def responds(self) -> bool:
        """Whether the machine responds to probes, even if its agent has crashed."""
        return self.is_running or self.state == "down"


def host_status(name: str, home: HomeStatus, *, is_removed: bool, sleep_state: str = "") -> HostStatus:
    """Derive a host's status from that of its home, and from the record of its removal.

    `sleep_state` is the state to show unless the host's agent runs, if the host may be switched off on purpose.
    """
    is_taken_over = home.holder != name
    state = home.state
    if is_taken_over:
        state = "left" if is_removed or state == "left" else "failed"
    if sleep_state and state != "alive":
        return HostStatus(Condition.ASLEEP, sleep_state, is_taken_over)
    if state in REACHABLE_STATES:
        condition = Condition.RUNNING
    elif is_removed or not state:
        condition = Condition.REMOVED
    elif state == "failed":
        condition = Condition.FAILED
    else:
        condition = Condition.STOPPED
    return HostStatus(condition, state, is_taken_over)

"""The operator's programs that switch simulated hosts off and on."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

import trio

from tests.simulation.edges.process import acting_as, current_host

CONFIG = {"power": {"off_program": "/sbin/host-off", "on_program": "/sbin/host-on"}}
"""The configuration of a host that has both programs."""
PROGRAM_S = 0.5


@dataclass
class PowerSupply:
    """The behaviour of the programs in one cluster, and the record of their effects."""

    boot_s: float = 20.0
    shutdown_s: float = 0.0
    """How long a host takes to shut down in order. With 0, its power is cut."""
    faults: dict[tuple[str, str], str] = field(default_factory=dict)
    """By "off" or "on" and host: "fail", "hang", or "ignore" for a program that succeeds without an effect."""
    sessions: set[str] = field(default_factory=set)
    """The hosts on which a user is logged in."""
    calls: list[tuple[str, str]] = field(default_factory=list)
    killed: list[str] = field(default_factory=list)
    """The containers that were running when their host was switched off."""


async def run_power_program(command: Sequence[str], _variables: Mapping[str, str], timeout_s: float) -> str:
    cluster = current_host().cluster
    supply = cluster.power
    *_, program, name = command
    action = program.rpartition("-")[2]
    supply.calls.append((action, name))
    fault = supply.faults.get((action, name))
    with trio.move_on_after(timeout_s) as waiting:
        await trio.sleep(math.inf if fault == "hang" else PROGRAM_S)
    if waiting.cancelled_caught:
        return f"no result after {timeout_s:g} s"
    if fault:
        return "the controller does not respond (exit code 1)" if fault == "fail" else ""
    host = cluster.hosts[name]

    def cut_power() -> None:
        supply.killed += [container.spec.name for container in host.workloads.running()]
        host.power_cut()

    with acting_as(None):
        now_s = cluster.clock.now_s
        if action == "off":
            if supply.shutdown_s:
                cluster.clock.call_at(now_s, host.stop)
            cluster.clock.call_at(now_s + supply.shutdown_s, cut_power)
        elif not host.is_powered:
            cluster.clock.call_at(now_s + supply.boot_s, host.start)
    return ""

"""Measure the CPU time of simulated gossip state machines and of real datagrams, for `scale.py`."""

import socket
import time
from collections.abc import Callable
from typing import Any

import trio

from sim.gossip.world import GossipWorld, SimNode


class Meter:
    """Accumulates the CPU time of measured calls."""

    def __init__(self) -> None:
        self.spent_s = 0.0

    def run(self, call: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function and add its CPU time to `spent_s`."""
        began_s = time.process_time()
        result = call(*arguments)
        self.spent_s += time.process_time() - began_s
        return result


class TimedNode(SimNode):
    """A gossip node that measures the CPU time of its state machine."""

    meter: Meter

    def call(self, handler: Callable[..., Any], *arguments: Any) -> None:
        """Pass an input to the state machine and measure its CPU time."""
        super().call(lambda now, *given: self.meter.run(handler, now, *given), *arguments)

    def _run_timer(self) -> None:
        if self.running and (due_s := self.machine.next_timer()) is not None:
            if due_s <= self.world.kernel.now:
                self.perform(self.meter.run(self.machine.handle_timer, self.world.kernel.now))
            else:
                self._arm_timer()


class TimedWorld(GossipWorld):
    """A gossip cluster of `TimedNode`s."""

    meter = Meter()

    def add(self, name: str) -> SimNode:
        """Add a node without booting it."""
        number = len(self.nodes) + 1
        node = self.nodes[name] = TimedNode(self, name, (f"10.0.{number // 250}.{number % 250 + 1}", 7946))
        node.meter = self.meter
        return node


async def datagram_cost_s(count: int = 10_000) -> float:
    """Return the CPU time needed to send, await and receive one datagram on loopback, as an agent does."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        udp.setblocking(False)
        address = udp.getsockname()
        data = bytes(500)
        began_s = time.process_time()
        for _ in range(count):
            udp.sendto(data, address)
            await trio.lowlevel.wait_readable(udp)
            udp.recvfrom(1201)
    return (time.process_time() - began_s) / count

"""Makes a lab's nodes reachable from this machine's shell and browser, though their addresses exist only in namespaces.

Node N answers at 127.78.LAB.N, with the ports that it has inside; LAB is the first number that no other lab holds.
Loopback addresses are nobody else's, so what is meant for a lab, a token above all, never leaves the machine. A node
sees such connections come from itself at 127.0.0.1: its request door takes them for the public's. One process for a
lab: `lab down` finds it as it finds the nodes' first processes (cleanup.py).

    python -m node.lab.relay DATA_FOLDER NODES      prints the addresses' common part once they are bound, and returns
"""

from __future__ import annotations

import os
import socket
import sys
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path

import trio

from node.lab import layout
from node.lab.host_process import detach, enter_network, set_network

LABS_MAX = 256
BACKLOG = 64
PORTS = (layout.API_PORT, layout.GATEWAY_PORT)
CONNECT_TIMEOUT_S = 10.0

Listeners = dict[tuple[int, int], socket.socket]
"""By a node's number and port."""


def bind(nodes: int) -> tuple[str, Listeners]:
    """Take the first free addresses, all or none; OSError if every lab's are taken."""
    last_error: OSError | None = None
    for lab in range(LABS_MAX):
        prefix = f"{layout.LOOPBACKS}.{lab}"
        try:
            return prefix, _bind_all(prefix, nodes)
        except OSError as error:
            last_error = error
    raise last_error or OSError("No loopback address is free.")


def _bind_all(prefix: str, nodes: int) -> Listeners:
    with ExitStack() as taken:
        listeners: Listeners = {}
        for number in range(1, nodes + 1):
            for port in PORTS:
                listener = listeners[number, port] = taken.enter_context(socket.socket())
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                listener.bind((f"{prefix}.{number}", port))
                listener.listen(BACKLOG)
        taken.pop_all()
    return listeners


def socket_inside(number: int, original_netns: int) -> socket.socket:
    """Make a socket of a node's network; `own`: this process's, to which it returns. OSError if the node is off."""
    enter_network(layout.namespace(layout.node_name(number)))
    try:
        inside = socket.socket()
        inside.setblocking(False)
        return inside
    finally:
        set_network(original_netns)


async def _serve(listeners: Listeners) -> None:
    original_netns = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    async with trio.open_nursery() as nursery:
        for (number, port), listener in listeners.items():
            accepting = trio.SocketListener(trio.socket.from_stdlib_socket(listener))
            nursery.start_soon(trio.serve_listeners, partial(_relay, number, port, original_netns), [accepting])


async def _relay(number: int, port: int, original_netns: int, outside: trio.SocketStream) -> None:
    """Carry bytes both ways until both sides have ended, or one has broken off."""
    with suppress(OSError, trio.BrokenResourceError, trio.ClosedResourceError, trio.TooSlowError):
        inner = trio.socket.from_stdlib_socket(socket_inside(number, original_netns))
        with inner:
            await inner.bind(("127.0.0.1", 0))
            with trio.fail_after(CONNECT_TIMEOUT_S):
                await inner.connect((layout.underlay_address(number), port))
            inside = trio.SocketStream(inner)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(_copy, outside, inside, nursery.cancel_scope)
                nursery.start_soon(_copy, inside, outside, nursery.cancel_scope)


async def _copy(source: trio.SocketStream, target: trio.SocketStream, both: trio.CancelScope) -> None:
    try:
        async for data in source:
            await target.send_all(data)
        await target.send_eof()
    except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
        both.cancel()


def main(_data: Path, nodes: int) -> int:
    """Bind, then serve in a process of its own until it is killed."""
    try:
        prefix, listeners = bind(nodes)
    except OSError as error:
        sys.stderr.write(f"{error.strerror or error}\n")
        return 1
    if os.fork():
        print(prefix)
        return 0
    detach()
    trio.run(_serve, listeners)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))

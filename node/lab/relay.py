"""Make a lab's nodes reachable from this machine's shell and browser, although their addresses exist only in
namespaces.

Node N is available at 127.78.LAB.N on its usual ports. LAB is the first number that no other lab uses. Loopback
addresses ensure that traffic for a lab, and above all its token, never leaves the machine. A node sees these
connections as coming from its own 127.0.0.1, so its gateway treats them as public requests.

One relay process runs per lab, and `lab down` finds it in the same way as the host processes. The command prints the
addresses' common prefix once they are bound, and returns:

    python -m node.lab.relay DATA_DIRECTORY NODES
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
"""Listening sockets by node number and port."""


def bind(nodes: int) -> tuple[str, Listeners]:
    """Bind all addresses under the first free prefix. Raises OSError if no prefix is free."""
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
    """Create a socket in a node's network namespace, and then return to the namespace `original_netns`.

    Raises OSError if the node is powered off.
    """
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
    """Copy bytes in both directions until both sides have closed or one has failed."""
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
    """Bind the addresses, and then serve in a detached process until it is killed."""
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

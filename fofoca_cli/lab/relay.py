"""Make a lab's nodes reachable from this machine's shell and browser, although their addresses exist only in
namespaces.

Node N is available at 127.78.LAB.N on its usual ports. LAB is the first number that no other lab uses. Loopback
addresses ensure that traffic for a lab, and above all its token, never leaves the machine. A node sees connections
to its API and gateway as coming from its own 127.0.0.1, so the gateway treats them as public requests.

Published ports and the ingress are relayed while a node has them. Those of services and the ingress are also available
at the shared address 127.78.LAB.254, which acts as a load balancer in front of all nodes.

One relay process runs per lab, and `lab down` finds it in the same way as the host processes. The command prints the
addresses' common prefix once they are bound, and returns:

    python -m fofoca_cli.lab.relay DATA_DIRECTORY NODES
"""

import os
import resource
import socket
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import trio

from fofoca_cli.lab import layout, state
from fofoca_cli.lab.forwarding import Forwarder, Node, socket_type
from fofoca_cli.lab.host_process import detach
from fofoca_cli.lab.node_ports import Port, Use

LABS_MAX = 256
BACKLOG = 128
PORTS = (layout.API_PORT, layout.GATEWAY_PORT)
SHARED = 254
"""The last byte of the shared address."""
POLL_S = 0.5
POLL_PER_NODE_S = 0.01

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
    with ExitStack() as undo:
        listeners: Listeners = {}
        for number in range(1, nodes + 1):
            for port in PORTS:
                listeners[number, port] = undo.enter_context(_listen(f"{prefix}.{number}", Port(port)))
        undo.pop_all()
    return listeners


def _listen(address: str, port: Port) -> socket.socket:
    with ExitStack() as undo:
        listener = undo.enter_context(socket.socket(type=socket_type(port)))
        is_stream = port.protocol == "tcp"
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, is_stream)
        listener.bind((address, port.number))
        if is_stream:
            listener.listen(BACKLOG)
        undo.pop_all()
    return listener


class PublishedPorts:
    """The machine's listeners for the ports that the nodes currently publish."""

    def __init__(self, prefix: str, nodes: list[Node], nursery: trio.Nursery) -> None:
        self._prefix = prefix
        self._nodes = nodes
        self._nursery = nursery
        self._forwarders: dict[tuple[int, Port], Forwarder] = {}
        self._shared_numbers: dict[Port, int] = {}
        """The number that each port last had on the shared address, so that a URL survives a service's restart."""
        self._recorded: dict[str, str] | None = None

    def reconcile(self) -> None:
        """Open and close listeners, and record the shared ones. The next call retries whatever fails."""
        wanted = self._wanted()
        for key in self._forwarders.keys() - wanted.keys():
            self._forwarders.pop(key).close()
        for (host, port), nodes in wanted.items():
            if (host, port) in self._forwarders:
                self._forwarders[host, port].nodes = nodes
                continue
            with suppress(OSError):
                if host == SHARED:
                    listener = self._listen_shared(port)
                else:
                    listener = _listen(f"{self._prefix}.{host}", port)
                forwarder = self._forwarders[host, port] = Forwarder(port, nodes)
                self._nursery.start_soon(forwarder.serve, listener, self._nursery)
        with suppress(OSError):
            self._record()

    def _wanted(self) -> dict[tuple[int, Port], list[Node]]:
        """Return the nodes behind each listener, by the last byte of its address and its port."""
        wanted: dict[tuple[int, Port], list[Node]] = {}
        for node in self._nodes:
            node.refresh()
            for port, use in node.ports.items():
                wanted[node.number, port] = [node]
                if use is not Use.TASK:
                    wanted.setdefault((SHARED, port), []).append(node)
        return wanted

    def _listen_shared(self, port: Port) -> socket.socket:
        address = f"{self._prefix}.{SHARED}"
        try:
            listener = _listen(address, port._replace(number=self._shared_numbers.get(port, port.number)))
        except OSError:  # A program of the machine has this port on all addresses, so take any free port.
            listener = _listen(address, port._replace(number=0))
        self._shared_numbers[port] = listener.getsockname()[1]
        return listener

    def _record(self) -> None:
        shared_ports = sorted(port for host, port in self._forwarders if host == SHARED)
        addresses = {str(port): f"{self._prefix}.{SHARED}:{self._shared_numbers[port]}" for port in shared_ports}
        if addresses != self._recorded:
            state.store_relayed_ports(addresses)
            self._recorded = addresses


async def _serve(prefix: str, listeners: Listeners) -> None:
    nodes: list[Node] = []
    async with trio.open_nursery() as nursery:
        published = PublishedPorts(prefix, nodes, nursery)
        while True:
            # `lab add-node` creates a node's configuration file.
            while (number := len(nodes) + 1, PORTS[0]) in listeners or layout.config_path(number).exists():
                nodes.append(Node(number))
                for port in PORTS:
                    with suppress(OSError):  # The node stays reachable through `lab exec`.
                        listener = listeners.get((number, port)) or _listen(f"{prefix}.{number}", Port(port))
                        nursery.start_soon(Forwarder(Port(port), nodes[-1:]).serve, listener, nursery)
            published.reconcile()
            await trio.sleep(POLL_S + POLL_PER_NODE_S * len(nodes))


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
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    trio.run(_serve, prefix, listeners)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), int(sys.argv[2])))

"""Forward the DNS queries of an online lab's nodes to the machine's servers.

slirp4netns has its own forwarder, but that uses only the first IPv4 server. This process listens in the fabric's
namespace and sends from the machine's, so it also reaches servers on loopback and on IPv6. `lab down` finds it by its
argument. The command returns once it listens:

    python -m fofoca_cli.lab.dns_relay DATA_DIRECTORY
"""

import os
import socket

import trio

from fofoca_cli.lab import layout
from fofoca_cli.lab.host_process import detach, enter_network, set_network
from node.network.dns import messages
from node.network.dns.forwarder import Forwarder
from node.network.dns.server import DnsServer, HostNameservers, open_sockets

QUERIES_MAX = 256


class DnsRelay(DnsServer):
    """Forwards every query, with failover among the servers in the machine's current resolv.conf."""

    def __init__(self) -> None:
        self._servers = HostNameservers(())
        self._forwarder = Forwarder()
        self._slots = trio.CapacityLimiter(QUERIES_MAX)

    async def resolve(self, message: bytes, source: str, bytes_max: int) -> bytes | None:
        question = messages.parse(message)
        if question is None or not self._slots.available_tokens:
            return None
        if question.error_code:
            return messages.build_response(question, question.error_code)
        is_tcp = bytes_max > messages.DATAGRAM_BYTES_MAX
        async with self._slots:
            response = await self._forwarder.forward(self._servers(), message, tcp=is_tcp)
        return response or messages.build_response(question, messages.SERVER_FAILED)


async def _serve(sockets: list[socket.socket]) -> None:
    async with trio.open_nursery() as nursery:
        DnsRelay().serve(sockets, nursery, nursery)


def main() -> None:
    machine_namespace_fd = os.open("/proc/self/ns/net", os.O_RDONLY)
    enter_network(layout.fabric())
    sockets = open_sockets([layout.ROUTER_ADDRESS])
    set_network(machine_namespace_fd)
    os.close(machine_namespace_fd)
    if os.fork() == 0:
        detach()
        trio.run(_serve, sockets)


if __name__ == "__main__":
    main()

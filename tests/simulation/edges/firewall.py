"""The firewall of a simulated host: its routes, service backends, isolation sets and packet queue.

The sets outlive the agent, as the kernel's do. `tests/end_to_end/test_address_reuse.py` tests the real rules.
"""

import itertools
import re
from collections import deque
from collections.abc import Callable
from ipaddress import ip_network

import trio

from cluster.address_book import is_within
from node.network.host_networks import AGENTS_PROTOCOL, HostRoute
from node.network.nftables import Script
from node.network.packet_queue import HeldPacket
from node.network.separation_rules import GROUPS_MAX
from node.network.set_elements import ElementChange
from tests.simulation.edges.clock import Waiter
from tests.simulation.edges.process import current_host, current_process
lazy from tests.simulation.host import Host

SETS = ("owner4", "peers4", "cleared4", "fenced4", "guarded4", "retired4", "delegated4", "misrouted4")
SETS += ("accounts", "open4", "reachable4", "opened4", "peer_gateways4")
SETS += tuple(
    map("".join, itertools.product(("", "listed_"), ("first_group", "next_group", "admitted", "refused"), "46"))
)
UIDS = {"ana": 2001, "ben": 3_000_000_000, "eve": 2003}
"""The users who have an account on every host."""
_COMMAND = re.compile(rf"^(add|delete) element inet \w+ ({'|'.join(SETS)}) {{ (.+?)(?: : ([\w:]+))? }}$", re.MULTILINE)
_SERVICE_CHAIN = re.compile(r"^(?:flush chain|add rule) inet \w+ addresses_(\w+)(.*)$", re.MULTILINE)
_PORT_CHAIN = re.compile(r"^(?:flush chain|add rule) inet \w+ services_tcp_+(\d+)(.*)$", re.MULTILINE)
_TASK_PORT = re.compile(r"^(add|delete) element inet \w+ published4 { tcp \. (\d+) : ([\d.]+)", re.MULTILINE)


def separates(sets: dict[str, dict[str, str]], source: str, destination: str, prefix: str = "") -> bool:
    """Return whether the chains of `separation_rules.py` drop a packet, given the elements of each set as text."""
    version = 6 if ":" in source else 4
    group = sets[f"{prefix}first_group{version}"].get(source, "0:0")
    for _ in range(GROUPS_MAX):
        if f"{group} . {destination}" in sets[f"{prefix}refused{version}"]:
            return True
        if group == "0:0" or f"{group} . {destination}" in sets[f"{prefix}admitted{version}"]:
            return False
        group = sets[f"{prefix}next_group{version}"][f"{group} . {source}"]
    return group != "0:0"


class Firewall:
    def __init__(self, on_change: Callable[[], None]) -> None:
        self.on_change = on_change
        self.backends: dict[str, list[str]] = {}
        """The instances' addresses for each service address."""
        self.service_ports: dict[int, list[tuple[str, int]]] = {}
        """The backends of each TCP port that a service publishes."""
        self.task_ports: dict[int, str] = {}
        """The address of the local container behind each TCP port."""
        self._routes: dict[str, str] = {}
        self.queue: Queue | None = None
        self._sets: dict[str, dict[str, str]] = {name: {} for name in SETS}
        self._has_fences = False
        self._checks_accounts = False

    def run(self, script: Script) -> None:
        current_process()
        self.on_change()
        if isinstance(script, ElementChange):
            for action, elements in (("delete", script.deleted), ("add", script.added)):
                for family, name, key, data in elements:
                    if family == "inet" and name in SETS:
                        self._change(action, name, key.text, data.text if data else "")
            return
        if "delete table bridge" in script:
            self._sets = {name: {} for name in SETS}
            self._has_fences = "chain enforce" in script
            self._checks_accounts = "chain account_enforce" in script
            self.backends = {}
            self.service_ports = {}
            self.task_ports = {}
        for command in _COMMAND.findall(script):
            self._change(*command)
        for chain, rule in _SERVICE_CHAIN.findall(script):
            self.backends[chain.replace("_", ".")] = re.findall(r" : ([\d.]+)", rule)
        for port, rule in _PORT_CHAIN.findall(script):
            backends = re.findall(r" : ([\d.]+) \. (\d+)", rule)
            self.service_ports[int(port)] = [(address, int(target_port)) for address, target_port in backends]
        for action, port, address in _TASK_PORT.findall(script):
            if action == "add":
                self.task_ports[int(port)] = address
            else:
                self.task_ports.pop(int(port), None)

    def change_routes(self, lines: list[str]) -> None:
        self.on_change()
        for _, action, pool, _, via, *_ in map(str.split, lines):
            if action == "del":
                del self._routes[pool]
            else:
                self._routes[pool] = via

    def host_routes(self) -> list[HostRoute]:
        protocol = str(AGENTS_PROTOCOL)
        return [HostRoute(ip_network(pool), "eth0", via, protocol, False) for pool, via in self._routes.items()]

    def has_route(self, destination: str) -> bool:
        return is_within(destination, self._routes)

    def _change(self, action: str, name: str, key: str, data: str) -> None:
        if action == "add":
            self._sets[name][key] = data
        else:
            self._sets[name].pop(key, None)

    def separates(self, source: str, destination: str) -> bool:
        return separates(self._sets, source, destination)

    def lets_host_in(self, host: str, destination: str) -> bool:
        """Return whether another host can connect, as it does for published ports and the gateway."""
        return f"{host} . {destination}" not in self._sets["misrouted4"]

    def lets_account_out(self, user: str, destination: str) -> bool:
        uid = UIDS[user]
        is_local_owner = f"{self._sets['owner4'].get(destination)} . {uid}" in self._sets["accounts"]
        is_open = destination in self._sets["open4"] or destination in self._sets["opened4"]
        is_remote_owner = f"{uid} . {destination}" in self._sets["reachable4"]
        return not self._checks_accounts or is_local_owner or is_remote_owner or is_open

    def lets_out(self, source: str, destination: str) -> bool:
        if destination in self._sets["guarded4"] and separates(self._sets, source, destination, "listed_"):
            return False
        return self._lets_owner_out(source, destination)

    def _lets_owner_out(self, source: str, destination: str) -> bool:
        if self._has_fences and destination in self._sets["guarded4"]:
            return self._cleared_mark(destination) is not None and self._admits(source, destination)
        return self._is_unfenced(source, destination)

    def lets_in(self, source: str, destination: str) -> bool:
        is_delegated = f"{self._cleared_mark(source)} . {destination}" in self._sets["delegated4"]
        is_checked = source in self._sets["peer_gateways4"] and self._is_unfenced(destination, source)
        return is_delegated or is_checked or self._lets_held_packet_in(source, destination)

    def _lets_held_packet_in(self, source: str, destination: str) -> bool:
        if f"{self._cleared_mark(source)} . {destination}" in self._sets["retired4"]:
            return False
        if separates(self._sets, source, destination, "listed_"):
            return False
        return self._lets_owner_out(destination, source) and self._admits(destination, source)

    def _cleared_mark(self, remote: str) -> str | None:
        return next((mark for pool, mark in self._sets["cleared4"].items() if is_within(remote, [pool])), None)

    def _is_unfenced(self, local: str, remote: str) -> bool:
        mark = self._cleared_mark(remote)
        return not self._has_fences or (mark is not None and f"{mark} . {local}" not in self._sets["fenced4"])

    def _admits(self, local: str, remote: str) -> bool:
        return f"{self._sets['owner4'].get(local)} . {remote}" in self._sets["peers4"]

    async def passes(self, check: Callable[[str, str], bool], source: str, destination: str) -> bool:
        if not check(source, destination) and self.queue is not None:
            await self.queue.hold(source, destination)
            if check == self.lets_in:
                return self._lets_held_packet_in(source, destination)
        return check(source, destination)


class Queue:
    """Takes the place of `PacketQueue`."""

    number = 1

    def __init__(self) -> None:
        self._firewall = current_host().firewall
        self._firewall.queue = self
        self._ids = itertools.count()
        self._unread: deque[HeldPacket] = deque()
        self._readable = Waiter()
        self._released: dict[int, trio.Event] = {}
        current_process().resources[self] = self.close

    def close(self) -> None:
        if self._firewall.queue is self:
            self._firewall.queue = None
        for event in self._released.values():
            event.set()

    async def hold(self, source: str, destination: str) -> None:
        packet = HeldPacket(next(self._ids), source, destination)
        self._released[packet.id] = trio.Event()
        self._unread.append(packet)
        self._readable.wake()
        await self._released[packet.id].wait()

    async def receive(self) -> HeldPacket:
        while not self._unread:
            await self._readable.wait()
        return self._unread.popleft()

    def release(self, packet: HeldPacket) -> None:
        self._released.pop(packet.id).set()


async def send_packet(sender: Host, source: str, receiver: Host, destination: str) -> bool:
    """Return whether a packet passes both firewalls. Partitions do not stop it, since they may affect only agents."""
    if sender.firewall.separates(source, destination):
        return False
    if not await sender.firewall.passes(sender.firewall.lets_out, source, destination):
        return False
    if receiver.firewall.separates(source, destination):
        return False
    return await receiver.firewall.passes(receiver.firewall.lets_in, source, destination)


async def send_as_account(sender: Host, user: str, receiver: Host, destination: str) -> bool:
    """Return whether the packet of a host's account reaches a container."""
    firewall = sender.firewall
    if sender is receiver:
        return firewall.lets_account_out(user, destination)
    if not await firewall.passes(lambda *_: firewall.lets_account_out(user, destination), sender.address, destination):
        return False
    return await receiver.firewall.passes(receiver.firewall.lets_in, gateway_of(sender), destination)


def gateway_of(host: Host) -> str:
    return str(ip_network(host.config.runtime.address_pool)[1])


SUBSTITUTES = {
    "node.network.owner_accounts:uid_of": lambda name: UIDS.get(name),
    "node.network.nftables:Nftables": lambda: current_host().firewall,
    "node.network.packet_queue:PacketQueue": Queue,
    "node.network.routes:apply": lambda lines: current_host().firewall.change_routes(lines),
    "node.network.host_networks:host_routes": lambda **_: current_host().firewall.host_routes(),
}

"""Packets must not pass by a state that changed while they were in transit. The kernel evaluates the rules."""

import shutil
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.root, pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")]
LINKS = """
mount -t tmpfs tmpfs /run
echo 1 >/proc/sys/net/ipv4/ip_forward
for side in 1 2; do
    ip netns add side$side
    ip link add ff$side type veth peer name eth0 netns side$side
    ip address add 10.77.$side.1/24 dev ff$side
    ip link set ff$side up
    ip -n side$side address add 10.77.$side.2/24 dev eth0
    ip -n side$side link set eth0 up
    ip -n side$side route add default via 10.77.$side.1
done
exec "$@"
"""
"""Creates a local container on side 1, and another node's container on side 2."""
NODE = """
import ctypes, socket, trio
from cluster.address_book import Admitted, Cleared, Delegated, Guarded, Scope
from node.network.nftables import Nftables
from node.network.packet_queue import PacketQueue
from node.network.pools import AddressRange
from node.network.records import Attachment, Interface
from node.network.remote_rules import QUEUE_CHAIN, entries_changed, queue_rule
from node.network.rules import RuleContext, all_rules
from node.network.bridges import RulesRefused
from node.network.separation_rules import LISTED, SeparationSets, from_scopes

def socket_on(side, kind):
    with open("/proc/self/ns/net") as own, open(f"/run/netns/side{side}") as other:
        assert ctypes.CDLL(None).setns(other.fileno(), 0) == 0
        created = socket.socket(type=kind)
        assert ctypes.CDLL(None).setns(own.fileno(), 0) == 0
    created.bind((f"10.77.{side}.2", 7000))
    return created

pools = ("10.77.1.0/24", "10.77.2.0/24")
ranges = (AddressRange.parse(pools[0]),)
context = RuleContext("fofoca", ("ff1",), ranges, range(1024, 2048), routed=True, has_fences=True, pools4=pools)
container = Attachment("1.0.1", "ana", 100_000, (Interface("", "ffa", "10.77.1.2", "", "02:00:00:00:00:02"),))
tables = Nftables()
tables.run(all_rules(context, [container], [Cleared(7, pools[1])]))
add = lambda entry: tables.run(entries_changed("fofoca", (), [entry]))
"""
QUEUE = """
queue = PacketQueue()
try:
    tables.run(queue_rule("fofoca", queue.number))
except RulesRefused:
    queue.add_xtables_rule("fofoca", QUEUE_CHAIN)
server, client = socket_on(1, socket.SOCK_DGRAM), socket_on(2, socket.SOCK_DGRAM)
"""
HELD_PACKET = """
client.sendto(b"unguarded", server.getsockname())
packet = trio.run(queue.receive)
add(Delegated(7, "10.77.1.2"))
queue.release(packet)
client.sendto(b"guarded", server.getsockname())
print(server.recv(20).decode())
"""
PROJECTS = """
listed = SeparationSets({})

def list_remote_task(project):
    global listed
    scopes = {("ana", "10.77.1.2"): Scope("shop", (), True), ("ana", "10.77.2.2"): Scope(project, (), True)}
    previous, listed = listed, SeparationSets(from_scopes(scopes), listed)
    tables.run(listed.change_from(previous, "fofoca", LISTED))

def send_held_packets(sender, receiver):
    for project in ("blog", "shop"):
        sender.sendto(project.encode(), receiver.getsockname())
        packet = trio.run(queue.receive)
        list_remote_task(project)
        add(Admitted(100_000, "10.77.2.2"))
        queue.release(packet)
    print(receiver.recv(20).decode())

send_held_packets(client, server)
add(Guarded("10.77.2.2"))
list_remote_task("blog")
send_held_packets(server, client)
add(Delegated(7, "10.77.1.2"))
list_remote_task("blog")
client.sendto(b"delegated", server.getsockname())
print(server.recv(20).decode())
"""
ESTABLISHED = """
client, server = socket_on(1, socket.SOCK_STREAM), socket_on(2, socket.SOCK_STREAM)
server.listen()
client.connect(server.getsockname())
connection, _ = server.accept()
add(Guarded("10.77.2.2"))
client.send(b"admitted")
connection.settimeout(0.1)
try:
    connection.recv(20, socket.MSG_PEEK)
except TimeoutError:
    print("blocked")
add(Admitted(100_000, "10.77.2.2"))
connection.settimeout(None)
print(connection.recv(20).decode())
"""


def output_of(scenario):
    command = ["unshare", "--net", "--mount", "sh", "-ec", LINKS, "sh", sys.executable, "-c", NODE + scenario]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


def test_held_packet_is_not_accepted_by_a_later_delegation():
    assert output_of(QUEUE + HELD_PACKET) == ["guarded"]


def test_packet_between_projects_is_held_and_then_judged_by_the_new_listing():
    assert output_of(QUEUE + PROJECTS) == ["shop", "shop", "delegated"]


def test_guard_applies_to_a_connection_that_began_before_it():
    assert output_of(ESTABLISHED) == ["blocked", "admitted"]

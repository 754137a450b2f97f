"""The kernel lets a host's accounts connect only to their own containers. Two nodes have one container each."""

import shutil
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.root, pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")]
LINKS = """
mount -t tmpfs tmpfs /run
for name in node1 node2 task1 task2; do
    ip netns add $name
    ip netns exec $name sh -c 'cd /proc/sys/net; echo 0 >ipv6/conf/default/accept_dad; echo 1 >ipv4/ip_forward
        echo 1 >ipv6/conf/all/forwarding; ip link set lo up'
done
ip -n node1 link add up0 type veth peer name up0 netns node2
for own in 1 2; do
    other=$((3 - own))
    ip -n node$own -batch - <<END
link add br0 type veth peer name eth0 address 02:00:00:00:00:02 netns task$own
address add 10.77.$own.1/24 dev br0
address add fd77:$own::1/64 dev br0
address add 10.78.0.$own/24 dev up0
address add fd78::$own/64 dev up0
link set br0 up
link set up0 up
route add 10.77.$other.0/24 via 10.78.0.$other
route add fd77:$other::/64 via fd78::$other
route add 240.0.0.0/4 dev br0
END
    ip -n task$own -batch - <<END
address add 10.77.$own.2/24 dev eth0
address add fd77:$own::2/64 dev eth0
link set eth0 up
route add default via 10.77.$own.1
route add default via fd77:$own::1
END
done
exec "$@"
"""
NODES = """
import contextlib, ctypes, dataclasses, os, select, socket, trio
from cluster.address_book import Cleared, Fenced
from cluster.host_access import Account, Gateway, Opened, Reachable
from node.network.bridges import RulesRefused
from node.network.nftables import Nftables
from node.network.packet_queue import PacketQueue
from node.network.pools import AddressRange
from node.network.records import Attachment, Interface, PublishedPort
from node.network.remote_rules import QUEUE_CHAIN, entries_changed, queue_rule
from node.network.rules import IngressAccess, RuleContext, all_rules, ingress_changed, remove_all
from node.network.services.service_addresses import AddressRoute

ANA, BEN = 3_000_000_001, 1002
TCP, UDP = socket.SOCK_STREAM, socket.SOCK_DGRAM
LOCAL, REMOTE = ("10.77.1.2", "fd77:1::2"), ("10.77.2.2", "fd77:2::2")
SERVICES = {"240.0.0.1": AddressRoute(LOCAL[:1]), "240.0.0.2": AddressRoute(REMOTE[:1])}

def enter(name):
    with open(f"/run/netns/{name}") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0

def load(number, *, is_open=False, services=SERVICES, **changes):
    enter(f"node{number}")
    context = RuleContext(
        "fofoca", ("br0",), (AddressRange.parse(f"10.77.{number}.0/24", f"fd77:{number}::/64"),), range(1024, 2048),
        routed=True, has_fences=True, checks_accounts=True, hosts4=("10.78.0.1", "10.78.0.2"),
        hosts6=("fd78::1", "fd78::2"), pools4=("10.77.1.0/24", "10.77.2.0/24"), pools6=("fd77:1::/64", "fd77:2::/64"),
    )
    interface = Interface("", "ffa", *(LOCAL, REMOTE)[number - 1], "02:00:00:00:00:02")
    container = Attachment("1.0.1", "ana", 100_000, (interface,), (PublishedPort("tcp", 1080, 80),), is_open)
    other = 3 - number
    entries = [Cleared(7, f"10.77.{other}.0/24"), Cleared(7, f"fd77:{other}::/64"), Account(100_000, ANA)]
    entries += [Gateway(f"10.77.{other}.1"), Gateway(f"fd77:{other}::1")]
    rules = all_rules(dataclasses.replace(context, **changes), [container], entries, {}, services)
    Nftables().run(f"{remove_all('fofoca')}\\n{rules}")

def add(number, *entries):
    enter(f"node{number}")
    Nftables().run(entries_changed("fofoca", (), entries))

def open_queue(number):
    enter(f"node{number}")
    queue = PacketQueue()
    try:
        Nftables().run(queue_rule("fofoca", queue.number))
    except RulesRefused:
        queue.add_xtables_rule("fofoca", QUEUE_CHAIN)
    return queue

def socket_of(uid, address, kind=TCP, namespace="node1"):
    enter(namespace)
    os.seteuid(uid)
    created = socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET, kind)
    os.seteuid(0)
    created.settimeout(20)
    return created

def listen(namespace, kind):
    server = socket_of(0, "::", kind, namespace)
    server.bind(("::", 80))
    if kind == TCP:
        server.listen(100)
    return server

def reaches(uid, address, kind=TCP, port=80):
    '''Return False if the packet is refused at once. A dropped packet raises TimeoutError.'''
    with socket_of(uid, address, kind) as client, contextlib.suppress(ConnectionRefusedError, PermissionError):
        client.connect(socket.getaddrinfo(address, port)[0][4])
        if kind == UDP:
            client.send(b"request")
            (server,), _, _ = select.select([servers[name, UDP] for name in ("task1", "task2")], [], [], 20)
            server.sendto(*server.recvfrom(20))
            client.recv(20)
        return True
    return False

def is_dropped(uid, address):
    with socket_of(uid, address) as client:
        client.settimeout(0.1)
        return client.connect_ex((address, 80)) == 11

servers = {(name, kind): listen(name, kind) for name in ("task1", "task2") for kind in (TCP, UDP)}
load(1)
load(2)
"""
SCENARIOS = {
    "only_the_owner_and_root_reach_unpublished_ports": """
assert not reaches(ANA, REMOTE[0])
add(1, *(Reachable(ANA, address) for address in REMOTE))
for address in (*LOCAL, *REMOTE, *SERVICES):
    for kind in (TCP, UDP):
        assert [reaches(uid, address, kind) for uid in (0, ANA, BEN)] == [True, True, False], (address, kind)
assert [reaches(uid, "fe80::ff:fe00:2%br0") for uid in (0, BEN)] == [True, False]
""",
    "published_ports_and_open_containers_are_public": """
assert all(reaches(BEN, host, port=1080) for host in ("10.78.0.1", "10.78.0.2", "fd78::1", "fd78::2"))
load(1, is_open=True)
add(1, *map(Opened, REMOTE))
for address in (*LOCAL, *REMOTE, *SERVICES):
    assert reaches(BEN, address) and not reaches(BEN, address, UDP), address
""",
    "hosts_stay_reachable_and_can_reply_to_containers": """
hosts = listen("node1", TCP), listen("node2", TCP)
assert all(reaches(BEN, address) for address in ("127.0.0.1", "10.77.1.1", "fd77:1::1"))
assert all(reaches(BEN, address) for address in ("10.77.2.1", "fd77:2::1", "10.78.0.2"))
resolver, client = socket_of(BEN, "", UDP), socket_of(0, "", UDP, "task1")
resolver.bind(("10.77.1.1", 53))
client.sendto(b"query", resolver.getsockname())
resolver.sendto(*resolver.recvfrom(20))
assert client.recv(20) == b"query"
""",
    "caddy_reaches_services_only_while_it_is_the_ingress": """
for uid in (BEN, None):
    enter("node1")
    Nftables().run(ingress_changed("fofoca", IngressAccess(uid=uid), ()))
    assert [reaches(BEN, address) for address in SERVICES] == [uid is not None] * 2
""",
    "listed_proxy_reaches_services": """
enter("node1")
Nftables().run(ingress_changed("fofoca", IngressAccess(), (BEN,)))
assert all(reaches(BEN, address) for address in SERVICES)
""",
    "fence_stops_an_outdated_target_but_not_root": """
add(1, *(Reachable(ANA, address) for address in REMOTE))
add(2, *(Fenced(7, address) for address in REMOTE))
for address in (*REMOTE, "240.0.0.2"):
    assert is_dropped(ANA, address) and reaches(0, address), address
""",
    "held_packet_passes_once_its_account_is_known": """
queue = open_queue(1)
client = socket_of(ANA, "", UDP)
client.sendto(b"held", (REMOTE[0], 80))
packet = trio.run(queue.receive)
add(1, Reachable(ANA, REMOTE[0]))
queue.release(packet)
assert servers["task2", UDP].recvfrom(20)[1][0] == "::ffff:10.77.1.1"
""",
    "held_packet_without_a_socket_is_refused": """
queue = open_queue(1)
with socket_of(BEN, "", UDP) as client:
    client.sendto(b"ownerless", (REMOTE[0], 80))
queue.release(trio.run(queue.receive))
socket_of(0, "", UDP).sendto(b"root", (REMOTE[0], 80))
assert servers["task2", UDP].recv(20) == b"root"
""",
    "packet_that_met_a_fence_stays_out_after_the_exchange": """
add(1, Reachable(ANA, REMOTE[0]))
add(2, Fenced(7, REMOTE[0]))
queue = open_queue(2)
client = socket_of(ANA, "", UDP)
client.sendto(b"outdated", (REMOTE[0], 80))
packet = trio.run(queue.receive)
enter("node2")
Nftables().run(entries_changed("fofoca", [Fenced(7, REMOTE[0])], ()))
queue.release(packet)
client.sendto(b"current", (REMOTE[0], 80))
assert servers["task2", UDP].recv(20) == b"current"
""",
    "gateway_of_an_unknown_pool_is_not_trusted": """
add(1, Reachable(ANA, REMOTE[0]))
load(2, pools4=("10.77.2.0/24",))
assert is_dropped(ANA, REMOTE[0])
""",
    "other_hosts_do_not_reach_an_additional_network": """
load(1, pools4=("10.77.1.0/24",))
load(2, ranges=(AddressRange.parse("10.77.9.0/24"), AddressRange.parse("10.77.2.0/24")))
assert is_dropped(BEN, REMOTE[0])
""",
    "connections_from_before_the_filter_continue": """
load(1, checks_accounts=False)
clients = [socket_of(BEN, "") for _ in range(2)]
for client, address in zip(clients, (LOCAL[0], REMOTE[0])):
    client.connect((address, 80))
load(1)
for client, name in zip(clients, ("task1", "task2")):
    client.send(b"still")
    assert servers[name, TCP].accept()[0].recv(20) == b"still"
""",
    "nat_mode_trusts_no_other_host": """
route = AddressRoute(ports=((("tcp", 80), (("10.78.0.2", 1080),)),))
load(1, routed=False, has_fences=False, pools4=("10.77.1.0/24",), services={"240.0.0.2": route})
load(2, routed=False, has_fences=False, pools4=("10.77.2.0/24",))
enter("node1")
Nftables().run("add element inet fofoca remote4 { 10.78.0.2 . 1080 }")
assert [reaches(uid, LOCAL[0]) for uid in (ANA, BEN)] == [True, False]
assert reaches(BEN, "240.0.0.2")
assert is_dropped(BEN, REMOTE[0])
""",
}


@pytest.mark.parametrize("scenario", SCENARIOS)
def test_connections_of_host_accounts(scenario):
    command = ["unshare", "--net", "--mount", "sh", "-ec", LINKS, "sh", sys.executable, "-c"]
    done = subprocess.run(
        [*command, NODES + SCENARIOS[scenario]], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr

"""Address books isolate owners under any loss, delay, duplication and reordering of their messages."""

import copy
import itertools
import random

import pytest
from msgspec.structs import replace

from cluster.address_book import (
    PLAIN,
    AddressBook,
    Admitted,
    Cleared,
    Delegated,
    Fenced,
    Guarded,
    Retired,
    Scope,
    TaskAddresses,
)
from cluster.host_access import Account, Gateway, Opened, Reachable

POOLS = {"a": ("10.0.1.0/24",), "b": ("10.0.2.0/24",)}
OWNERS = ("ana", "ben", "cem")
SHOP = Scope("shop")
SCOPES = [PLAIN, SHOP, Scope("blog")]
UIDS = {"ana": 1001, "ben": 3_000_000_000, "eve": 1003}
"""The accounts of both hosts. The owner cem has only a token, and eve has no containers."""


class Node:
    """A book, its containers, and the firewall that results from its changes."""

    def __init__(self, name, peer):
        self.name = name
        self.peer = peer
        self.containers = {}
        self.services = set()
        self.open = set()
        self.marks = {}
        self.scopes = {}
        self.listed = {}
        self.restart(0, {})

    def restart(self, version, saved):
        self.book = AddressBook(POOLS[self.name], version, copy.deepcopy(saved))
        self.firewall = set()
        self.listed = {}
        for address in self.containers:
            self.attach(address)
        for address in self.services:
            self.book.mark_service(address)
        self.meet()

    def attach(self, address):
        owner = self.containers[address]
        job = 1 + SCOPES.index(self.scopes[address])  # A job has only one scope.
        tasks = (TaskAddresses(owner, job, 0, (address,)),)
        self.book.attach(
            address, self.marks[owner], tasks, 0.0, is_open=address in self.open, scope=self.scopes[address]
        )

    def meet(self):
        self.book.set_peer(self.peer, POOLS[self.peer], is_polled=False)

    def replace_container(self, slot, owner, *, is_service=False, is_open=False, scope=PLAIN):
        address = POOLS[self.name][0].replace("0/24", str(slot))
        self.containers.pop(address, None)
        self.services.discard(address)
        self.open.discard(address)
        self.book.detach(address)
        self.marks = {user: mark for user, mark in self.marks.items() if user in self.containers.values()}
        if owner is not None:
            self.marks.setdefault(owner, min({1, 2, 3, 4} - set(self.marks.values())))
            self.containers[address] = owner
            self.scopes[address] = scope
            if is_open:
                self.open.add(address)
            self.attach(address)
            if is_service:
                self.services.add(address)
                self.book.mark_service(address)

    def commit(self):
        self.book.set_uids({owner: (UIDS[owner],) if owner in UIDS else () for owner in self.book.unknown_owners})
        removed, added = self.book.take_changes()
        assert removed <= self.firewall
        self.firewall = self.firewall - removed | added
        assert self.firewall == set(self.book.entries())
        if self.book.has_scope_changes:
            self.listed = self.book.take_scopes()

    def has(self, kind, value):
        return kind(self.book.peers[self.peer].mark, value) in self.firewall

    def admits(self, local, remote):
        owner = self.containers[local]
        is_same_scope = self.listed.get((owner, local)) == self.listed.get((owner, remote))
        return is_same_scope and Admitted(self.marks[owner], remote) in self.firewall

    def lets_out(self, local, remote):
        is_allowed = self.admits(local, remote) if Guarded(remote) in self.firewall else not self.has(Fenced, local)
        return is_allowed and self.has(Cleared, POOLS[self.peer][0])

    def lets_in(self, remote, local):
        is_admitted = self.admits(local, remote) and self.lets_out(local, remote) and not self.has(Retired, local)
        is_allowed = self.has(Delegated, local) or is_admitted
        return is_allowed and self.has(Cleared, POOLS[self.peer][0])


def paths(nodes):
    """Yield for each pair of containers whether they have the same owner and scope, and whether packets pass."""
    for node in nodes:
        node.commit()
    for sender, receiver in itertools.permutations(nodes):
        for source, destination in itertools.product(sender.containers, receiver.containers):
            is_same_owner = sender.containers[source] == receiver.containers[destination]
            is_allowed = is_same_owner and sender.scopes[source] == receiver.scopes[destination]
            yield is_allowed, sender.lets_out(source, destination) and receiver.lets_in(source, destination)


def account_paths(nodes):
    """Yield for each account and container whether the account may connect, and whether its packets pass."""
    for sender, receiver in itertools.permutations(nodes):
        is_trusted = Gateway(POOLS[sender.name][0].replace("0/24", "1")) in receiver.firewall
        is_trusted = is_trusted and receiver.has(Cleared, POOLS[sender.name][0])
        for (user, uid), (address, owner) in itertools.product(UIDS.items(), receiver.containers.items()):
            yield user == owner, Account(receiver.marks[owner], uid) in receiver.firewall
            leaves = Reachable(uid, address) in sender.firewall or Opened(address) in sender.firewall
            enters = is_trusted and (receiver.has(Delegated, address) or not receiver.has(Fenced, address))
            yield user == owner or address in receiver.open, leaves and enters


def exchange(caller, callee):
    request = caller.book.request(callee.name)
    return caller.book.on_response(callee.name, request, callee.book.on_request(caller.name, request))


@pytest.mark.parametrize("scopes", [[PLAIN], SCOPES], ids=["plain", "projects"])
@pytest.mark.parametrize("seed", range(8))
def test_owners_stay_isolated_and_one_exchange_each_way_connects_them(seed, scopes):
    rng = random.Random(seed)
    nodes = [Node("a", "b"), Node("b", "a")]
    requests = []
    responses = []
    for step in range(1, 1000):
        node, other = rng.sample(nodes, 2)
        weights = {"container": 8, "watch": 8, "request": 8, "deliver": 8, "respond": 8, "restart": 1, "forget": 1}
        match rng.choices([*weights], [*weights.values()])[0]:
            case "container":
                kind = {"is_service": rng.random() < 0.5, "is_open": rng.random() < 0.2, "scope": rng.choice(scopes)}
                node.replace_container(rng.randrange(2, 5), rng.choice([*OWNERS, None]), **kind)
            case "watch":
                node.book.watch(other.name, POOLS[node.name][0].replace("0/24", str(rng.randrange(2, 5))))
                node.book.forget_departed_owners()
            case "request":
                requests.append((node, other, node.book.request(other.name)))
            case "deliver" if requests:
                caller, callee, request = rng.choice(requests[-4:])
                responses.append((caller, request, callee.book.on_request(caller.name, request)))
            case "respond" if responses:
                caller, request, response = rng.choice(responses[-4:])
                caller.book.on_response(caller.peer, request, response)
            case "restart":
                node.restart(step * 1000, rng.choice([node.book.peers, {}]))
                requests = []
                responses = []
            case "forget":
                node.book.forget(other.name)
                node.meet()
        assert (False, True) not in {*paths(nodes), *account_paths(nodes)}, step
    for node in nodes:
        for address in node.containers:
            node.book.watch(node.peer, address)
    assert exchange(*nodes)
    assert exchange(*reversed(nodes))
    assert all(is_allowed == passes for is_allowed, passes in (*paths(nodes), *account_paths(nodes)))


def test_only_owners_with_projects_have_scopes():
    one, other = Node("a", "b"), Node("b", "a")
    one.replace_container(2, "ana", scope=SHOP)
    other.replace_container(2, "ana")
    for node in (one, other):
        node.replace_container(3, "ben")
    assert exchange(one, other)
    assert one.book.peers["b"].disclosed_scopes.keys() == {"10.0.1.2"}
    assert other.book.take_scopes() == {("ana", "10.0.1.2"): SHOP, ("ana", "10.0.2.2"): PLAIN}
    other.replace_container(3, "ben")
    assert not other.book.has_scope_changes
    one.replace_container(2, "ana")
    assert exchange(one, other)
    assert one.book.peers["b"].disclosed_scopes == other.book.take_scopes() == {}


def test_tasks_of_release_0_10_have_no_scope_and_cause_no_fence():
    new, old = Node("a", "b"), Node("b", "a")
    new.replace_container(2, "ana")
    old.replace_container(2, "ana")
    request = new.book.request("b")
    assert new.book.on_response("b", request, replace(old.book.on_request("a", request), scopes=None))
    new.replace_container(2, "ana", scope=SHOP)
    assert new.book.is_open("b")
    assert new.book.take_scopes() == {("ana", "10.0.1.2"): SHOP}
    assert (new.book.peers_without_scopes(), old.book.peers_without_scopes()) == (["b"], [])


def test_node_whose_clock_was_set_back_succeeds_at_its_second_request():
    one = Node("a", "b")
    other = Node("b", "a")
    one.restart(1000, {})
    assert exchange(one, other)
    one.restart(0, {})
    assert [exchange(one, other), exchange(one, other)] == [False, True]


def test_only_a_long_running_container_is_introduced_and_only_once():
    one = Node("a", "b")
    other = Node("b", "a")
    one.replace_container(2, "ana")
    assert [one.book.next_introduction(now_s) for now_s in (1.0, 3.0)] == [None, "b"]
    exchange(one, other)
    assert one.book.next_introduction(100.0) is None


def test_versions_continue_after_the_saved_state_when_the_clock_was_set_back():
    node = Node("a", "b")
    node.restart(1000, {})
    node.replace_container(2, "ana")
    unacknowledged = node.book.request("b")
    restarted = AddressBook(POOLS["a"], 0, node.book.peers)
    assert restarted.request("b").version > unacknowledged.version


def test_second_long_running_container_is_introduced_too():
    node = Node("a", "b")
    node.replace_container(2, "ana")
    assert exchange(node, Node("b", "a"))
    node.replace_container(3, "ana")
    assert node.book.next_introduction(100.0) == "b"


def test_unresponsive_peer_does_not_block_introductions_to_other_peers():
    node = Node("a", "b")
    node.book.set_peer("c", ("10.0.3.0/24",), is_polled=False)
    node.replace_container(2, "ana")
    for peer in ("b", "c", "b", "c"):
        assert node.book.next_introduction(100.0) == peer
        node.book.request(peer)


def test_new_task_at_a_reused_address_reaches_only_its_owners_service_without_an_exchange():
    server = Node("a", "b")
    client = Node("b", "a")
    server.replace_container(2, "ana", is_service=True)
    server.replace_container(3, "ben", is_service=True)
    client.replace_container(2, "ben")
    assert exchange(server, client)
    assert exchange(client, server)
    client.replace_container(2, "ana")
    client.commit()
    server.commit()
    assert client.lets_out("10.0.2.2", "10.0.1.2")
    assert server.lets_in("10.0.2.2", "10.0.1.2")
    assert set(paths([server, client])) == {(True, True), (False, False)}


def test_accounts_reach_services_without_asking_and_other_containers_only_while_watched():
    server = Node("a", "b")
    client = Node("b", "a")
    server.replace_container(2, "ana", is_service=True)
    server.replace_container(3, "cem", is_service=True, is_open=True)
    server.replace_container(4, "ben")

    def granted():
        assert exchange(server, client)
        client.commit()
        return {entry for entry in client.firewall if isinstance(entry, Reachable | Opened)}

    services = {Reachable(UIDS["ana"], "10.0.1.2"), Opened("10.0.1.3")}
    assert granted() == services
    server.book.watch("b", "10.0.1.4")
    assert granted() == {*services, Reachable(UIDS["ben"], "10.0.1.4")}
    server.replace_container(4, None)
    assert granted() == services
    server.replace_container(4, "ben")
    assert granted() == services


def test_open_service_is_introduced_again_to_a_restarted_peer():
    node = Node("a", "b")
    node.replace_container(2, "ana", is_service=True, is_open=True)
    assert exchange(node, Node("b", "a"))
    node.book.on_peer_restarted("b")
    assert node.book.next_introduction(0.0) == "b"


def test_only_owners_with_containers_keep_their_accounts():
    server = Node("a", "b")
    client = Node("b", "a")
    server.replace_container(2, "ana", is_service=True)
    client.replace_container(2, "ben")
    assert exchange(server, client)
    client.commit()
    client.book.forget_departed_owners()
    assert client.book.uids.keys() == {"ana", "ben"}
    client.replace_container(2, None)
    client.book.forget_departed_owners()
    client.commit()
    assert client.book.uids.keys() == {"ana"}
    assert not any(isinstance(entry, Account) for entry in client.firewall)

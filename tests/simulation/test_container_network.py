"""Connections and task names between nodes: isolation under faults, and a job's cost at two cluster sizes."""

import itertools
import random
from collections import Counter
from contextlib import nullcontext, suppress
from functools import partial
from unittest.mock import patch

import pytest
import trio
from msgspec.structs import replace

from cluster.address_book import PLAIN, AddressBook
from node.images.exchange import HAS, SOURCES_MAX
from node.network import container_network, owner_accounts, peer_networks
from node.network.remote.status import decode_status
from node.peers.rpc import Peers
from scheduler.services.segments import are_separated
from tests.simulation.cluster import IMAGE, HostSpec, simulate, simulated
from tests.simulation.edges.firewall import UIDS, Queue, gateway_of, send_as_account, send_packet
from tests.simulation.edges.process import Unreachable, current_host
from tests.simulation.support.networked_jobs import start, submit
from tests.simulation.task_network import address, resolve
from tests.start_paths import START_PATHS

USERS = ("ana", "ben", "cem")
SHOP = {"project": "shop", "networking": {"segments": ["shop_default"]}}
BLOG = {"project": "blog", "networking": {"segments": ["blog_default"]}}


def with_five_addresses(count):
    pools = (f"10.{129 + index}.0.0/29" for index in range(count))
    return [HostSpec(config={"runtime": {"address_pool": pool}}) for pool in pools]


def remote_pairs(cluster):
    running = [run for run in cluster.runs() if run.ended_unix_s is None]
    return [(one, other) for one, other in itertools.permutations(running, 2) if one.host != other.host]


async def reaches(cluster, one, other):
    return await send_packet(cluster.hosts[one.host], address(one), cluster.hosts[other.host], address(other))


def may_connect(one, other):
    is_same_owner = one.allocation.owner == other.allocation.owner
    return is_same_owner and not are_separated(one.allocation.spec, other.allocation.spec)


async def check_first_packets(cluster):
    for one, other in remote_pairs(cluster):
        is_reached = await reaches(cluster, one, other)
        assert is_reached == may_connect(one, other) or one.ended_unix_s or other.ended_unix_s, (one, other)


async def account_reaches(cluster, user, node, run):
    return await send_as_account(cluster.hosts[node], user, cluster.hosts[run.host], address(run))


def account_paths(cluster):
    running = [run for run in cluster.runs() if run.ended_unix_s is None]
    return [*itertools.product(UIDS, cluster.hosts, running)]


async def check_isolation(cluster):
    while True:
        for user, node, run in account_paths(cluster):
            host = cluster.hosts[node]
            if user != run.allocation.owner and host.is_powered and host.firewall.lets_account_out(user, address(run)):
                enters = node == run.host or cluster.hosts[run.host].firewall.lets_in(gateway_of(host), address(run))
                assert not enters, (user, node, run)
        for one, other in remote_pairs(cluster):
            if not may_connect(one, other):
                packet = address(one), address(other)
                sender, receiver = cluster.hosts[one.host].firewall, cluster.hosts[other.host].firewall
                is_separated = sender.separates(*packet) or receiver.separates(*packet)
                assert is_separated or not (sender.lets_out(*packet) and receiver.lets_in(*packet)), (one, other)
        await trio.sleep(0.25)


@pytest.mark.parametrize(("seed", "projects"), [(1, [{}]), (2, [{}, SHOP, BLOG])], ids=["users", "projects"])
@simulated
async def test_users_stay_isolated_while_addresses_are_reused_under_faults(cluster, seed, projects):
    rng = random.Random(seed)
    next_project = itertools.cycle(projects).__next__
    await cluster.start(with_five_addresses(3))
    for node, user in itertools.product(cluster.hosts, USERS[:2]):
        await start(cluster, user, node, home=node, **next_project())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(check_isolation, cluster)
        for fault in rng.sample(["partition", "partition", "crash", "stop", "power_cut"], 5):
            victim, *others = rng.sample(sorted(cluster.hosts), 3)
            for second in range(16):
                if second == 6 and fault == "partition":
                    cluster.network.partition([victim], others)
                elif second == 6:
                    getattr(cluster.hosts[victim], fault)()
                node = rng.choice(sorted(cluster.hosts))
                with suppress(Unreachable):
                    await submit(cluster, rng.choice(USERS), node, seconds=2, home=node, **next_project())
                await trio.sleep(1)
                for pair in rng.choices(remote_pairs(cluster), k=4):
                    nursery.start_soon(reaches, cluster, *pair)
                for path in rng.choices(account_paths(cluster), k=12):
                    nursery.start_soon(account_reaches, cluster, *path)
            cluster.heal()
        await trio.sleep(40)
        nursery.cancel_scope.cancel()
    assert len({(address(run), run.allocation.owner) for run in cluster.runs()}) > 20
    await check_first_packets(cluster)
    for user, node, run in account_paths(cluster):
        assert await account_reaches(cluster, user, node, run) == (user == run.allocation.owner)


@simulated
async def test_first_packet_passes_and_long_running_containers_need_no_agent(cluster):
    await cluster.start([HostSpec()] * 3)
    first, second, third = [await start(cluster, "ana", node) for node in cluster.hosts]
    with trio.fail_after(0.1):
        assert await reaches(cluster, third, second)
    await trio.sleep(6)
    for host in cluster.hosts.values():
        host.stop()
        host.crash()
    assert await reaches(cluster, first, third)
    cluster.hosts["n1"].start()
    await trio.sleep(10)
    assert await reaches(cluster, first, second)
    assert await reaches(cluster, second, first)


@simulated
async def test_stopping_agent_introduces_its_new_containers(cluster):
    await cluster.start([HostSpec()] * 2)
    first, second = [await start(cluster, "ana", node) for node in cluster.hosts]
    cluster.hosts["n2"].stop()
    await trio.sleep(10)
    assert await reaches(cluster, second, first)
    assert await reaches(cluster, first, second)


@simulated
async def test_task_names_resolve_on_demand_only_for_the_owner_and_without_the_home(cluster):
    await cluster.start([HostSpec()] * 3)
    client, stranger = [await start(cluster, user, "n2") for user in ("ana", "ben")]
    await trio.sleep(10)
    server = await start(cluster, "ana", "n3", seconds=5)
    with trio.fail_after(0.1):
        assert await resolve(cluster, client, f"job-{server.job}.fofoca") == [address(server)]
    assert await resolve(cluster, stranger, f"job-{server.job}.fofoca") == []
    await trio.sleep(10)
    assert await resolve(cluster, client, f"task-0.job-{server.job}.fofoca") == []
    await trio.sleep(3)
    server = await start(cluster, "ana", "n3")
    cluster.hosts["n1"].power_cut()
    assert await resolve(cluster, client, f"task-0.job-{server.job}.fofoca") == [address(server)]


@simulated
async def test_released_node_without_a_packet_queue_is_polled(cluster, monkeypatch):
    def decode(content):
        status = decode_status(content)
        return replace(status, can_exchange=cluster.hosts["n2"].address not in (status.address, current_host().address))

    monkeypatch.setattr(peer_networks, "decode_status", decode)
    await cluster.start([HostSpec()] * 3)
    for node, user in itertools.product(cluster.hosts, USERS[:2]):
        await start(cluster, user, node)
    await trio.sleep(2)
    assert cluster.hosts["n1"].base.network.book.peers["n2"].is_polled
    for one, other in remote_pairs(cluster):
        assert await reaches(cluster, one, other) == (one.allocation.owner == other.allocation.owner)


async def start_service(cluster, node, **options):
    body = {"image": IMAGE, "argv": ["serve"], "cpu_milli": 50, "constraints": [f"node={node}"], **options}
    response = await cluster.request(node, "PUT", "/v1/services/db", user="ana", json=body)
    assert response.is_success, response.text
    await trio.sleep(10)
    return cluster.runs()[0]


@pytest.mark.parametrize(("is_open", "reboots"), [(False, False), (True, False), (False, True)])
@simulated
async def test_retained_route_does_not_reach_the_next_owner_of_its_address(cluster, is_open, reboots):
    await cluster.start(with_five_addresses(3))
    server = cluster.hosts["n1"]
    router = cluster.hosts["n3"]
    router_address = router.base.gossip.address[0]
    reused = address(await start_service(cluster, "n1", networking={"open": is_open}))
    client = await start(cluster, "ana", "n3")
    await trio.sleep(40)
    cluster.network.partition(["n3"], ["n1", "n2"])
    if reboots:
        server.power_cut()
        server.start()
    await trio.sleep(60)
    response = await cluster.request("n1", "DELETE", "/v1/services/db", user="ana")
    assert response.is_success, response.text
    await trio.sleep(30)
    strangers = [await start(cluster, "ben", "n1") for _ in range(5)]
    [successor] = [run for run in strangers if address(run) == reused]
    await trio.sleep(0.2)
    assert [reused] in router.firewall.backends.values()
    assert server.firewall.lets_host_in(cluster.hosts["n2"].base.gossip.address[0], reused)
    assert not await reaches(cluster, client, successor)
    assert not server.firewall.lets_host_in(router_address, reused)
    cluster.heal()
    await trio.sleep(40)
    assert server.firewall.lets_host_in(router_address, reused)


@pytest.mark.parametrize("fault", ["crash", "power_cut"])
@simulated
async def test_delegated_service_stays_isolated_after_its_guard_restarts(cluster, fault):
    def open_queue():
        cluster.hosts["n1"].freeze()  # n2 has received n1's status, but has not published its own.
        return Queue()

    await cluster.start([HostSpec()] * 3)
    instance = await start_service(cluster, "n1")
    getattr(cluster.hosts["n2"], fault)()
    with patch.object(container_network, "PacketQueue", open_queue):
        cluster.hosts["n2"].start()
        await trio.sleep(15)
    stranger = await start(cluster, "ben", "n2", home="n2")
    assert not await reaches(cluster, stranger, instance)
    cluster.heal()
    owner = await start(cluster, "ana", "n2", home="n2")
    await trio.sleep(15)
    assert await reaches(cluster, owner, instance)
    assert not await reaches(cluster, stranger, instance)


@pytest.mark.parametrize("user", ["ana", "ben"])
@simulated
async def test_only_the_owners_packet_reaches_an_instance_that_is_not_yet_guarded(cluster, user):
    await cluster.start([HostSpec()] * 2)
    neighbour = await start(cluster, user, "n1", home="n1")
    client = await start(cluster, user, "n2", home="n2")
    await trio.sleep(20)  # Delegation begins once the cluster has its version.
    assert await reaches(cluster, client, neighbour)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(start_service, cluster, "n1")
        while not (instances := [run for run in cluster.runs() if run.allocation.spec.service]):
            await trio.sleep(0.001)
        is_reached = await reaches(cluster, client, instances[0])
    assert is_reached == (user == "ana")


@simulated
async def test_isolated_service_stays_separated_while_its_agent_is_down(cluster):
    await cluster.start([HostSpec()] * 3)
    instance = await start_service(cluster, "n1", project="shop", networking={"isolated": True})
    cluster.hosts["n1"].crash()
    cluster.hosts["n2"].crash()
    cluster.hosts["n2"].start()
    await trio.sleep(15)
    outsider = await start(cluster, "ana", "n2", home="n2")
    assert cluster.hosts["n2"].firewall.separates(address(outsider), address(instance))


@pytest.mark.parametrize("path", [path for path in START_PATHS if path.has_address], ids=lambda path: path.name)
@simulated
async def test_batch_tasks_of_a_project_reach_only_their_project_on_other_nodes(cluster, path):
    await cluster.start([HostSpec()] * 2)
    await start(cluster, "ana", "n2", seconds=1)  # A node without the image receives no range.
    await trio.sleep(10)
    for project in ({}, SHOP, BLOG):
        await start(cluster, "ana", "n1", **project)
    networking = SHOP["networking"] | path.fields.get("networking", {})
    await start(cluster, "ana", "n2", seconds=path.run_s, **SHOP | path.fields | {"networking": networking})
    assert remote_pairs(cluster)
    await check_first_packets(cluster)


@pytest.mark.parametrize(("former", "successor"), [(SHOP, {}), ({}, SHOP), (BLOG, SHOP)])
@simulated
async def test_address_that_passes_to_another_project_fails_closed(cluster, former, successor):
    await cluster.start(with_five_addresses(2))
    instance = await start_service(cluster, "n1", **successor)
    neighbour = await start(cluster, "ana", "n1", **former)
    for _ in range(5):
        await start(cluster, "ana", "n2", seconds=10, **former)
    await trio.sleep(40)
    cluster.hosts["n1"].crash()
    task = await start(cluster, "ana", "n2", home="n2", **successor)
    assert not await reaches(cluster, task, neighbour)
    assert not await reaches(cluster, neighbour, task)
    assert await reaches(cluster, task, instance)
    cluster.hosts["n1"].start()
    await trio.sleep(15)
    await check_first_packets(cluster)


async def save_peer(host, peer):
    host.base.network.commit_peers([peer])


@pytest.mark.parametrize("is_upgrade", [False, True])
@simulated
async def test_restarted_agents_separate_batch_tasks(cluster, is_upgrade, monkeypatch):
    await cluster.start([HostSpec()] * 2)
    with patch.object(container_network, "scope_of", lambda _: PLAIN) if is_upgrade else nullcontext():
        for node, project in itertools.product(cluster.hosts, ({}, SHOP)):
            await start(cluster, "ana", node, **project)
    await trio.sleep(10)
    monkeypatch.setattr(AddressBook, "next_introduction", lambda *_: None)
    async with trio.open_nursery() as nursery:
        if is_upgrade:
            for node, peer in itertools.permutations(cluster.hosts):
                cluster.hosts[node].base.network.book.peers[peer].scopes = None
                await cluster.hosts[node].call(partial(save_peer, cluster.hosts[node], peer))
        else:
            nursery.start_soon(check_isolation, cluster)
        for host in cluster.hosts.values():
            host.crash()
            host.start()
        await trio.sleep(15)
        await check_first_packets(cluster)
        nursery.cancel_scope.cancel()


@simulated
async def test_first_packet_of_the_owners_account_passes_on_every_node(cluster):
    await cluster.start([HostSpec()] * 2)
    await trio.sleep(20)
    server = await start(cluster, "ana", "n2")
    for user, node in itertools.product(("ana", "ben"), cluster.hosts):
        with trio.fail_after(0.2):
            assert await account_reaches(cluster, user, node, server) == (user == "ana")


@simulated
async def test_accounts_keep_their_access_without_agents_and_during_a_slow_lookup(cluster):
    await cluster.start([HostSpec()] * 2)
    instance = await start_service(cluster, "n1")
    await trio.sleep(20)
    for host in cluster.hosts.values():
        host.crash()
    with patch.object(owner_accounts.OwnerAccounts, "run", lambda _: trio.sleep_forever()):
        for _ in ("stopped", "restarted"):
            for user, node in itertools.product(("ana", "ben"), cluster.hosts):
                assert await account_reaches(cluster, user, node, instance) == (user == "ana")
            for host in cluster.hosts.values():
                host.crash()
                host.start()
            await trio.sleep(15)


@simulated
async def test_account_that_passes_to_another_user_loses_its_access(cluster):
    await cluster.start([HostSpec()] * 2)
    instance = await start_service(cluster, "n1")
    with patch.dict(UIDS, ana=2100, eve=UIDS["ana"]):
        await trio.sleep(owner_accounts.REFRESH_S + 1)
        for user, node in itertools.product(("ana", "eve"), cluster.hosts):
            assert await account_reaches(cluster, user, node, instance) == (user == "ana")


def test_calls_per_job_do_not_grow_with_the_cluster(monkeypatch):
    jobs = 20
    calls = Counter()
    send = Peers._send

    async def counted_send(peers, call, *rest):
        calls[call.method] += 1
        return await send(peers, call, *rest)

    async def scenario(cluster, nodes):
        await cluster.start([HostSpec()] * nodes)
        calls.clear()
        for node in cluster.hosts:
            await submit(cluster, "ana", node)
        await trio.sleep(2 * nodes + 5)
        assert 0 < calls[HAS.name] <= (SOURCES_MAX + 1) * nodes, "a first task does not search all nodes for its image"
        calls.clear()
        for number in range(jobs):
            # Half of the jobs have an owner with tasks on all nodes, and the others have a new owner each.
            await submit(cluster, "ana" if number % 2 else f"user{number}", f"n{2 + number % (nodes - 1)}", seconds=1)
            await trio.sleep(0.5)
        await trio.sleep(3)
        assert len(cluster.runs()) == nodes + jobs
        del calls["objects.sync"]  # Every node repairs the store at a fixed rate, with or without jobs.
        return calls.copy()

    monkeypatch.setattr(Peers, "_send", counted_send)
    small = simulate(0, lambda cluster: scenario(cluster, 3))
    large = simulate(0, lambda cluster: scenario(cluster, 7))
    assert jobs <= large.total() <= 1.25 * small.total(), (small, large)
    assert not [method for method in large if method.startswith("network.")]

"""The simulated etcd behaves like the real one. tests/node/contract also runs the ledger's contract on both."""

import random
from contextlib import ExitStack, suppress

import pytest
import trio

from cluster.replication.model import EtcdMembership
from node.ledger.etcd.client import EtcdAccess, EtcdClient, EtcdError, delete, get, is_value, put, transact
from node.ledger.managed_etcd import member_calls
from node.ledger.managed_etcd.certificates import write_certificates
from node.ledger.managed_etcd.ledger_location import AUTHORITIES, NODE_CERTIFICATE
from node.peers import gossip_sockets
from tests.node.ledger.etcd_stores import ETCD, FakeEtcd, RealEtcd

pytestmark = pytest.mark.skipif(ETCD is None, reason="etcd is not installed")
KEYS = (b"a", b"a/1", b"a/2", b"b", b"c")
VALUES = (b"", b"x", b"y")


def random_operation(rng):
    key, end = sorted(rng.sample(KEYS, 2))
    write = put(key, rng.choice(VALUES))
    return rng.choice([write, write, get(key), delete(key), delete(key, end)])


def random_call(rng, revision):
    if rng.random() < 0.4:
        options = {"limit": 2, "keys_only": 1, "revision": rng.randint(1, revision + 1), "min_mod_revision": revision}
        return "/v3/kv/range", {"key": b"a", "range_end": b"c", **dict(rng.sample(list(options.items()), 2))}
    conditions = [is_value(rng.choice(KEYS), rng.choice((None, *VALUES))) for _ in range(rng.randrange(2))]
    operations = [random_operation(rng) for _ in range(1 if conditions else 3)]
    if rng.random() < 0.2:
        operations = [{"requestTxn": {"success": operations}}]
    return "/v3/kv/txn", {"compare": conditions, "success": operations, "failure": [random_operation(rng)]}


async def response_of(etcd, path, body):
    try:
        response = dict(await etcd.call(path, body))
    except EtcdError as error:
        return error.code
    if path == "/v3/kv/txn":
        response.pop("header", None)  # The simulation has no Raft terms.
    return response


async def test_random_calls_get_the_same_responses(tmp_path):
    rng = random.Random(1)
    server = RealEtcd(tmp_path)
    real = EtcdClient(EtcdAccess(urls=(server.url,), cluster="one"))
    simulated = FakeEtcd()
    try:
        server.start()
        for _ in range(500):
            call = random_call(rng, simulated.data.revision)
            assert await response_of(simulated, *call) == await response_of(real, *call), call
        lease = (await real.call("/v3/lease/grant", {"TTL": "60"}))["ID"]
        renewal = (await real.call("/v3/lease/keepalive", {"ID": lease}))["result"]
        read = await real.call("/v3/kv/txn", {"success": [get(b"a")]})
        assert renewal["header"]["raft_term"] == read["header"]["raft_term"] > 0
    finally:
        await real.close()
        server.stop()


def client_of(process, directory, key, address):
    write_certificates(directory, [key], address)
    files = {"ca_file": str(directory / AUTHORITIES), "cert_file": str(directory / NODE_CERTIFICATE)}
    return EtcdClient(EtcdAccess(urls=(process.client_url,), cluster="one", **files))


def free_ports(address, count):
    """Return the first of some consecutive free ports."""
    while True:
        first = random.SystemRandom().randrange(20_000, 30_000)
        with ExitStack() as sockets, suppress(OSError):
            for port in range(first, first + count):
                for bound in gossip_sockets.bind(address, port):
                    sockets.enter_context(bound)
            return first


async def wait_for_value(etcd, key, value):
    with trio.fail_after(120):
        while True:
            with suppress(EtcdError):
                if await transact(etcd, [], [get(key)]) == (True, [value]):
                    return
            await trio.sleep(0.2)


async def check_leases(etcd):
    lease = (await etcd.call("/v3/lease/grant", {"TTL": "4"}))["ID"]
    assert await transact(etcd, [], [put(b"lock", b"n1", lease), get(b"lock")]) == (True, [b"n1"])
    await wait_for_value(etcd, b"lock", None)
    assert "TTL" not in (await etcd.call("/v3/lease/keepalive", {"ID": lease}))["result"]
    with pytest.raises(EtcdError, match="lease not found"):
        await transact(etcd, [], [put(b"lock", b"n1", lease)])


async def check_learners(etcd, peer_url):
    addition = {"peerURLs": [peer_url], "isLearner": True}
    members = member_calls.read_members(await etcd.call("/v3/cluster/member/add", addition))
    (learner,) = [member for member in members if member.is_learner]
    assert (learner.peer_url, learner.name, learner.client_url) == (peer_url, "", "")
    with pytest.raises(EtcdError, match="exist"):
        await etcd.call("/v3/cluster/member/add", addition)
    with pytest.raises(EtcdError, match="in sync"):
        await etcd.call("/v3/cluster/member/promote", {"ID": learner.id})
    await etcd.call("/v3/cluster/member/remove", {"ID": learner.id})
    assert [member.name for member in await member_calls.list_members(etcd)] == ["n1"]


def test_member_needs_a_cluster_key_and_a_quorum_and_recovers_alone(check):
    async def contract(edges, directory, address):
        port = free_ports(address, 4)
        absent_peer = f"https://{address}:{port + 2}"
        absent_voter = f"https://{address}:{port + 3}"
        process = edges.etcd(directory / "etcd", "n1", address, address, port)
        etcd = client_of(process, directory / "etcd", bytes(32), address)
        outsider = client_of(process, directory / "other", b"k" * 32, address)
        try:
            process.join(EtcdMembership("one", 1, {"n1": process.peer_url}))
            await wait_for_value(etcd, b"key", None)
            await transact(etcd, [], [put(b"key", b"value")])
            with pytest.raises(EtcdError, match="certificate"):
                await member_calls.require_quorum(outsider)
            await check_leases(etcd)
            await check_learners(etcd, absent_peer)
            await etcd.call("/v3/cluster/member/add", {"peerURLs": [absent_voter], "isLearner": False})
            with pytest.raises(EtcdError):
                await member_calls.require_quorum(etcd)
            await etcd.close()
            process.force_new_cluster()
            await wait_for_value(etcd, b"key", b"value")
        finally:
            await etcd.close()
            process.stop()

    check(contract)

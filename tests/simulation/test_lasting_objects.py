"""Every acknowledged object exists until a user removes it, through partitions and failures of hosts."""

from __future__ import annotations

import hashlib
import random
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from tests.simulation.cluster import IMAGE, Cluster, HostSpec, Unreachable, image_archive, simulated

SMALL = {"argv": ["sleep", "9000"], "image": IMAGE, "cpu_milli": 10, "memory_bytes": 16 << 20}
NODES = ("n1", "n2", "n3")
FAILOVER_S = 30
SETTLE_S = 50


@dataclass(frozen=True)
class Kind:
    collection: str
    creation: Callable[[str], tuple[str, str, dict]]
    """Returns the method, the path and the options of the request that creates an object."""
    listed_as: Callable[[str], str] = str
    """Returns the text by which the object appears in its collection's list."""
    removal: str = ""


def put(collection: str, body: dict | None, **options) -> Kind:
    return Kind(
        collection,
        lambda name: ("PUT", f"/v1/{collection}/{options.get('listed_as', str)(name)}", {"json": body}),
        **options,
    )


def site_key(name: str) -> str:
    return f"b:u:{name}:1"


def site_request(name: str, query: str = "?asleep=1", **fields) -> tuple[str, str, dict]:
    body = {"backend": site_key(name), "user": name, "application": "demo", **fields}
    return "POST", f"/v1/sites{query}", {"json": body}


def archive(name: str) -> bytes:
    return image_archive(name.encode())


def digest(name: str) -> str:
    return hashlib.sha256(archive(name)).hexdigest()


def with_volume(name: str) -> tuple[str, str, dict]:
    volumes = [{"name": name, "target": "/data"}]
    return "POST", "/v1/jobs", {"json": SMALL | {"argv": ["exit", "0"], "files": {"volumes": volumes}}}


def token_request(name: str) -> tuple[str, str, dict]:
    now = int(time.time())
    body = {"id": digest(name)[:12], "name": name, "role": "user", "issued_unix_s": now, "expires_unix_s": now + 9000}
    return "POST", "/v1/tokens", {"json": body}


TOKENS = Kind("tokens", token_request)
SITES = Kind("sites", site_request, site_key, removal="/v1/sites/{}")
OTHER_KINDS = (
    put("secrets", {"content": "eA=="}, removal="/v1/secrets/{}"),
    put("schedules", SMALL | {"every": "day"}, removal="/v1/schedules/{}"),
    put("services", SMALL | {"replicas": 0}, removal="/v1/services/{}"),
    put("registries", {}, listed_as="{}.example".format, removal="/v1/registries/{}"),
    put("host-names", None, listed_as="{}.example".format, removal="/v1/host-names/{}"),
    put("containers", SMALL),
    put("projects", {"services": [{"name": "web", "definition": SMALL | {"replicas": 0}}]}),
    Kind("settings", lambda name: ("PUT", f"/v1/settings/account/{name}", {"json": {}})),
    TOKENS,
    Kind("jobs", lambda name: ("POST", "/v1/jobs", {"json": SMALL | {"name": name, "queueing": {"hold": True}}})),
    Kind("volumes", with_volume),
    Kind("images", lambda name: ("PUT", f"/v1/images/{name}", {"content": archive(name)})),
    Kind("files", lambda name: ("PUT", f"/v1/files/sha256:{digest(name)}", {"content": archive(name)}), digest),
)


@dataclass
class Users:
    """Sends requests, and records what the responses have promised. An unknown outcome promises nothing."""

    cluster: Cluster
    rng: random.Random
    key_id: str
    exists: dict[tuple[Kind, str], bool] = field(default_factory=dict)
    weights: dict[str, int] = field(default_factory=dict)
    count: int = 0

    async def succeeds(self, node: str, method: str, path: str, options: dict) -> bool:
        try:
            response = await self.cluster.request(node, method, path, timeout_s=15, **options)
        except Unreachable:
            return False
        assert response.status_code not in (400, 422, 500), response.text
        if response.status_code == 202 and "steps" in response.json():
            await trio.sleep(10)
            operation = await self.cluster.request(node, "GET", f"/v1/operations/{response.json()['id']}")
            return operation.json().get("state") == "succeeded"
        return response.is_success

    async def create(self, node: str, kind: Kind) -> None:
        self.count += 1
        name = f"o{self.count:04}"
        method, path, options = kind.creation(name)
        if kind is TOKENS:
            options["json"]["key_id"] = self.key_id
        if await self.succeeds(node, method, path, options):
            self.exists[kind, name] = True

    async def remove(self, node: str, kind: Kind, name: str) -> None:
        del self.exists[kind, name]
        if await self.succeeds(node, "DELETE", kind.removal.format(kind.listed_as(name)), {}):
            self.exists[kind, name] = False

    async def update_site(self, node: str, name: str, then_remove: bool) -> None:
        self.weights.pop(name, None)
        weight = self.rng.randint(2, 1000)
        query = self.rng.choice(("?asleep=1", "?wait_s=5"))
        if await self.succeeds(node, *site_request(name, query, weight=weight)):
            self.weights[name] = weight
        if then_remove:
            await self.remove(node, SITES, name)

    async def work(self, nodes: list[str], *, removes: bool) -> None:
        """Create an object of each kind, and change and remove some, through the given nodes."""
        node = partial(self.rng.choice, nodes)
        present = [key for key, exists in self.exists.items() if exists]
        sites = [name for kind, name in present if kind is SITES]
        removable = [(kind, name) for kind, name in present if kind.removal and kind is not SITES and removes]
        async with trio.open_nursery() as nursery:
            for kind in (SITES, *OTHER_KINDS):
                nursery.start_soon(self.create, node(), kind)
            for number, name in enumerate(self.rng.sample(sites, min(9, len(sites)))):
                nursery.start_soon(self.update_site, node(), name, removes and number < 3)
            for kind, name in self.rng.sample(removable, min(2, len(removable))):
                nursery.start_soon(self.remove, node(), kind, name)

    async def check(self) -> None:
        for node in NODES:
            for kind in (SITES, *OTHER_KINDS):
                listing = await self.cluster.request(node, "GET", f"/v1/{kind.collection}")
                expected = {name: exists for (of, name), exists in self.exists.items() if of is kind}
                assert {name: kind.listed_as(name) in listing.text for name in expected} == expected, kind.collection
        sites = (await self.cluster.request("n1", "GET", "/v1/sites")).json()
        assert [site for site in sites if site["weight"] != self.weights.get(site["owner"], site["weight"])] == []
        machines = [host.parts.driver.machine for host in self.cluster.hosts.values()]
        copies = Counter(site.key for machine in machines for site in machine.site_claims())
        assert set(copies.values()) == {1}


async def agents_heal_first(cluster: Cluster) -> None:
    cluster.network.heal_agents()
    await trio.sleep(12)


async def etcd_heals_first(cluster: Cluster) -> None:
    cluster.network.heal_etcd()
    await trio.sleep(12)


async def both_heal(cluster: Cluster) -> None:
    await trio.lowlevel.checkpoint()


def cut_off(cluster: Cluster, victim: str) -> None:
    cluster.network.partition([victim], set(NODES) - {victim})


FAULTS = (
    (cut_off, agents_heal_first),
    (cut_off, etcd_heals_first),
    (lambda cluster, victim: cluster.hosts[victim].power_cut(), both_heal),
    (lambda cluster, victim: cluster.hosts[victim].freeze(), both_heal),
)


@pytest.mark.slow
@pytest.mark.parametrize(("ha", "seed"), [(True, 0), (True, 1), (False, 2)])
@simulated
async def test_objects_exist_until_they_are_removed(cluster: Cluster, ha: bool, seed: int) -> None:
    await cluster.start([HostSpec()] * 3, ha=ha)
    quota = await cluster.request("n1", "PUT", "/v1/settings/volumes/all", json={"size_bytes_max": 1 << 40})
    assert quota.is_success, quota.text
    await trio.sleep(3)
    rng = random.Random(seed)
    key = await cluster.request("n1", "POST", "/v1/keys", json={"add": "new"})
    users = Users(cluster, rng, key.json()["id"])
    for _ in range(30):
        await users.create("n1", SITES)
    await users.work(list(NODES), removes=False)
    await trio.sleep(10)
    assert {kind for kind, _ in users.exists} == {SITES, *OTHER_KINDS}
    for begin, heal in rng.sample(FAULTS, len(FAULTS)):
        victim = rng.choice(NODES)
        begin(cluster, victim)
        delay_s = rng.uniform(0, 12)  # This is before, during or after the failover.
        await trio.sleep(delay_s)
        # Without HA, a node that missed a removal can bring the object back.
        await users.work([node for node in NODES if node != victim], removes=ha)
        await trio.sleep(FAILOVER_S - delay_s)
        await heal(cluster)
        cluster.heal()
        await trio.sleep(SETTLE_S)
        await users.check()

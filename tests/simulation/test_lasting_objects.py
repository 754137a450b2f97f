"""Every acknowledged object exists until a user removes it, through partitions and failures of hosts."""

import random
from collections import Counter
from dataclasses import dataclass, field
from functools import partial

import pytest
import trio

from tests.simulation.cluster import Cluster, HostSpec, simulated
from tests.simulation.support.objects import NAMED_KINDS, SITES, Changes, Kind, site_request

NODES = ("n1", "n2", "n3")
FAILOVER_S = 30
SETTLE_S = 50


@dataclass
class Users(Changes):
    rng: random.Random = field(default_factory=random.Random)
    weights: dict[str, int] = field(default_factory=dict)
    count: int = 0

    async def create_next(self, node: str, kind: Kind) -> None:
        self.count += 1
        await self.create(node, kind, f"o{self.count:04}")

    async def update_site(self, node: str, name: str, then_remove: bool) -> None:
        self.weights.pop(name, None)
        weight = self.rng.randint(2, 1000)
        query = self.rng.choice(("?asleep=1", "?wait_s=5"))
        if await self.outcome(node, site_request(name, query, weight=weight)):
            self.weights[name] = weight
        if then_remove:
            await self.remove(node, SITES, name)

    async def work(self, nodes: list[str], *, removes: bool) -> None:
        """Create an object of each kind, and change and remove some, through the given nodes."""
        node = partial(self.rng.choice, nodes)
        present = [key for key, exists in self.exists.items() if exists]
        sites = [name for kind, name in present if kind is SITES]
        removable = [(kind, name) for kind, name in present if kind is not SITES and removes]
        async with trio.open_nursery() as nursery:
            for kind in NAMED_KINDS:
                nursery.start_soon(self.create_next, node(), kind)
            for number, name in enumerate(self.rng.sample(sites, min(9, len(sites)))):
                nursery.start_soon(self.update_site, node(), name, removes and number < 3)
            for kind, name in self.rng.sample(removable, min(2, len(removable))):
                nursery.start_soon(self.remove, node(), kind, name)

    async def check(self) -> None:
        assert await self.differences(NODES) == []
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
    rng = random.Random(seed)
    users = Users(cluster, rng=rng)
    await users.prepare()
    for _ in range(30):
        await users.create_next("n1", SITES)
    await users.work(list(NODES), removes=False)
    await trio.sleep(10)
    assert {kind for kind, _ in users.exists} == set(NAMED_KINDS)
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

"""Tests for sites in a cluster.

A site has one container, whichever nodes receive its requests, even with lost calls and failed controllers.
"""

import msgspec
import pytest
import trio

from node.base.errors import Busy, Conflict, MissingImage, NodeError, PeerUnreachable, UnknownSite
from node.gateway.sites.calls import SiteResponse
from scheduler.model.errors import Overloaded
from scheduler.model.resources import Resources
from scheduler.model.site import Site, SitePhase, SiteView
from scheduler.model.spec.networking import Publish
from scheduler.sites.hosts import with_declared_hosts
from scheduler.sites.rendezvous import controller_of
from tests.simulation.cluster import Cluster, image_archive, simulated
from tests.simulation.sites import KEY, Node, SiteCluster, site, start

DETECTION_S = 6.0
SEEDS = range(3)


async def request_site_at(node: Node, views: list[SiteView], wait_s: float = 30.0) -> None:
    views.append(await node.sites.ensure_awake(site(), wait_s))


async def request_hundred_times(cluster: SiteCluster, views: list[SiteView], wait_s: float = 30.0) -> None:
    async with trio.open_nursery() as nursery:
        for number in range(100):
            nodes = cluster.alive()
            nursery.start_soon(request_site_at, nodes[number % len(nodes)], views, wait_s)


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_hundred_requests_at_different_nodes_start_one_container(simulation: Cluster, seed: int) -> None:
    cluster = await start(simulation, 5)
    views: list[SiteView] = []
    await request_hundred_times(cluster, views)
    assert {view.phase for view in views} == {SitePhase.AWAKE}
    assert len({(view.node, view.address) for view in views}) == 1
    assert cluster.starts == 1
    assert [node.name for node in cluster.controllers()] == [controller_of(KEY, cluster.nodes)]


@simulated
async def test_one_of_the_nodes_that_claim_a_site_at_once_may_create_it(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    creators = []

    async def claim(node: Node) -> None:
        async with simulation.hosts[node.name].parts.sites.ownership.claim(site()) as other:
            if not other:
                creators.append(node.name)
                await trio.sleep(1)

    async with trio.open_nursery() as nursery:
        for node in cluster.alive():
            nursery.start_soon(claim, node)
    assert creators == [controller_of(KEY, cluster.nodes)]


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_one_container_remains_with_30_percent_call_loss(simulation: Cluster, seed: int) -> None:
    cluster = await start(simulation, 4)
    simulation.network.reset_rate = 0.3
    views: list[SiteView] = []
    await request_hundred_times(cluster, views, wait_s=90.0)  # some need a third or fourth retry
    simulation.network.reset_rate = 0.0
    await trio.sleep(30)
    assert {view.phase for view in views} == {SitePhase.AWAKE}
    assert len(cluster.containers()) == 1
    assert len(cluster.controllers()) == 1


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_controller_failover_leaves_one_container(simulation: Cluster, seed: int) -> None:
    cluster = await start(simulation, 5)
    controller = controller_of(KEY, cluster.nodes)
    views: list[SiteView] = []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep, 0.5)
        for node in cluster.alive():
            if node.name != controller:
                nursery.start_soon(request_site_at, node, views)
        await trio.sleep(0.03)
        simulation.hosts[controller].power_cut()
        killed_s = trio.current_time()
    assert trio.current_time() - killed_s < DETECTION_S + 5, "nobody waits for the dead"
    assert {view.phase for view in views} == {SitePhase.AWAKE}
    (now,) = cluster.controllers()
    assert {view.keeper for view in views} == {now.name} != {controller}
    await cluster.add(controller)
    await trio.sleep(60)
    assert len(cluster.controllers()) == 1
    assert len(cluster.containers()) == 1, "the former keeper remembers the site, and gives it up"
    view = await cluster.nodes[controller].sites.ensure_awake(site(), 10.0)
    assert view.phase is SitePhase.AWAKE


@simulated
async def test_copies_are_merged_although_the_first_handover_fails(simulation: Cluster) -> None:
    cluster = await start(simulation, 2)
    simulation.network.partition(["n1"], ["n2"])
    await trio.sleep(20)
    refusals = []
    for node in cluster.alive():
        await node.sites.ensure_awake(site(always_on=True), 30.0)

        def refuse_at_first(record: object, check=node.machine.check_site_adoption) -> None:
            if trio.current_time() < refuse_until_s:
                refusals.append(record)
                raise Overloaded("Not now.")
            check(record)

        node.machine.check_site_adoption = refuse_at_first
    refuse_until_s = trio.current_time() + 40
    simulation.heal()
    await trio.sleep(35)
    assert refusals
    assert len(cluster.controllers()) == 2
    await trio.sleep(15)
    assert (len(cluster.controllers()), len(cluster.containers())) == (1, 1)


@simulated
async def test_hostname_is_unknown_only_if_every_controller_responded(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    controller = (await cluster.nodes["n1"].sites.ensure_awake(site(), 10.0)).keeper
    gateway = next(node for name, node in cluster.nodes.items() if name != controller).sites
    await gateway.drop(KEY)
    assert await gateway.find("shimoo.com.br") == ()
    simulation.hosts[controller].power_cut()
    await trio.sleep(10)
    with pytest.raises(PeerUnreachable, match="might control a site for shimoo"):
        await gateway.find("shimoo.com.br")
    await cluster.add(controller)
    await trio.sleep(10)
    assert await gateway.find("shimoo.com.br") == ()


@simulated
async def test_nodes_with_different_membership_views_create_site_once(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    first = controller_of(KEY, cluster.nodes)
    second = controller_of(KEY, cluster.nodes.keys() - {controller_of(KEY, cluster.nodes)})
    third = next(name for name in cluster.nodes if name not in (first, second))
    cluster.nodes[second].sites._controllers = lambda: [second, third]
    views: list[SiteView] = []
    async with trio.open_nursery() as nursery:
        for name in (first, second):
            nursery.start_soon(request_site_at, cluster.nodes[name], views)
    assert cluster.starts == 1
    assert len({view.job for view in views}) == 1


@simulated
async def test_gateway_cache_is_updated_by_push_and_needs_no_calls(simulation: Cluster) -> None:
    cluster = await start(simulation, 4)
    await cluster.nodes["n1"].sites.ensure_awake(site(idle_s=5.0, frozen_s=60.0), 10.0)
    for node in cluster.alive():
        (view,) = await node.sites.find("shimoo.com.br")
        assert view.phase is SitePhase.AWAKE
    calls = cluster.calls
    for _ in range(100):
        for node in cluster.alive():
            await node.sites.find("shimoo.com.br")
            await node.sites.ensure_awake(site(idle_s=5.0, frozen_s=60.0), 10.0) if node.name == "n1" else None
    assert cluster.calls == calls
    await trio.sleep(6)
    for node in cluster.alive():
        (view,) = await node.sites.find("shimoo.com.br")
        assert (view.phase, view.address) == (SitePhase.FROZEN, "")
    view = await cluster.nodes["n2"].sites.wake(KEY, 10.0)
    assert view.phase is SitePhase.AWAKE
    assert not any(node.frozen for node in cluster.alive())


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_restarted_controller_remembers_frozen_sites(simulation: Cluster, seed: int) -> None:
    cluster = await start(simulation, 3)
    old = await cluster.nodes["n1"].sites.ensure_awake(site(idle_s=5.0), 10.0)
    await trio.sleep(7)
    simulation.hosts[old.keeper].crash()
    await cluster.add(old.keeper)
    await trio.sleep(1)
    gateway = next(node for name, node in cluster.nodes.items() if name != old.keeper).sites
    assert (await gateway.show(KEY)).phase is SitePhase.FROZEN
    assert (await gateway.wake(KEY, 10.0)).phase is SitePhase.AWAKE
    assert not any(node.frozen for node in cluster.alive())


@simulated
async def test_stale_response_does_not_overwrite_newer_state(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = next(node for node in cluster.alive() if not node.machine.controls_site(KEY)).sites
    old = await gateway.ensure_awake(site(idle_s=5.0), 10.0)
    await trio.sleep(7)
    assert gateway._unwrap(SiteResponse(old)).phase is SitePhase.FROZEN
    await cluster.add(old.keeper)  # the controller's counter continues after a restart
    await trio.sleep(1)
    assert (await gateway.show(KEY)).phase is SitePhase.FROZEN


@simulated
async def test_gateway_resends_spec_that_another_gateway_overwrote(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    one = cluster.nodes["n1"].sites
    other = cluster.nodes["n2"].sites
    for _ in range(3):
        for gateway, idle_s in ((one, 5.0), (other, 7.0)):
            view = await gateway.ensure_awake(site(idle_s=idle_s), 10.0)
            (controller,) = cluster.controllers()
            assert controller.machine.site_spec(KEY).idle_s == idle_s
            await trio.sleep(0.1)
    assert cluster.starts == 1
    assert view.phase is SitePhase.AWAKE


@simulated
async def test_open_request_keeps_site_awake_and_idle_time_starts_at_close(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    wanted = site(idle_s=5.0, frozen_s=60.0)
    view = await cluster.nodes["n1"].sites.ensure_awake(wanted, 10.0)
    gateway = cluster.nodes["n3"].sites
    await gateway.find("shimoo.com.br")
    gateway.uses.request_started(view)
    await trio.sleep(100)
    assert (await gateway.show(KEY)).phase is SitePhase.AWAKE
    assert (await gateway.show(KEY)).open == 1
    gateway.uses.request_finished(view)
    await trio.sleep(4)
    assert (await gateway.show(KEY)).phase is SitePhase.AWAKE
    await trio.sleep(2.5)
    assert (await gateway.show(KEY)).phase is SitePhase.FROZEN
    await gateway.wake(KEY, 10.0)
    await gateway.busy(KEY, 200.0)
    await trio.sleep(190)
    assert (await gateway.show(KEY)).phase is SitePhase.AWAKE
    await trio.sleep(80)
    assert (await gateway.show(KEY)).phase is SitePhase.ASLEEP


@simulated
async def test_new_site_for_cached_hostname_is_found_immediately(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = cluster.nodes["n3"].sites
    assert await gateway.find("shimoo.com.br") == ()
    await cluster.nodes["n1"].sites.ensure_awake(site(), 10.0)
    await cluster.nodes["n1"].sites.ensure_awake(site("b:u:shimoo:2"), 10.0)
    await trio.sleep(0.1)
    assert [view.key for view in await gateway.find("shimoo.com.br")] == [KEY, "b:u:shimoo:2"]
    await cluster.nodes["n2"].sites.drop(KEY)
    await trio.sleep(0.1)
    assert [view.key for view in await gateway.find("shimoo.com.br")] == ["b:u:shimoo:2"]
    with pytest.raises(UnknownSite):
        await gateway.wake(KEY, 10.0)


@simulated
async def test_hostname_has_one_owner_after_conflicting_claims_in_partition(simulation: Cluster) -> None:
    def site_of(owner: str, unix_s: float) -> Site:
        return with_declared_hosts(msgspec.structs.replace(site(f"b:u:{owner}:1"), owner=owner), unix_s)

    cluster = await start(simulation, 3)
    gateways = [node.sites for node in cluster.alive()]
    for gateway in gateways:
        gateway._controllers = gateway._candidates = lambda name=gateway._peers.name: [name]
    await gateways[0].ensure_awake(site_of("taker", 200.0), 10.0)
    await gateways[1].ensure_awake(site_of("shimoo", 100.0), 10.0)
    for gateway in gateways:
        gateway._controllers = gateway._candidates = lambda: list(cluster.nodes)
        gateway._cache._hosts.clear()
    for gateway in gateways:
        assert {view.owner for view in await gateway.find("shimoo.com.br")} == {"shimoo"}
    with pytest.raises(Conflict, match="belongs to another user's site"):
        await gateways[2].ensure_awake(site_of("late", 50.0), 10.0)
    await gateways[2].ensure_awake(site_of("late", -300.0), 10.0)
    await trio.sleep(0.1)
    for gateway in gateways:
        assert {view.owner for view in await gateway.find("shimoo.com.br")} == {"late"}, "an operator gave it away"


@simulated
async def test_refusals_are_immediate_and_keep_their_type(simulation: Cluster) -> None:
    cluster = await start(simulation, 3, sites_per_user_max=1)
    gateway = cluster.nodes["n2"].sites
    one = "b:u:shimoo:1"
    other = "b:u:shimoo:2"
    await gateway.ensure_awake(site(one), 10.0)
    before_s = trio.current_time()
    with pytest.raises(Busy, match="sites_per_user_max"):
        await gateway.ensure_awake(site(other), 30.0)
    assert trio.current_time() - before_s < 1.0
    await gateway.ensure_awake(site(one, always_on=True), 10.0)
    with pytest.raises(Conflict, match="always on"):
        await gateway.sleep(one)


@pytest.mark.parametrize("seed", SEEDS)
@simulated
async def test_concurrent_instances_are_spread_and_stay_spread_after_restart(simulation: Cluster, seed: int) -> None:
    cluster = await start(simulation, 4)
    views = list[SiteView]()

    async def want(node: Node, key: str) -> None:
        views.append(await node.sites.ensure_awake(site(key), 30.0))

    async with trio.open_nursery() as nursery:
        for number, node in enumerate(cluster.alive(), start=1):
            nursery.start_soon(want, node, f"b:u:shimoo:{number}")
    assert len({view.node for view in views}) == 4
    gateway = cluster.nodes["n1"].sites
    for view in views:
        await gateway.restart(view.key)
    await trio.sleep(20)
    views, before = [await gateway.show(view.key) for view in views], {view.job for view in views}
    assert (len({view.node for view in views}), before & {view.job for view in views}) == (4, set())


@simulated
async def test_site_with_two_hostnames_needs_no_calls_once_cached(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = cluster.nodes["n2"].sites
    both = [msgspec.structs.replace(site(), hosts=(host,)) for host in ("a.br", "www.a.br")]
    for _ in range(2):
        for variant in both:
            await gateway.ensure_awake(variant, 30.0)
    await trio.sleep(1.0)
    calls = cluster.calls
    for variant in both * 10:
        assert (await gateway.ensure_awake(variant, 30.0)).hosts == ("a.br", "www.a.br")
    assert cluster.calls == calls


@simulated
async def test_site_keeps_old_version_if_next_image_is_missing(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = cluster.nodes["n2"].sites
    wanted = site(application="app")
    following = msgspec.structs.replace(
        wanted, spec=msgspec.structs.replace(wanted.spec, image="next"), application="app;v=next"
    )
    with pytest.raises(MissingImage):
        await gateway.ensure_awake(following, 10.0)
    await gateway.ensure_awake(wanted, 10.0)
    view = await gateway.ensure_awake(following, 10.0)
    assert (view.phase, view.application, cluster.starts) == (SitePhase.AWAKE, "app", 1)
    assert "which no node has" in (await gateway.show(KEY)).reason


@simulated
async def test_site_images_are_copied_to_second_node(simulation: Cluster) -> None:
    cluster = await start(simulation, 5)
    digests = []
    for name in ("app", "base"):
        response = await simulation.request("n1", "PUT", f"/v1/images/{name}", content=image_archive(name.encode()))
        digests.append(response.json()["digest"])
    spec = msgspec.structs.replace(site().spec, image="app;base")
    view = await cluster.nodes["n2"].sites.ensure_awake(msgspec.structs.replace(site(), spec=spec), 30.0)
    await trio.sleep(1.0)
    holders = {name for name, host in simulation.hosts.items() if host.base.images.has(digests)}
    assert len(holders) >= 2
    assert len(holders - {"n1", view.node}) <= 1


@simulated
async def test_unschedulable_site_is_reported_immediately_and_fixed_by_next_spec(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = cluster.nodes["n2"].sites
    good = site()
    request = Resources(250, 1 << 50)
    huge = msgspec.structs.replace(good, spec=msgspec.structs.replace(good.spec, request=request))
    before_s = trio.current_time()
    view = await gateway.ensure_awake(huge, 30.0)
    assert (view.phase, view.hopeless) == (SitePhase.STARTING, True)
    assert "insufficient memory on 3 of 3 nodes" in view.reason
    assert trio.current_time() - before_s < 5.0
    assert (await gateway.ensure_awake(good, 30.0)).phase is SitePhase.AWAKE
    assert len(cluster.containers()) == 1


@simulated
async def test_sleeping_site_moves_to_joining_node_and_wakes_there(simulation: Cluster) -> None:
    cluster = await start(simulation, 2)
    keys = [f"b:u:user{number}:1" for number in range(1, 100)]
    key = next(key for key in keys if controller_of(key, ["n1", "n2", "n3"]) == "n3")
    gateway = cluster.nodes["n1"].sites
    await gateway.ensure_awake(site(key), 10.0)
    await gateway.sleep(key)
    await cluster.add("n3")
    await trio.sleep(5)
    assert [node.name for node in cluster.controllers(key)] == ["n3"]
    view = await gateway.wake(key, 10.0)
    assert (view.keeper, view.phase) == ("n3", SitePhase.AWAKE)


@simulated
async def test_site_port_is_published_once_without_routed_network(simulation: Cluster) -> None:
    cluster = await start(simulation, 2)
    gateway = cluster.nodes["n1"].sites
    gateway._published = True
    await gateway.ensure_awake(site(), 10.0)
    (controller,) = cluster.controllers()
    assert controller.machine.site_spec(KEY).spec.networking.publish == (Publish(8080),)
    assert gateway._reachable(controller.machine.site_spec(KEY)) == controller.machine.site_spec(KEY)


@simulated
async def test_controller_reprobes_unready_address(simulation: Cluster) -> None:
    cluster = await start(simulation, 3)
    gateway = cluster.nodes["n2"].sites
    view = await gateway.ensure_awake(site(), 10.0)
    assert (await gateway.report_unready(KEY, view.keeper, "refused")).phase is SitePhase.STARTING
    assert (await gateway.wake(KEY, 10.0)).address == view.address
    with pytest.raises(NodeError):
        await gateway.report_unready(KEY, "nobody", "refused")

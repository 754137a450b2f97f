"""Run complete node state machines under faults in many seeded worlds. No world may violate a guarantee."""

from dataclasses import replace

import pytest

from sim.faults.drawn_plan import draw_plan
from sim.faults.plan import FaultKinds, Plan
from sim.faults.world import World, format_world, run_world

pytestmark = pytest.mark.slow

SEEDS_EACH = 10


def assert_batch_passes(batch: int) -> None:
    for seed in range(batch * SEEDS_EACH, (batch + 1) * SEEDS_EACH):
        result = run_world(seed)
        assert result.passed, format_world(result)


@pytest.mark.parametrize("batch", range(5))
def test_no_random_simulation_violates_a_guarantee(batch: int) -> None:
    assert_batch_passes(batch)


@pytest.mark.parametrize("batch", range(5, 14))
def test_further_random_simulations_violate_no_guarantee(batch: int) -> None:
    assert_batch_passes(batch)


def test_simulation_with_many_nodes_and_homes_violates_no_guarantee() -> None:
    result = run_world(5, nodes=20, homes=5)
    assert result.passed, format_world(result)


@pytest.mark.parametrize("batch", range(4))
def test_no_simulation_with_real_gossip_violates_a_guarantee(batch: int) -> None:
    for seed in range(batch * 5, (batch + 1) * 5):
        result = run_world(seed, gossip=True)
        assert result.passed, format_world(result)


def test_settings_reach_every_node_by_real_gossip() -> None:
    drawn = draw_plan(1, 4, 4, 1)
    features = replace(drawn.features, licences=True)
    world = World(replace(drawn, features=features, gossip=True, faults=(), requests=()))
    world.begin()
    world.run_until(10.0)
    assert all("licence/tool" in dict(host.agent.settings()) for host in world.hosts.values() if host.agent)


@pytest.mark.parametrize("gossip", [False, True])
@pytest.mark.parametrize(("seed", "nodes"), [(5341, 3), (5083, 2)])
def test_permanently_failed_home_releases_its_licences(seed: int, nodes: int, gossip: bool) -> None:
    result = run_world(seed, nodes, nodes, 25, gossip=gossip)
    assert result.passed, format_world(result)


def test_rerun_on_partitioned_host_is_not_attributed_to_host_with_same_name() -> None:
    result = run_world(7201197, 3, 3, 25)
    assert result.passed, format_world(result)


def test_same_seed_gives_identical_trace() -> None:
    first = run_world(3, traced=True)
    second = run_world(3, traced=True)
    assert first.trace == second.trace
    assert first.figures == second.figures


def test_passing_randomly_chosen_parameters_explicitly_gives_same_simulation() -> None:
    drawn = run_world(11)
    named = run_world(11, nodes=len(drawn.plan.nodes), homes=len(drawn.plan.homes))
    assert named.figures == drawn.figures
    assert f"--nodes {len(drawn.plan.nodes)} --homes {len(drawn.plan.homes)} --jobs " in drawn.command
    assert drawn.command.endswith(" --seed 11")


def test_random_simulations_contain_many_faults() -> None:
    results = [run_world(seed) for seed in range(12)]
    assert sum(result.figures["containers"] for result in results) > 200
    assert sum(result.figures["lost"] for result in results) > 50
    assert len({name for result in results for name in result.plan.features.names()}) > 20


def test_power_losses_drop_unsynced_commits_without_violating_guarantees() -> None:
    results = [run_world(seed, plan=_with_power_losses(seed)) for seed in range(12)]
    for result in results:
        assert result.passed, format_world(result)
    assert sum(result.figures["commits lost"] for result in results) > 20


@pytest.mark.parametrize("seed", range(4))
def test_no_gpu_is_overallocated(seed: int) -> None:
    faults = FaultKinds(agent_crashes=True, host_crashes=True, loss=True, preemption=bool(seed % 2))
    plan = draw_plan(seed, nodes=3, jobs=20, features=replace(faults, gpus=True, arrays=True, gangs=True))
    assert run_world(seed, plan=plan).violations == ()


def _with_power_losses(seed: int) -> Plan:
    return draw_plan(seed, nodes=4, jobs=20, features=FaultKinds(host_crashes=True, arrays=True, singles=True))


def test_consecutive_host_failures_lose_no_job_with_etcd() -> None:
    failovers = 0
    for seed in range(25):
        result = run_world(seed, plan=_ha_plan(seed), traced=True)
        assert result.passed, format_world(result)
        failovers += sum("takes over this home" in line for line in result.trace)
    assert failovers > 50


def _ha_plan(seed: int) -> Plan:
    features = FaultKinds(protected=True, agent_crashes=True, singles=True, arrays=True, loss=True)
    return draw_plan(seed, nodes=5, homes=5, jobs=20, features=features)


def test_limits_hold_while_cancelled_tasks_stop() -> None:
    features = FaultKinds(cancels=True, licences=True, limits=True, arrays=True, gangs=True)
    for seed in range(12):
        result = run_world(seed, plan=draw_plan(seed, nodes=4, homes=3, jobs=25, features=features))
        assert result.passed, format_world(result)


def test_jobs_with_partition_lists_follow_changes_and_limits() -> None:
    features = FaultKinds(partition_lists=True, arrays=True, gangs=True, requeues=True, holds=True)
    for seed in range(8):
        result = run_world(seed, plan=draw_plan(seed, nodes=4, homes=3, jobs=25, features=features))
        assert result.passed, format_world(result)

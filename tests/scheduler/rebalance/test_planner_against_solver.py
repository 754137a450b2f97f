"""In 95 of 100 clusters that can be improved, a plan is within one move or one host of the exact answer.

Every plan is also legal at each step, and leaves nothing for a second plan.
"""

import random
from itertools import count, islice

import pytest

from scheduler.model.rebalance import Demand
from scheduler.model.resources import WHOLE, Resources
from scheduler.rebalance.planner import plan_balance, plan_packing, plan_room
from tests.scheduler.rebalance.exact import random_world


def excess_moves(world, cost, planner):
    """Return the planner's moves beyond the optimum, or None if the cluster cannot be improved."""
    lowest, fewest = world.optimum(cost)
    if not fewest:
        return None
    plan = planner(world.inventories(world.start))
    result = world.after(plan)
    assert not planner(world.inventories(result)).moves
    return len(plan.moves) - fewest if cost(result) == lowest else float("inf")


def spread(seed):
    world = random_world(seed)
    return excess_moves(world, world.shared_pairs, plan_balance)


def overload(seed):
    world = random_world(seed, bursts=True)
    return excess_moves(world, world.overloaded, plan_balance)


def job(seed):
    world = random_world(seed)
    rng = random.Random(-seed)
    nodes = rng.choice((1, 1, 2))
    is_exclusive = rng.random() < 0.3
    amount = Resources(rng.randint(3, 8), rng.randint(3, 8))
    if sum(host.cpu >= amount.cpu_milli and host.memory >= amount.memory_bytes for host in world.hosts) < nodes:
        return None

    def is_blocked(state):
        fitting = 0
        for number, host in enumerate(world.hosts):
            cpu, memory, _ = world.load(state, number)
            has_room = cpu + amount.cpu_milli <= host.cpu and memory + amount.memory_bytes <= host.memory
            fitting += has_room and not (is_exclusive and cpu)
        return fitting < nodes

    demand = Demand(99, amount + WHOLE if is_exclusive else amount, nodes=nodes)
    return excess_moves(world, is_blocked, lambda hosts: plan_room(hosts, [demand]))


def pack(seed):
    world = random_world(seed)
    lowest, fewest = world.optimum(lambda state: len({host for _, host in state}))
    plan = plan_packing(world.inventories(world.start))
    result = world.after(plan)
    occupied = {f"n{host}" for _, host in result}
    assert set(plan.empty_hosts) == {f"n{host}" for host in range(len(world.hosts))} - occupied
    assert not plan_packing(world.inventories(result)).moves
    return len(occupied) - lowest if fewest else None


@pytest.mark.slow
@pytest.mark.parametrize("mode", [spread, overload, job, pack])
def test_plans_are_nearly_optimal(mode):
    excesses = list(islice((excess for excess in map(mode, count()) if excess is not None), 100))
    assert min(excesses) >= 0
    assert sum(excess <= 1 for excess in excesses) >= 95

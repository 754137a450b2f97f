"""The workloads by name, and the seeds of each that every test run includes."""

import dataclasses

from msgspec.structs import replace

from tests.simulation import stored
from tests.simulation.purposeful import (
    connections,
    controllers,
    failures,
    layouts,
    power,
    preemption,
    queues,
    recovery,
    restrictions,
)
from tests.simulation.purposeful.script import Script
from tests.simulation.scenarios import table
from tests.simulation.workload.generate import generate
from tests.simulation.workload.plan import RANDOM, Plan
from tests.simulation.workload.sleepers import with_sleepers

FIXED_SEEDS = {
    restrictions.access: 1,
    queues.ranking: 1,
    queues.backfill: 2,
    restrictions.limits: 2,
    restrictions.conditions: 1,
    recovery.recovery: 2,
    queues.reservations: 1,
    queues.shares: 1,
    queues.contention: 2,
    queues.placement: 2,
    layouts.layouts: 2,
    preemption.preemption: 2,
    preemption.workers: 1,
    failures.restarts: 1,
    failures.outages: 3,
    failures.pauses: 1,
    failures.crashes: 2,
    failures.storage: 2,
    failures.memory: 1,
    failures.maintenance: 1,
    connections.connections: 1,
    connections.backends: 2,
    connections.traffic: 2,
    connections.yielding: 1,
    controllers.rollouts: 2,
    controllers.schedules: 2,
    power.sleeping: 1,
}
"""The number of fixed seeds of each purposeful workload. Scenarios and fresh seeds cover its other variants."""
RANDOM_SEEDS = 1
SLEEPERS_EVERY = 5
"""Every fifth seed of a workload adds a sleeping host. Workloads have fewer variants, so each variant gets one."""
PURPOSEFUL = {workload.__name__: workload for workload in FIXED_SEEDS}
SCENARIOS = table.load()
WORKLOADS = (*SCENARIOS, *PURPOSEFUL, RANDOM)


def plan_of(workload: str, seed: int) -> Plan | table.Scenario:
    """Return the plan of a workload's seed. The name of a stored plan selects that plan, with another schedule."""
    if workload not in WORKLOADS:
        plan = stored.load(workload)
        return replace(plan, seed=plan.seed + seed)
    if workload in SCENARIOS:
        return dataclasses.replace(SCENARIOS[workload], seed=seed)
    if workload == RANDOM:
        plan = generate(seed)
    else:
        script = Script(workload, seed)
        PURPOSEFUL[workload](script)
        plan = script.plan()
    return with_sleepers(plan) if plan.sleepers or seed % SLEEPERS_EVERY == SLEEPERS_EVERY - 1 else plan


def fixed_seeds() -> list[tuple[str, int]]:
    """Return the first seed of every scenario and workload, then the other seeds, the stored plans and random ones."""
    seeds = [(name, 0) for name in SCENARIOS]
    seeds += [(workload.__name__, seed) for workload, count in FIXED_SEEDS.items() for seed in range(count)]
    seeds.sort(key=lambda pair: pair[1])
    seeds += [(name, 0) for name in stored.names()]
    return seeds + [(RANDOM, seed) for seed in range(RANDOM_SEEDS)]

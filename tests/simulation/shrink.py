"""Reduce a failing plan to a few steps that violate the same guarantee."""

from collections.abc import Callable

from msgspec.structs import replace

from sim.faults.shrink import remove_chunks
from tests.simulation.workload.plan import Fault, Plan, Request

RUNS_MAX = 150
_ESSENTIAL_FIELDS = ("image", "argv", "cpu_milli", "env", "name")


def shrink(plan: Plan, fails: Callable[[Plan], bool], runs_max: int = RUNS_MAX) -> Plan:
    """Return the smallest plan for which `fails` was true in at most `runs_max` calls."""
    runs = 0

    def attempt(**changes: object) -> bool:
        nonlocal plan, runs
        candidate = replace(plan, **changes)
        if candidate == plan or runs >= runs_max:
            return False
        runs += 1
        if not fails(candidate):
            return False
        plan = candidate
        return True

    def attempt_step(position: int, **changes: object) -> None:
        steps = list(plan.steps)
        steps[position] = replace(steps[position], **changes)
        attempt(steps=tuple(steps))

    attempt(steps=tuple(step for step in plan.steps if isinstance(step, Request)))
    attempt(steps=tuple(step for step in plan.steps if isinstance(step, Fault) or step.method != "GET"))
    before = None
    while plan != before:
        before = plan
        attempt(ha=False)
        attempt(thresholds={}, config={})
        remove_chunks(lambda: plan.steps, lambda steps: attempt(steps=tuple(steps)))
    remove_chunks(lambda: list(plan.thresholds.items()), lambda items: attempt(thresholds=dict(items)))
    remove_chunks(lambda: list(plan.config.items()), lambda items: attempt(config=dict(items)))
    for position, step in enumerate(plan.steps):
        if isinstance(step, Request) and isinstance(step.body, dict):
            for field in sorted(step.body.keys() - _ESSENTIAL_FIELDS):
                body = plan.steps[position].body
                attempt_step(position, body={name: value for name, value in body.items() if name != field})
    return plan

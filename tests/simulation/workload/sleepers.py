"""Add sleeping hosts to a plan, and wake them at its end after more than a year.

Jobs can wake the sleepers of the workloads in `WAKING`. The checks of the other workloads model exactly the plan's own
hosts, so their sleepers are cordoned, and nothing may switch them on.
"""

import time

import trio
from msgspec.structs import replace

from tests.simulation.workload.plan import RANDOM, Fault, Machine, Plan, Step
from tests.simulation.workload.session import Session, poll

WAKING = (RANDOM, "sleeping")
MACHINE = Machine(labels={"rack": "a"})
USABLE_MAX = 2
"""Any further sleepers are cordoned in every workload."""
BOOT_S = 10.0
STOP_S = 5.0
PATIENCE_S = 120.0
LONG_SLEEP_S = 400 * 86_400.0
EXPIRY_S = 70.0
"""The time in which the agents notice that tombstones have expired."""
RETURN_CHECK = "long_sleep_brings_nothing_back"


def with_sleepers(plan: Plan) -> Plan:
    """Return a plan with sleeping hosts, and without the steps that would make its own hosts sleep."""
    steps = tuple(step for step in plan.steps if not _concerns_power(step))
    return replace(plan, ha=True, sleepers=max(1, plan.sleepers), steps=steps)


def _concerns_power(step: Step) -> bool:
    if isinstance(step, Fault) or step.method == "GET":
        return False
    return "/power" in step.path or "/protection" in step.path or "'power'" in str(step.body)


async def begin(session: Session) -> None:
    names = session.plan.sleeper_names
    session.cluster.power.boot_s = BOOT_S
    setting = {"enabled": True, "idle_s": 10, "stop_timeout_s": STOP_S, "excluded_nodes": session.nodes}
    assert (await session.call("PUT /v1/settings/{kind}/{name}", "power", "default", body=setting)).succeeded
    usable = names[:USABLE_MAX] if session.plan.workload in WAKING else []
    session.machines |= dict.fromkeys(usable, MACHINE)
    for name in names:
        if name not in usable:  # The checks take a recorded cordon for a part of the workload.
            assert (await session.cluster.request("n1", "POST", f"/v1/nodes/{name}/cordon")).is_success
    assert await send_to_sleep(session), "the additional hosts did not fall asleep"
    session.history.exchanges.clear()
    session.history.start_unix_s = time.time()


async def send_to_sleep(session: Session, patience_s: float = PATIENCE_S) -> bool:
    """Request a sleep of the sleepers, and return whether they have fallen asleep in time."""
    names = session.plan.sleeper_names

    async def are_asleep() -> bool:
        states = {host["name"]: host["state"] for host in await session.items("power")}
        return all(states.get(name) == "asleep" for name in names)

    request = await session.call("POST /v1/power/sleep", body={"nodes": names})
    return request.succeeded and await poll(are_asleep, patience_s)


async def return_after_a_year(session: Session) -> None:
    """Wake the sleepers, which still store the workloads that have been removed since. Nothing may come back."""
    names = session.plan.sleeper_names
    if not await send_to_sleep(session):  # They can be needed in place of a destroyed host.
        return
    before = await _objects(session, session.nodes[0])
    session.cluster.jump_wall_clock(LONG_SLEEP_S)
    await trio.sleep(EXPIRY_S)
    error_count = len(session.cluster.errors())
    woken_unix_s = time.time()
    await session.call("POST /v1/power/wake", body={"nodes": names})
    await trio.sleep(BOOT_S + 8)
    session.history.judged[RETURN_CHECK] += 1
    for name in (*names, session.nodes[0]):
        after = await _objects(session, name)
        if after != before:
            session.history.report(RETURN_CHECK, f"{name} lists {after} instead of {before}")
    if started := [run.name for run in session.cluster.runs() if run.started_unix_s > woken_unix_s]:
        session.history.report(RETURN_CHECK, f"{started} started")
    for error in session.cluster.errors()[error_count:]:
        session.history.report(RETURN_CHECK, error.traceback)


async def _objects(session: Session, node: str) -> list[str]:
    objects = []
    for collection in ("settings", "secrets", "schedules", "services"):
        listing = await session.call(f"GET /v1/{collection}", node=node)
        objects += (
            [f"{collection} {item['name']}" for item in listing.document] if listing.succeeded else [str(listing)]
        )
    return sorted(objects)

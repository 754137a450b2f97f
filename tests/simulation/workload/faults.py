"""Inject the faults of a plan. Each function causes one kind of fault, and returns when it has ended."""

import time
from collections.abc import Sequence
from functools import partial
from typing import Any

import trio

from tests.simulation.edges.tripwire import RESPONSE, STEPS, Tripwire
from tests.simulation.workload.history import Outage
from tests.simulation.workload.plan import Fault
from tests.simulation.workload.session import Session, host_spec, poll

TIME_JUMP = "time jump"
BROKEN_NODE = "broken node"
POWER_CUT = "power cut"
KEY_ROTATION = "key rotation"
FROZEN_AGENT = "frozen agent"
LOST_QUORUM = "lost quorum"
DRAIN = "drain"
ARMED_S_MAX = 10.0


async def inject(session: Session, fault: Fault) -> None:
    if session.history.destroyed.intersection(fault.nodes):
        return
    outage = Outage(fault, time.time())
    session.history.outages.append(outage)
    if fault.kind == TIME_JUMP:
        session.cluster.jump_wall_clock(fault.lasts_s)
    else:
        await FAULTS[fault.kind](session, fault)
    outage.end_unix_s = time.time()


async def _endure(session: Session, fault: Fault) -> None:
    """Wait for a fault's duration, and then read the cluster's status as an operator would."""
    await trio.sleep(fault.lasts_s)
    with trio.move_on_after(3):
        for collection in ("nodes", "members", "jobs"):
            await session.items(collection)


async def _interrupt(session: Session, fault: Fault, nodes: Sequence[str], method: str) -> None:
    for name in nodes:
        getattr(session.cluster.hosts[name], method)()
    await _endure(session, fault)
    for name in nodes:
        session.cluster.hosts[name].start()


async def _interrupt_at(step: str, method: str, session: Session, fault: Fault) -> None:
    """Interrupt a host at one of its next steps, or after ARMED_S_MAX if it performs too few."""
    host = _victim(session, fault)
    interrupted = trio.Event()

    def interrupt() -> None:
        getattr(host, method)()
        session.history.judged[f"interrupted_{step}"] += 1
        interrupted.set()

    host.tripwire = Tripwire(step, fault.after_steps, interrupt)
    with trio.move_on_after(ARMED_S_MAX):
        await interrupted.wait()
    host.tripwire = None
    await _interrupt(session, fault, fault.victims, method)


async def _impair(session: Session, fault: Fault, part: object, **attributes: Any) -> None:
    originals = {name: getattr(part, name) for name in attributes}
    if originals == attributes:
        return
    for name, value in attributes.items():
        setattr(part, name, value)
    await _endure(session, fault)
    for name, value in originals.items():
        setattr(part, name, value)


async def _partition(session: Session, fault: Fault) -> None:
    others = [name for name in session.nodes if name not in fault.nodes]
    session.cluster.network.partition(list(fault.nodes), others)
    await _endure(session, fault)
    session.cluster.network.heal()


async def _lose_commit_response(session: Session, fault: Fault) -> None:
    """Isolate a host between its next commit in etcd and the response."""
    host = _victim(session, fault)

    def isolate() -> None:
        session.cluster.network.partition([host.name], [name for name in session.nodes if name != host.name])
        session.history.judged[f"interrupted_{RESPONSE}"] += 1

    host.tripwire = Tripwire(RESPONSE, fault.after_steps, isolate)
    await _endure(session, fault)
    host.tripwire = None
    session.cluster.network.heal()


async def _drain(session: Session, fault: Fault) -> None:
    await session.call("POST /v1/nodes/{name}/drain", fault.nodes[0], deadline_s="3")
    await _endure(session, fault)
    await session.call("POST /v1/nodes/{name}/uncordon", fault.nodes[0])


async def _rotate_key(session: Session, fault: Fault) -> None:
    added = await session.call("POST /v1/keys", body={"add": "new"})
    if not added.succeeded:
        return
    used = await session.call("POST /v1/keys", body={"use": added.document["id"]})
    await trio.sleep(fault.lasts_s / 10)
    # A host that misses a whole rotation must join again, so a careful operator waits for all hosts.
    reports = used.document["nodes"] if used.succeeded else []
    updated = {node["name"] for node in reports if node["seals"] == added.document["id"]}
    if updated.issuperset(session.nodes):
        await session.call("POST /v1/keys", body={"remove": added.document["nodes"][0]["seals"]})


async def _replace_host(session: Session, fault: Fault) -> None:
    if session.history.wiped:
        return  # The cluster may not have restored its redundancy yet.
    name = fault.nodes[0]
    session.history.wiped.add(name)
    session.history.destroyed.add(name)
    session.cluster.hosts[name].destroy()
    await _endure(session, fault)

    async def is_removed() -> bool:
        removal = await session.call("DELETE /v1/nodes/{name}", name)
        return removal.succeeded or removal.status == 404

    await poll(is_removed, 300)
    host = session.cluster.add_host(host_spec(session.plan, session.machines[name]))
    session.machines[host.name] = session.machines[name]


async def _reinstall(session: Session, fault: Fault) -> None:
    if session.history.wiped:
        return
    host = _victim(session, fault)
    session.history.wiped.add(host.name)
    host.destroy()
    await _endure(session, fault)
    session.cluster.add_host(host.spec, host.name)


def _victim(session: Session, fault: Fault) -> Any:
    return session.cluster.hosts[fault.nodes[0]]


FAULTS = {
    "agent crash": lambda session, fault: _interrupt(session, fault, fault.nodes, "crash"),
    "agent stop": lambda session, fault: _interrupt(session, fault, fault.nodes, "stop"),
    FROZEN_AGENT: lambda session, fault: _interrupt(session, fault, fault.victims, "freeze"),
    LOST_QUORUM: lambda session, fault: _impair(session, fault, session.cluster.network, blocks_etcd=True),
    POWER_CUT: lambda session, fault: _interrupt(session, fault, fault.nodes, "power_cut"),
    "blackout": lambda session, fault: _interrupt(session, fault, session.nodes, "power_cut"),
    "partition": _partition,
    "packet loss": lambda session, fault: _impair(session, fault, session.cluster.network, loss=0.2, delay_s=0.05),
    "slow network": lambda session, fault: _impair(session, fault, session.cluster.network, delay_s=0.3),
    "connection resets": lambda session, fault: _impair(session, fault, session.cluster.network, reset_rate=0.05),
    "unknown commits": lambda session, fault: _impair(session, fault, session.cluster.etcd, unknown_outcome_rate=0.2),
    "lost commit response": _lose_commit_response,
    "slow disk": lambda session, fault: _impair(session, fault, _victim(session, fault).disk, delay_s=1.0),
    "full disk": lambda session, fault: _impair(session, fault, _victim(session, fault).disk, is_full=True),
    BROKEN_NODE: lambda session, fault: _impair(session, fault, _victim(session, fault), start_error="mount failed"),
    "wrong clock": lambda session, fault: _impair(session, fault, _victim(session, fault), clock_error_s=-40.0),
    "reinstallation": _reinstall,
    DRAIN: _drain,
    KEY_ROTATION: _rotate_key,
    "host replacement": _replace_host,
    **{f"agent crash at a {step}": partial(_interrupt_at, step, "crash") for step in STEPS},
    **{f"power cut at a {step}": partial(_interrupt_at, step, "power_cut") for step in STEPS},
}

"""Run the gossip component as a program that `compare.py` controls through stdin and stdout.

`agent.py` is the entry point. Events are written to stdout as one JSON object per line:

    {"ev": "ready"}
    {"ev": "join"|"suspect"|"recovered"|"dead"|"left", "node": NAME}
    {"ev": "update", "node": NAME, "tags": {...}}

Commands are read from stdin:

    {"op": "tag", "k": KEY, "v": VALUE}

The KEY argument is 32 base64-encoded bytes. Both a down agent (its host refused three nodes) and a failed
one are reported as dead. A down agent that later fails is reported only once.
"""

import base64
import logging
import os
from collections.abc import Sequence

import msgspec
import trio

from cluster import GossipConfig, MemberChanged, StateChanged, Status
from node.agent.garbage_collection import tune_garbage_collector
from node.peers.gossip import GossipService, GossipSettings

LIVE = (Status.ALIVE, Status.SUSPECT)


def emit(**event: object) -> None:
    """Write one event to stdout."""
    os.write(1, msgspec.json.encode(event) + b"\n")


def on_member(change: MemberChanged) -> None:
    """Emit an event for a membership change."""
    name = change.member.name
    old = change.old
    new = change.new
    if new == Status.ALIVE:
        emit(ev="recovered" if old == Status.SUSPECT else "join", node=name)
    elif new == Status.SUSPECT:
        emit(ev="suspect", node=name)
    elif new in (Status.DOWN, Status.FAILED) and old in LIVE:
        emit(ev="dead", node=name)
    elif new == Status.LEFT:
        emit(ev="left", node=name)


def on_state(change: StateChanged) -> None:
    """Emit an event for a state change."""
    if change.value is None:
        return
    text = change.value.decode("utf-8", "replace")
    emit(ev="update", node=change.name, tags={change.key: text})


def execute(service: GossipService, line: bytes) -> None:
    """Execute one command from stdin."""
    command = msgspec.json.decode(line)
    if command["op"] == "tag":
        service.set_state(command["k"], command["v"].encode())


async def run(name: str, bind: str, seed: str, key: str, **overrides: float) -> None:
    """Run gossip until stdin is closed."""
    host, port = bind.rsplit(":", 1)
    seed_host, seed_port = seed.rsplit(":", 1)
    settings = GossipSettings(
        name=name,
        host=host,
        port=int(port),
        cluster_key=base64.b64decode(key),
        seeds=((seed_host, int(seed_port)),) if seed != bind else (),
        config=GossipConfig(**overrides),  # type: ignore[arg-type]
    )
    service = GossipService(settings)
    service.subscribe(on_member, on_state)
    async with trio.open_nursery() as nursery:
        await nursery.start(service.run)
        emit(ev="ready")
        tune_garbage_collector()
        pending = b""
        while True:
            await trio.lowlevel.wait_readable(0)
            data = os.read(0, 65536)
            if not data:
                break
            *lines, pending = (pending + data).split(b"\n")
            for line in lines:
                execute(service, line)
        nursery.cancel_scope.cancel()


def main(arguments: Sequence[str]) -> None:
    """Run the agent with the arguments NAME, HOST:PORT, SEED and KEY."""
    logging.disable(logging.WARNING)  # The events replace the log of membership changes.
    trio.run(run, *arguments)

"""An operation never leaves a container stopped or split, wherever its agent dies or its user cancels it."""

import itertools
from types import SimpleNamespace

import pytest
import trio

from cluster.gossip.encryption import KeyRing
from cluster.operations import CANCELLED
from node.base.errors import Conflict
from node.operations import containers, volumes
from node.operations.program import problem
from node.operations.runner import Caller, Operations, Output, drive
from node.security.secret_box import SecretBox
from node.security.tokens import Principal, Role
from node.store.store import Store

CALLER = Caller(Principal("ana", Role.OPERATOR))
PLANS = {
    "snapshot": lambda: containers.plan_snapshot("box", "ana", "new"),
    "restore": lambda: containers.plan_restore("box", "ana", "old"),
    "move": lambda: containers.plan_move("box", "ana", "n2"),
    "drain": lambda: volumes.plan_drain(volumes.DrainBody(["n1"])),
}
MOUNTED = ("container.box", "data")


class World:
    """The API of a cluster with one container.

    `after_request` runs after a request took effect, before its response.
    """

    def __init__(self) -> None:
        self.replicas = 1
        self.drained = False
        self.full = ""
        self.busy = ""
        self.nodes = dict.fromkeys((*MOUNTED, "container.box.old"), "n1")
        self.files = {"container.box": "current", "container.box.old": "old"}
        self.after_request = lambda: None

    @property
    def is_running(self) -> bool:
        nodes = {self.nodes[volume] for volume in MOUNTED}
        return (
            bool(self.replicas) and len(nodes) == 1 and self.busy not in nodes and not (self.drained and "n1" in nodes)
        )

    async def send(self, _caller, request):
        await trio.sleep(0.1)
        response = self._respond(request.target.partition("?")[0].split("/")[2:], request.body)
        self.after_request()
        await trio.sleep(0.1)
        return response, ()

    def _respond(self, path, body):
        match path:
            case ["nodes"]:
                return [{"name": name, "state": "alive"} for name in ("n1", "n2")]
            case ["nodes", _, action]:
                self.drained = action == "drain"
                return {}
            case ["volume-backups"]:
                return []
            case ["volumes"]:
                used = MOUNTED * self.is_running
                return [
                    {"name": name, "owner": "ana", "node": node, "used_by": ["1.0"] * (name in used)}
                    for name, node in self.nodes.items()
                ]
            case ["volumes", name, "transfers"]:
                return self._transfer(name, body)
            case ["services", _, "scale"]:
                self.replicas = body["replicas"]
        service = {"name": "box", "owner": "ana", "address": "", "image": "", "volumes": MOUNTED, "version": 1}
        service["doing"] = "insufficient cpu"
        service |= {"replicas": self.replicas, "ready": self.is_running, "leaving": 0, "instances": [], "revision": 0}
        return [service] if path == ["services"] else service

    def _transfer(self, name, body):
        if self.is_running and {name, body.get("to")} & set(MOUNTED):
            raise problem(f"{name} is in use")
        if name == self.full:
            raise problem("the disk is full")
        source = self.nodes[name]
        if body["kind"] == "copy":
            self.nodes[body["to"]], self.files[body["to"]] = source, self.files[name]
        else:
            self.nodes[name] = body["node"] or "n2"
        return {"id": "1", "node": source, "target": self.nodes[name], "state": "succeeded", "warnings": []}


async def run(kind: str, world: World, fault: str = "", at: int = 0):
    """Run an operation on n1, with a fault after request number `at`. Return it, and whether the fault occurred."""
    store = Store(None, SimpleNamespace(name="n1", register=lambda *_: None), tuple)
    first, leader = (Operations(store, SecretBox(KeyRing(bytes(32)), "test"), name) for name in ("n1", "n2"))
    plan = await drive(PLANS[kind](), world.send, CALLER, Output())
    alive = {"n1"}
    count = itertools.count(1)
    id_ = (await first.start(CALLER, "ana", kind, "box", plan, Output(), ())).id
    async with trio.open_nursery() as nursery, trio.open_nursery() as agent:

        def inject() -> None:
            if next(count) != at:
                return
            if fault == "crash":
                alive.clear()
                agent.cancel_scope.cancel()
            else:
                nursery.start_soon(leader.cancel, id_, "was cancelled")

        async def finish() -> None:
            with trio.fail_after(3600):
                while not leader.view(id_)[0].is_finished:
                    await leader.wait_for_change()
            nursery.cancel_scope.cancel()

        world.after_request = inject
        agent.start_soon(first.run, world.send, lambda: "n2", lambda: ())
        nursery.start_soon(leader.run, world.send, lambda: "n2", lambda: alive)
        nursery.start_soon(finish)
    return leader.view(id_)[0], next(count) > at


@pytest.mark.parametrize("kind", PLANS)
async def test_leader_completes_an_operation_wherever_its_agent_dies(kind, autojump_clock):
    await run(kind, expected := World())
    for at in itertools.count(1):
        operation, has_crashed = await run(kind, world := World(), "crash", at)
        assert (operation.error, operation.payload, world.is_running) == (None, b"", True)
        assert (world.nodes, world.files) == (expected.nodes, expected.files)
        if not has_crashed:
            break
    assert at > 5


@pytest.mark.parametrize("kind", PLANS)
async def test_container_runs_wherever_an_operation_is_cancelled(kind, autojump_clock):
    codes = set()
    for at in itertools.count(1):
        operation, was_cancelled = await run(kind, world := World(), "cancel", at)
        assert world.is_running, at
        codes.add((operation.error or {}).get("code"))
        if not was_cancelled:
            break
    assert codes == {CANCELLED, None}


async def test_failed_move_returns_the_volumes_that_have_moved(autojump_clock):
    (world := World()).full = "data"
    operation, _ = await run("move", world)
    assert (operation.error["detail"], set(world.nodes.values()), world.is_running) == (
        "the disk is full",
        {"n1"},
        True,
    )


async def test_move_to_a_node_without_room_is_undone(autojump_clock):
    (world := World()).busy = "n2"
    operation, _ = await run("move", world)
    assert operation.error["detail"].endswith("cannot start on its new node: insufficient cpu.")
    assert (set(world.nodes.values()), world.is_running) == ({"n1"}, True)


async def test_second_operation_is_refused_during_a_copy_and_supersedes_a_wait(autojump_clock):
    store = Store(None, SimpleNamespace(name="n1", register=lambda *_: None), tuple)
    world = World()
    operations = Operations(store, SecretBox(KeyRing(bytes(32)), "test"), "n1")

    async def start(program):
        plan = await drive(program, world.send, CALLER, Output())
        return await operations.start(CALLER, "ana", "change", "box", plan, Output(), ())

    waiting = await start(containers.plan_running("box", "ana", True))
    await start(PLANS["snapshot"]())
    assert operations.view(waiting.id)[0].must_interrupt
    with pytest.raises(Conflict, match="in progress"):
        await start(containers.plan_running("box", "ana", False))

"""Test gossip over real sockets.

Five agents in network namespaces face packet loss, a partition, a kill and a restart. The other tests use loopback.
"""

import base64
import contextlib
import json
import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from cluster import InvalidConfig, MemberChanged, StateChanged, Status
from node.host import privileges
from node.peers.gossip import GossipService, GossipSettings
from node.peers.gossip_identity import FILE_NAME
from tests.waiting import eventually, until

KEY = bytes(range(32))
AGENT = Path(__file__).parents[2] / "benchmarks" / "gossip" / "agent.py"
COUNT = 5
needs_namespaces = pytest.mark.skipif(
    not privileges.probe().can_isolate or not shutil.which("ip") or not shutil.which("nft"),
    reason="needs namespaces, ip and nft",
)


def sh(*command: str) -> None:
    subprocess.run(command, check=True, capture_output=True, timeout=30)


class Agent:
    """A gossip agent's process in its network namespace, and the view of the cluster that it reports."""

    def __init__(self, fabric: Fabric, number: int) -> None:
        self.fabric = fabric
        self.number = number
        self.name = f"n{number}"
        self.host = f"10.99.0.{number + 1}"
        self.view: dict[str, str] = {}
        self.tags: dict[str, dict[str, str]] = {}
        self.deaths: list[str] = []
        self.process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        self.view = {}
        seed = self.fabric.agents[0 if self.number else 1].host
        key = base64.b64encode(KEY).decode()
        command = ["ip", "netns", "exec", self.fabric.namespace(self.number), sys.executable, str(AGENT)]
        self.process = subprocess.Popen(
            [*command, self.name, f"{self.host}:7946", f"{seed}:7946", key],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        threading.Thread(target=self._read, args=(self.process,), daemon=True).start()

    def _read(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        for line in process.stdout:
            event = json.loads(line)
            kind = event["ev"]
            node = event.get("node", "")
            if kind in ("join", "recovered"):
                self.view[node] = "alive"
            elif kind in ("dead", "left", "suspect"):
                self.view[node] = kind
                if kind == "dead":
                    self.deaths.append(node)
            elif kind == "update":
                self.tags.setdefault(node, {}).update(event["tags"])

    def tag(self, key: str, value: str) -> None:
        assert self.process is not None
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"op": "tag", "k": key, "v": value}).encode() + b"\n")
        self.process.stdin.flush()

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
            assert self.process.stdout is not None
            self.process = None


class Fabric:
    """A bridge in its own namespace, connected to one namespace per agent."""

    def __init__(self) -> None:
        self.prefix = f"ffg{os.getpid() % 10000}"
        self.hub = f"{self.prefix}hub"
        self.agents = [Agent(self, number) for number in range(COUNT)]

    def namespace(self, number: int) -> str:
        return f"{self.prefix}n{number}"

    def build(self) -> None:
        sh("ip", "netns", "add", self.hub)
        sh("ip", "-n", self.hub, "link", "add", "br0", "type", "bridge")
        sh("ip", "-n", self.hub, "link", "set", "br0", "up")
        for agent in self.agents:
            space = self.namespace(agent.number)
            port = f"p{agent.number}"
            sh("ip", "netns", "add", space)
            sh("ip", "-n", self.hub, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", space)
            sh("ip", "-n", self.hub, "link", "set", port, "master", "br0")
            sh("ip", "-n", self.hub, "link", "set", port, "up")
            sh("ip", "-n", space, "addr", "add", f"{agent.host}/24", "dev", "eth0")
            sh("ip", "-n", space, "link", "set", "eth0", "up")
            sh("ip", "-n", space, "link", "set", "lo", "up")

    def unplug(self, number: int) -> None:
        sh("ip", "-n", self.hub, "link", "set", f"p{number}", "down")

    def plug(self, number: int) -> None:
        sh("ip", "-n", self.hub, "link", "set", f"p{number}", "up")

    def drop_packets(self, percent: int) -> None:
        for agent in self.agents:
            rule = f"add rule inet ff in meta l4proto udp numgen random mod 100 < {percent} counter drop"
            run = ("ip", "netns", "exec", self.namespace(agent.number), "nft")
            sh(*run, "add table inet ff")
            sh(*run, "add chain inet ff in { type filter hook input priority 0 ; }")
            sh(*run, rule)

    def dropped_packets(self, number: int) -> int:
        command = ["ip", "netns", "exec", self.namespace(number), "nft", "list table inet ff"]
        rules = subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout
        return int(rules.partition("counter packets ")[2].split()[0])

    def stop_dropping_packets(self) -> None:
        for agent in self.agents:
            sh("ip", "netns", "exec", self.namespace(agent.number), "nft", "delete table inet ff")

    def destroy(self) -> None:
        for agent in self.agents:
            agent.kill()
        for space in [self.hub, *(self.namespace(agent.number) for agent in self.agents)]:
            subprocess.run(["ip", "netns", "del", space], capture_output=True, timeout=30, check=False)

    def wait_for_state(self, about: int, state: str) -> None:
        """Wait until every other running agent sees the agent in `state`."""
        witnesses = [agent for agent in self.agents if agent.number != about and agent.process is not None]
        name = self.agents[about].name
        eventually(f"{name} is {state}", lambda: all(agent.view.get(name) == state for agent in witnesses))


@pytest.fixture
def fabric() -> Iterator[Fabric]:
    built = Fabric()
    try:
        built.build()
        for agent in built.agents:
            agent.start()
        yield built
    finally:
        built.destroy()


@pytest.mark.root
@pytest.mark.slow
@needs_namespaces
def test_five_agents_survive_packet_loss_partition_kill_and_restart(fabric: Fabric) -> None:
    agents = fabric.agents
    for number in range(COUNT):
        fabric.wait_for_state(number, "alive")
    fabric.drop_packets(20)
    agents[1].tag("load", "42")
    eventually(
        "the tag spreads", lambda: all(a.tags.get("n1", {}).get("load") == "42" for a in agents if a.number != 1)
    )
    eventually("each agent has lost packets", lambda: min(map(fabric.dropped_packets, range(COUNT))) >= 5)
    assert not [death for agent in agents for death in agent.deaths], "loss of a fifth kills nobody"
    fabric.stop_dropping_packets()
    fabric.unplug(2)
    fabric.wait_for_state(2, "dead")
    agents[3].tag("load", "43")
    fabric.plug(2)
    fabric.wait_for_state(2, "alive")
    eventually("the tag spreads", lambda: agents[2].tags.get("n3", {}).get("load") == "43")
    agents[4].kill()
    fabric.wait_for_state(4, "dead")
    agents[4].start()
    fabric.wait_for_state(4, "alive")


# --- One process, on loopback


def settings(name: str, seeds: tuple[tuple[str, int], ...] = (), directory: Path | None = None) -> GossipSettings:
    return GossipSettings(name, "127.0.0.1", 0, KEY, seeds=seeds, data_directory=directory)


async def test_services_join_share_state_and_detect_refused_port() -> None:
    first = GossipService(settings("a"))
    state_changes: list[StateChanged] = []
    changes: list[MemberChanged] = []
    first.subscribe(changes.append, state_changes.append)
    async with trio.open_nursery() as nursery:
        await nursery.start(first.run)
        others = [GossipService(settings(name, (first.address,))) for name in ("b", "c")]
        for other in others:
            await nursery.start(other.run)
        last = GossipService(settings("d", (first.address,)))
        scope = trio.CancelScope()

        async def run_last(*, task_status: trio.TaskStatus[object]) -> None:
            with scope:
                await last.run(task_status=task_status)

        await nursery.start(run_last)
        await until(lambda: len(first.members()) >= 4)
        last.set_state("load", b"7")
        await until(lambda: first.state_of("d") == {"load": b"7"})
        scope.cancel()
        await until(lambda: any(change.new == Status.DOWN for change in changes))
        assert StateChanged("d", "load", b"7") in state_changes
        document = {member["name"]: member for member in first.document()}
        assert document["d"]["state"] == "down"
        assert first.counters["packets_bad"] == 0
        await others[0].leave()
        assert [member.state for member in first.members() if member.name == "b"] == [Status.LEFT]
        nursery.cancel_scope.cancel()


async def test_boot_epoch_and_peers_are_persisted_in_one_file(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        first = GossipService(settings("a", directory=tmp_path))
        await nursery.start(first.run)
        other = GossipService(settings("b", (first.address,)))
        await nursery.start(other.run)
        await until(lambda: len(first.members()) >= 2)
        first._save_due.set()

        def has_saved_peers() -> bool:
            first._save_due.set()
            return bool(json.loads((tmp_path / FILE_NAME).read_bytes())["peers"])

        await until(has_saved_peers)
        nursery.cancel_scope.cancel()
    saved = json.loads((tmp_path / FILE_NAME).read_bytes())
    saved["boot_epoch"] = 2**40
    (tmp_path / FILE_NAME).write_text(json.dumps(saved))
    async with trio.open_nursery() as nursery:
        again = GossipService(settings("a", directory=tmp_path))
        await nursery.start(again.run)
        assert again.boot_epoch == 2**40 + 1, "lives are counted above the clock"
        assert json.loads((tmp_path / FILE_NAME).read_bytes())["boot_epoch"] == 2**40 + 1
        nursery.cancel_scope.cancel()
    (tmp_path / FILE_NAME).write_text("{broken")
    async with trio.open_nursery() as nursery:
        broken = GossipService(settings("a", directory=tmp_path))
        await nursery.start(broken.run)
        assert broken.boot_epoch >= int(time.time()) - 60
        nursery.cancel_scope.cancel()


async def test_node_without_saved_state_starts_above_boot_epoch_known_to_peers(tmp_path: Path) -> None:
    """The node's clock was ahead at its last start and has been corrected, and its directory is lost.

    Peers must accept the new boot epoch.
    """
    ahead = int(time.time()) + 3600
    (tmp_path / FILE_NAME).write_text(json.dumps({"name": "a", "boot_epoch": ahead, "peers": []}))
    async with trio.open_nursery() as nursery:
        other = GossipService(settings("b"))
        await nursery.start(other.run)
        async with trio.open_nursery() as first_run:
            first = GossipService(settings("a", (other.address,), tmp_path))
            await first_run.start(first.run)
            await until(lambda: len(other.members()) >= 2)
            first_run.cancel_scope.cancel()
        again = GossipService(settings("a", (other.address,)))
        assert (await again.query_name("a")).boot_epoch == ahead + 1
        await nursery.start(again.run)
        assert again.boot_epoch == ahead + 2
        nursery.cancel_scope.cancel()


async def test_node_that_cannot_persist_boot_epoch_still_joins(tmp_path: Path) -> None:
    async with trio.open_nursery() as nursery:
        first = GossipService(settings("a", directory=tmp_path / "missing"))
        await nursery.start(first.run)
        other = GossipService(settings("b", (first.address,)))
        await nursery.start(other.run)
        await until(lambda: len(first.members()) >= 2)
        (tmp_path / "missing").mkdir()

        def has_saved() -> bool:
            first._save_due.set()
            return (tmp_path / "missing" / FILE_NAME).exists()

        await until(has_saved)
        nursery.cancel_scope.cancel()


async def test_garbage_on_both_ports_is_only_counted() -> None:
    async with trio.open_nursery() as nursery:
        service = GossipService(settings("a"))
        address = await nursery.start(service.run)
        udp = trio.socket.socket(type=trio.socket.SOCK_DGRAM)
        for data in (b"", b"x", bytes(1400), b"\xf1" * 100):
            await udp.sendto(data, address)
        for data in (b"\xff\xff\xff\xff", b"\x00\x00\x00\x05hello", b"\x00"):
            stream = await trio.open_tcp_stream(*address)
            with contextlib.suppress(trio.BrokenResourceError):
                await stream.send_all(data)
                await stream.send_eof()
                assert await stream.receive_some() == b""
            await stream.aclose()
        await until(lambda: service.counters["packets_bad"] >= 5)
        udp.close()
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize(
    ("changes", "field"),
    [
        ({"host": "0.0.0.0"}, "advertise"),
        ({"host": "localhost"}, "host"),
        ({"port": 70000}, "port"),
        ({"name": "a b"}, "name"),
    ],
)
def test_unsafe_or_unusable_settings_are_rejected_by_field_name(changes: dict[str, object], field: str) -> None:
    good: dict[str, object] = {"name": "a", "host": "127.0.0.1", "port": 0, "cluster_key": KEY}
    with pytest.raises(InvalidConfig, match=f"^{field}:"):
        GossipSettings(**{**good, **changes})  # type: ignore[arg-type]

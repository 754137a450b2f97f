"""Record the load history of this node and of the whole cluster, and persist it across restarts.

No queries are needed. Gossip already carries every node's report, and a few more bytes carry its count of finished
tasks and the queue length. Every node therefore has the cluster's history for the last week, including nodes that have
since failed.
"""

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.driver.trends import LoadSample, Trend
from node.host.durable_file import write_durably
from node.host.set_aside import set_aside_if_damaged
from node.peers.gossip import GossipService
from scheduler import Scheduler
from scheduler.core.counts import Count
from scheduler.placement.node import Membership
from scheduler.queries.views import NodeStatus

GOSSIP_KEY = "past"
SETTLE_S = 5.0
"""Delay before the first sample. An agent that has not discovered all nodes yet would record too small a cluster."""
SAMPLE_S = 15.0
SAMPLES_PER_PUBLISH = 4
SAMPLES_PER_SAVE = 20

log = logs.get("measuring")


class LoadCounters(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A node's gossiped counters: attempts finished and failed since its agent started, and the queue if it is the
    leader.
    """

    ended: int = 0
    failed: int = 0
    waiting: int = 0
    oldest_wait_s: int = 0


class _SavedHistory(msgspec.Struct, frozen=True, array_like=True):
    local: dict[str, list[bytes]] = {}
    cluster: dict[str, list[bytes]] = {}


_encode = msgspec.msgpack.Encoder().encode
_decode_counters = msgspec.msgpack.Decoder(LoadCounters).decode
_decode_saved = msgspec.msgpack.Decoder(_SavedHistory).decode


class LoadHistory:
    """The load history recorded by one node. `path` is the file that it is saved in."""

    def __init__(
        self, path: Path, machine: Scheduler, gossip: GossipService, clock: Callable[[], float] = time.time
    ) -> None:
        self._path = path
        self._machine = machine
        self._gossip = gossip
        self._clock = clock
        self._counters = {machine.node: LoadCounters()}
        self.local, self.cluster = _read(path)

    async def run(self) -> None:
        try:
            await trio.sleep(SETTLE_S)
            for number in count():
                self.sample()
                if number % SAMPLES_PER_PUBLISH == 0:
                    self.publish()
                await aligned_sleep(SAMPLE_S)
                if number % SAMPLES_PER_SAVE == SAMPLES_PER_SAVE - 1:
                    await trio.to_thread.run_sync(self._write, self._serialize())
        finally:
            self.save()

    def sample(self) -> None:
        by_node = {self._machine.node: self._local_counters()}
        cluster = LoadSample()
        unix_s = self._clock()
        for node in self._machine.nodes():
            if node.state is Membership.ALIVE and node.report is not None:
                counters = by_node.setdefault(node.name, self._counters_of(node.name))
                previous_counters = self._counters.get(node.name, counters)
                load = self._load(node, counters, previous_counters)
                cluster += load
                if node.name == self._machine.node:
                    self.local.add(unix_s, load)
        self._counters = by_node
        self.cluster.add(unix_s, cluster)

    def _load(self, node: NodeStatus, counters: LoadCounters, before: LoadCounters) -> LoadSample:
        report = node.report
        is_leader = node.name == self._machine.leader
        assert report is not None
        if counters.ended < before.ended:  # its agent has restarted
            before = LoadCounters()
        return LoadSample(
            nodes=1,
            containers=report.containers,
            permitted_cpu_milli=report.permitted.cpu_milli,
            committed_cpu_milli=report.committed.cpu_milli,
            used_cpu_milli=report.used.cpu_milli,
            permitted_memory_bytes=report.permitted.memory_bytes,
            committed_memory_bytes=report.committed.memory_bytes,
            used_memory_bytes=report.used.memory_bytes,
            waiting=counters.waiting if is_leader else 0,
            oldest_wait_s=counters.oldest_wait_s if is_leader else 0,
            ended=counters.ended - before.ended,
            failed=counters.failed - before.failed,
        )

    def _local_counters(self) -> LoadCounters:
        counts = self._machine.counts
        queue = self._machine.queue_length(trio.current_time())
        return LoadCounters(
            counts[Count.ATTEMPT_ENDED], counts[Count.ATTEMPT_FAILED], queue.known, int(queue.oldest_wait_s)
        )

    def _counters_of(self, node: str) -> LoadCounters:
        """Return another node's latest counters."""
        try:
            return _decode_counters(self._gossip.state_of(node).get(GOSSIP_KEY, _encode(LoadCounters())))
        except msgspec.MsgspecError:
            return LoadCounters()

    def publish(self) -> None:
        self._gossip.set_state(GOSSIP_KEY, _encode(self._counters[self._machine.node]), often=True)

    def save(self) -> None:
        self._write(self._serialize())

    def _serialize(self) -> bytes:
        return _encode(_SavedHistory(self.local.dump(), self.cluster.dump()))

    def _write(self, data: bytes) -> None:
        try:
            write_durably(self._path, data)
        except OSError as error:
            log.warning("cannot write the load history", path=str(self._path), why=str(error))


def _read(path: Path) -> tuple[Trend, Trend]:
    try:
        saved = _decode_saved(path.read_bytes())
        return Trend(saved.local), Trend(saved.cluster)
    except FileNotFoundError:
        pass
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("cannot read the load history; starting with an empty one", path=str(path), why=str(error))
        set_aside_if_damaged(path, error)
    return Trend(), Trend()

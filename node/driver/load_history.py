"""Records the load of this node and of the whole cluster, also across restarts.

Nobody is asked for it: gossip brings every node's report anyway, and in a few bytes besides how tasks ended there and
how long the queue is. So every node knows the last week of all, also of those that are lost by now.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from itertools import count
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.base.aligned_sleep import rest
from node.base.host.durable_file import write_durably
from node.base.host.set_aside import set_aside_if_damaged
from node.driver.trends import Load, Trend
from node.peers.gossip import GossipService
from scheduler import Scheduler
from scheduler.core.counts import Count
from scheduler.placement.node import Membership
from scheduler.views import NodeStatus

GOSSIP_KEY = "past"
SETTLE_S = 5.0
"""After its start an agent has not heard of all others yet, and would remember a small cluster."""
SAMPLE_S = 15.0
SAMPLES_PER_WORD = 4
SAMPLES_PER_SAVE = 20

log = logs.get("measuring")


class Told(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a node says by gossip: attempts ended and failed since its agent's start, and the queue where it leads."""

    ended: int = 0
    failed: int = 0
    waiting: int = 0
    oldest_wait_s: int = 0


class _Kept(msgspec.Struct, frozen=True, array_like=True):
    own: dict[str, list[bytes]] = {}
    cluster: dict[str, list[bytes]] = {}


_encode = msgspec.msgpack.Encoder().encode
_decode_told = msgspec.msgpack.Decoder(Told).decode
_decode_kept = msgspec.msgpack.Decoder(_Kept).decode


class LoadWatch:
    """The record of one node. `path`: the file that outlives the agent."""

    def __init__(
        self, path: Path, machine: Scheduler, gossip: GossipService, clock: Callable[[], float] = time.time
    ) -> None:
        self._path = path
        self._machine = machine
        self._gossip = gossip
        self._clock = clock
        self._told = {machine.node: Told()}
        self.own, self.cluster = _read(path)

    async def run(self) -> None:
        try:
            await trio.sleep(SETTLE_S)
            for number in count():
                self.sample()
                if number % SAMPLES_PER_WORD == 0:
                    self.tell()
                await rest(SAMPLE_S)
                if number % SAMPLES_PER_SAVE == SAMPLES_PER_SAVE - 1:
                    await trio.to_thread.run_sync(self._write, self._packed())
        finally:
            self.save()

    def sample(self) -> None:
        told, cluster, unix_s = {self._machine.node: self._own_word()}, Load(), self._clock()
        for node in self._machine.nodes():
            if node.state is Membership.ALIVE and node.report is not None:
                word = told.setdefault(node.name, self._word_of(node.name))
                load = self._load(node, word, self._told.get(node.name, word))
                cluster += load
                if node.name == self._machine.node:
                    self.own.add(unix_s, load)
        self._told = told
        self.cluster.add(unix_s, cluster)

    def _load(self, node: NodeStatus, word: Told, before: Told) -> Load:
        report, leads = node.report, node.name == self._machine.leader
        assert report is not None
        if word.ended < before.ended:  # its agent was started anew
            before = Told()
        return Load(
            nodes=1,
            containers=report.containers,
            permitted_cpu_milli=report.permitted.cpu_milli,
            committed_cpu_milli=report.committed.cpu_milli,
            used_cpu_milli=report.used.cpu_milli,
            permitted_memory_bytes=report.permitted.memory_bytes,
            committed_memory_bytes=report.committed.memory_bytes,
            used_memory_bytes=report.used.memory_bytes,
            waiting=word.waiting if leads else 0,
            oldest_wait_s=word.oldest_wait_s if leads else 0,
            ended=word.ended - before.ended,
            failed=word.failed - before.failed,
        )

    def _own_word(self) -> Told:
        counts, line = self._machine.counts, self._machine.queue_length(trio.current_time())
        return Told(counts[Count.ATTEMPT_ENDED], counts[Count.ATTEMPT_FAILED], line.waiting, int(line.oldest_wait_s))

    def _word_of(self, node: str) -> Told:
        """Return another node's last figures; nodes of older releases publish none."""
        try:
            return _decode_told(self._gossip.state_of(node).get(GOSSIP_KEY, _encode(Told())))
        except msgspec.MsgspecError:
            return Told()

    def tell(self) -> None:
        self._gossip.set_state(GOSSIP_KEY, _encode(self._told[self._machine.node]), often=True)

    def save(self) -> None:
        self._write(self._packed())

    def _packed(self) -> bytes:
        return _encode(_Kept(self.own.dump(), self.cluster.dump()))

    def _write(self, packed: bytes) -> None:
        try:
            write_durably(self._path, packed)
        except OSError as error:
            log.warning("cannot write the load history", path=str(self._path), why=str(error))


def _read(path: Path) -> tuple[Trend, Trend]:
    try:
        kept = _decode_kept(path.read_bytes())
        return Trend(kept.own), Trend(kept.cluster)
    except FileNotFoundError:
        pass
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("cannot read the load history; starting with an empty one", path=str(path), why=str(error))
        set_aside_if_damaged(path, error)
    return Trend(), Trend()

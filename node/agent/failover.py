"""Carries on homes whose hosts are lost: a home is a name, a number and a record, and any host can run it.

When a member has failed for long enough, and the lease on its record in etcd has run out, one of the others takes the
record and runs a second agent, which has the lost one's name and number, nothing to offer to tasks, and ports of its
own. To all other nodes the home has restarted at another address, so attempts, ends and places in the queue are handled
as after any restart. etcd decides which node gets the record. Nodes try one after the other only to save futile
attempts. A home that comes back asks for its record, and the stand-in ends.

Decides when a stand-in runs, and with which configuration. Does not know how an agent works.
"""

from __future__ import annotations

import hashlib
import socket
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace

import trio

from node.base import logs
from node.base.config.agent import AgentConfig
from node.base.config.gateway import DoorSection
from node.base.config.limits import LimitsSection
from node.base.config.sections import NetworkSection, ResourcesSection, join_address
from node.base.errors import NodeError
from node.ledger.home_record import Place
from node.ledger.protocol import LedgerElsewhere, LedgerLocked
from scheduler.placement.requirements import STAND_IN

LOOK_S = 1.0
TURN_S = 3.0
FAILED = "failed"

Members = Callable[[], Sequence[Mapping[str, object]]]

log = logs.get("stand-ins")


class StandIns:
    """The homes that this node stands in for; `carry_on` runs an agent until its home is back."""

    def __init__(
        self,
        config: AgentConfig,
        members: Members,
        gossip_address: Callable[[], tuple[str, int]],
        carry_on: Callable[[AgentConfig], Awaitable[None]],
        place: Place,
    ) -> None:
        self._config = config
        self._me = config.node_name
        self._members = members
        self._gossip_address = gossip_address
        self._carry_on = carry_on
        self._place = place
        self._failed_since_s: dict[str, float] = {}
        self._here: set[str] = set()
        self._elsewhere: set[str] = set()
        """Failed homes whose record only their own host has."""

    async def run(self) -> None:
        """Stand in for lost homes while records belong in etcd, until cancelled."""
        if not self._config.ledger.stand_in:
            return
        async with trio.open_nursery() as nursery:
            while True:
                await self._place.elsewhere(None)
                for home in self.due(trio.current_time()):
                    self._here.add(home)
                    nursery.start_soon(self._stand_in, home)
                await trio.sleep(LOOK_S)

    def due(self, now_s: float) -> list[str]:
        """Return the homes that failed long enough ago for this node to try."""
        states = {str(member["name"]): member["state"] for member in self._members()}
        failed = {name for name, state in states.items() if state == FAILED and name != self._me}
        self._elsewhere &= failed
        self._failed_since_s = {name: self._failed_since_s.get(name, now_s) for name in failed - self._elsewhere}
        alive = [self._me, *(name for name, state in states.items() if state == "alive" and name != self._me)]
        return [
            name
            for name, since_s in sorted(self._failed_since_s.items())
            if name not in self._here
            and now_s >= since_s + self._config.ledger.failed_s + TURN_S * _turn(name, self._me, alive)
        ]

    async def _stand_in(self, home: str) -> None:
        try:
            config = stand_in_config(self._config, home, self._gossip_address())
            log.info("taking over for a failed home node", home=home)
            await self._carry_on(config)
            log.info("failover finished: the home node has returned or was removed", home=home)
        except Exception as error:  # noqa: BLE001 (whatever ends a stand-in must not end the node)
            leaf = _first_leaf(error)
            if isinstance(leaf, LedgerElsewhere):
                self._elsewhere.add(home)
            _tell(home, leaf)
        finally:
            self._here.discard(home)
            self._failed_since_s.pop(home, None)


def _turn(home: str, me: str, alive: Sequence[str]) -> int:
    """Return how many live nodes come before this one to stand in for a home. The order differs for each home."""
    return sorted(alive, key=lambda name: hashlib.blake2b(f"{home} {name}".encode()).digest()).index(me)


def stand_in_config(config: AgentConfig, home: str, gossip_address: tuple[str, int]) -> AgentConfig:
    """Return the configuration of an agent that carries on a home here, and does nothing else. InvalidConfig."""
    seed = join_address(*gossip_address)
    api_port, gossip_port = _free_ports(config.api.host, 2)
    return replace(
        config,
        node=replace(
            config.node,
            name=home,
            number=None,
            data_dir=str(config.data_dir / "stand_ins" / home),
            labels={STAND_IN: config.node_name},
        ),
        cluster=replace(config.cluster, seeds=(seed, *config.cluster.seeds)),
        gossip=replace(config.gossip, port=gossip_port),
        api=replace(config.api, port=api_port, unix_socket=str(config.data_dir / "run" / f"{home}.sock")),
        # The least there can be; what there is is never offered (Agent.stand_in).
        resources=ResourcesSection(cpu_milli=1, memory_bytes=1 << 20, reserve_memory_bytes=0),
        runtime=replace(config.runtime, kind="process"),
        network=NetworkSection(),
        limits=LimitsSection(),
        door=DoorSection(),
        ledger=replace(config.ledger, stand_in=False),
    )


def _free_ports(host: str, count: int) -> list[int]:
    """Return ports that are free at the moment, for both TCP and UDP."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    ports: list[int] = []
    held: list[socket.socket] = []
    try:
        while len(ports) < count:
            stream, datagram = socket.socket(family, socket.SOCK_STREAM), socket.socket(family, socket.SOCK_DGRAM)
            held += [stream, datagram]
            stream.bind((host, 0))
            port = stream.getsockname()[1]
            try:
                datagram.bind((host, port))
            except OSError:
                continue
            ports.append(port)
    finally:
        for each in held:
            each.close()
    return ports


def _tell(home: str, error: BaseException) -> None:
    if isinstance(error, LedgerLocked | LedgerElsewhere):
        log.info("not taking over for the home node", home=home, why=str(error))
    elif isinstance(error, NodeError | OSError):
        log.warning("cannot take over for the home node", home=home, why=str(error))
    else:
        log.exception("a failover agent stopped because of an internal error", home=home)


def _first_leaf(error: BaseException) -> BaseException:
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return error

"""Take over the jobs of home nodes whose hosts have failed.

A home node consists of a name, a number and a ledger, so any host can run it if the ledger is in etcd. When a member
has been failed for long enough and the lease on its ledger has expired, another node acquires the ledger and runs a
second agent, the failover agent. That agent has the failed node's name and number, its own ports, and no resources for
tasks.

To the rest of the cluster, the home node has simply restarted at another address. Attempts, results and queue positions
are therefore handled as after any restart.

When the home node returns, it requests its ledger, and the failover agent stops.

cluster/replication/failover.py decides when a failover agent runs. This module supplies its input and the agent's
configuration. The caller supplies the function that runs the agent.
"""

import errno
import random
import socket
import zlib
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, closing
from dataclasses import dataclass, replace
from itertools import chain, repeat

import trio

from cluster.replication.failover import FailoverPlanner
from node.base import logs
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import NodeError, first_leaf
from node.config.addresses import join_address
from node.config.agent import AgentConfig
from node.config.gateway import GatewaySection
from node.config.limits import LimitsSection
from node.config.resources import ResourcesSection
from node.config.sections import NetworkSection
from node.ledger.home_record import RecordLocator
from node.ledger.protocol import LedgerElsewhere, LedgerError, LedgerLocked
from node.ledger.unowned import UnownedLedgers
from scheduler.model.errors import SchedulerError
from scheduler.placement.requirements import FAILOVER_LABEL

RANDOM_PORT_ATTEMPTS = 100
POLL_INTERVAL_S = 1.0
SEARCH_INTERVAL_S = 5.0
"""The average interval between two searches for unowned ledgers in the whole cluster."""

log = logs.get("stand-ins")


@dataclass(eq=False)
class FailoverManager:
    """Starts failover agents on this node. `run_agent` runs one agent until its home node returns.

    `states` returns the gossip state of each node.
    """

    config: AgentConfig
    states: Callable[[], Mapping[str, str]]
    gossip_address: Callable[[], tuple[str, int]]
    run_agent: Callable[[AgentConfig], Awaitable[None]]
    location: RecordLocator

    def __post_init__(self) -> None:
        self._planner = FailoverPlanner(self.config.node_name, self.config.ledger.failover_delay_s)
        self._unowned: set[str] = set()
        self._reserved_ports: set[int] = set()
        """The ports of this node's failover agents, which bind them only after they have loaded their ledger."""

    async def run(self) -> None:
        """Take over failed home nodes whenever ledgers are stored in etcd, until cancelled."""
        if not self.config.ledger.failover:
            return
        async with aclosing(UnownedLedgers(self.config, self.location)) as ledgers, trio.open_nursery() as nursery:
            nursery.start_soon(self._search_ledgers, ledgers)
            while True:
                await self.location.wait_for_move(None)
                for home in self.due_homes(trio.current_time()):
                    self._planner.on_started(home)
                    nursery.start_soon(self._take_over, home)
                await aligned_sleep(POLL_INTERVAL_S)

    def due_homes(self, now_s: float) -> list[str]:
        """Return the home nodes that have been failed for long enough that this node should try to take over."""
        return self._planner.due_homes(now_s, self.states(), self._unowned)

    async def _search_ledgers(self, ledgers: UnownedLedgers) -> None:
        """Search etcd for ledgers that gossip cannot report, until cancelled."""
        is_urgent = False
        while True:
            await self.location.wait_for_move(None)
            interval_s = SEARCH_INTERVAL_S * (1 if is_urgent else len(self.states()))
            await trio.sleep(random.uniform(0.5, 1.0) * interval_s)
            if self.location.etcd is None:
                continue
            try:
                self._unowned, is_urgent = await ledgers.search(self.states().keys())
                is_urgent = is_urgent or bool(self._unowned)
            except (LedgerError, SchedulerError) as error:
                log.info("cannot search etcd for ledgers without an owner", why=str(error))

    async def _take_over(self, home: str) -> None:
        is_replicated = True
        ports: set[int] = set()
        try:
            config = failover_config(self.config, home, self.gossip_address(), self._reserved_ports)
            ports = {config.api.port, config.gossip.port}
            self._reserved_ports |= ports
            log.info("taking over for a failed home node", home=home)
            await self.run_agent(config)
            log.info("failover finished: the home node has returned or was removed", home=home)
        except Exception as error:  # noqa: BLE001 (a failed failover agent must not stop this node)
            leaf = first_leaf(error)
            is_replicated = not isinstance(leaf, LedgerElsewhere)
            _log_failure(home, leaf)
        finally:
            self._reserved_ports -= ports
            self._unowned.discard(home)
            self._planner.on_finished(home, is_replicated=is_replicated)


def failover_config(
    config: AgentConfig, home: str, gossip_address: tuple[str, int], reserved_ports: Collection[int] = ()
) -> AgentConfig:
    """Return the configuration of an agent that only manages the jobs of `home`. Raises InvalidConfig or OSError."""
    seed = join_address(*gossip_address)
    api_port, gossip_port = _choose_ports(config, home, reserved_ports)
    return replace(
        config,
        node=replace(
            config.node,
            name=home,
            number=None,
            data_dir=str(config.data_dir / "stand_ins" / home),
            labels={FAILOVER_LABEL: config.node_name},
        ),
        cluster=replace(config.cluster, key_file=str(config.key_file), seeds=(seed, *config.cluster.seeds)),
        gossip=replace(config.gossip, port=gossip_port),
        api=replace(config.api, port=api_port, unix_socket=str(config.data_dir / "run" / f"{home}.sock")),
        # These are the smallest valid amounts. A failover agent never offers them to tasks.
        resources=ResourcesSection(cpu_milli=1, memory_bytes=1 << 20, reserve_memory_bytes=0),
        runtime=replace(config.runtime, kind="process"),
        network=NetworkSection(),
        limits=LimitsSection(),
        gateway=GatewaySection(),
        ledger=replace(config.ledger, failover=False),
    )


def _choose_ports(config: AgentConfig, home: str, reserved: Collection[int]) -> list[int]:
    """Return two ports that are free for both TCP and UDP, from `ledger.failover_ports` if possible. Raises OSError."""
    port_range = config.ledger.failover_port_range
    # Peers remember a former failover agent's address, so different homes should rarely get the same port.
    start = zlib.crc32(f"{config.node_name} {home}".encode()) % len(port_range)
    candidates = chain(port_range[start:], port_range[:start], repeat(0, RANDOM_PORT_ATTEMPTS))
    ports: list[int] = []
    for candidate in candidates:
        port = _try_port(config.api.host, candidate)
        if port is None or port in reserved or port in ports:
            continue
        if port not in port_range:
            log.warning("all of ledger.failover_ports are in use; a firewall may block the substitute", port=port)
        ports.append(port)
        if len(ports) == 2:
            return ports
    raise OSError(errno.EADDRINUSE, "No port is free for a failover agent")


def _try_port(host: str, port: int) -> int | None:
    """Bind and release a port, where 0 selects any. Return its number, or None if it is in use."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with (
        closing(socket.socket(family, socket.SOCK_STREAM)) as stream,
        closing(socket.socket(family, socket.SOCK_DGRAM)) as datagram,
    ):
        try:
            stream.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            stream.bind((host, port))
            port = int(stream.getsockname()[1])
            datagram.bind((host, port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            return None
    return port


def _log_failure(home: str, error: BaseException) -> None:
    if isinstance(error, LedgerLocked | LedgerElsewhere):
        log.info("skipping the failover of a home node", home=home, why=str(error))
    elif isinstance(error, NodeError | OSError):
        log.warning("cannot take over for the home node", home=home, why=str(error))
    else:
        log.exception("a failover agent stopped because of an internal error", home=home)

"""A simulated host: its disk, its containers, and a real agent under a service manager."""

import base64
import signal
import socket
import traceback
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

import trio

from node.agent.edges import Edges
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.restarts import Restarts, is_operator_error
from node.base.errors import first_leaf
from node.config.agent import AgentConfig, from_tables
from node.features.backup.volumes.restic import Restic
from node.features.ingress.caddy_process import CaddyProcess
from node.security.keys import ClusterKeys, read_keys
from tests.simulation.edges.disk import Disk
from tests.simulation.edges.etcd_server import EtcdServer, SimulatedEtcdProcess
from tests.simulation.edges.firewall import Firewall
from tests.simulation.edges.power import run_power_program
from tests.simulation.edges.process import Process, acting_as
from tests.simulation.edges.programs import SimulatedCaddy, SimulatedRestic
from tests.simulation.edges.runtime import Workloads, open_runtime
from tests.simulation.edges.start_forecast import compute_forecast
from tests.simulation.edges.tripwire import Tripwire
lazy from tests.simulation.cluster import Cluster

API_PORT = 8642
GOSSIP_PORT = 7946
RESTART_S = 2.0
POLL_S = 0.25
EDGES = Edges(
    open_runtime,
    SimulatedEtcdProcess,
    compute_forecast,
    run_power_program,
    substitutes={Restic: SimulatedRestic, CaddyProcess: SimulatedCaddy},
)


@dataclass(frozen=True)
class HostSpec:
    cpus: int = 4
    memory_bytes: int = 8 << 30
    config: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)
    """Sections of the agent's configuration file."""


@dataclass(frozen=True)
class Crash:
    host: str
    unix_s: float
    error: BaseException
    traceback: str


class Host:
    def __init__(self, cluster: Cluster, name: str, serial: int, spec: HostSpec, keys: ClusterKeys) -> None:
        """Install a host, and leave it switched off. `serial` counts all hosts that the cluster has ever had."""
        self.cluster = cluster
        self.name = name
        self.spec = spec
        former = cluster.hosts.get(name)
        self.address = former.address if former else f"192.0.2.{serial}"
        self.container_prefix = f"10.{128 + serial}."
        self.disk = Disk(cluster.root / f"disk{serial}", cluster.clock, cluster.rng)
        self.data_dir = self.disk.root / "data"
        self.workloads = Workloads(self)
        self.containers = self.workloads.containers
        self.start_error = ""
        """The reason why every container fails to start, or "" on a healthy host."""
        self.clock_error_s = 0.0
        """How far the agent's wall clock is ahead."""
        self.tripwire: Tripwire | None = None
        self.is_powered = False
        self._power_changes: list[tuple[float, bool]] = []
        self.is_destroyed = False
        self.boot_count = 0
        self.kernel = Process(self)
        """The owner of the tasks that outlive the agent."""
        self.firewall = Firewall(cluster.reachability.on_change)
        self.etcd_server: EtcdServer | None = None
        self._agent: Process | None = None
        self._is_enabled = False
        self._key_file = self.disk.root / "cluster.key"
        self._first_start = self.disk.root / "first-start"
        # The marker tells an agent that no former host has issued job IDs. A real replacement never has it.
        is_replacement = any(host.is_destroyed for host in cluster.hosts.values())
        self._install(keys, is_new=not is_replacement)
        self.config = self._configuration()

    def _install(self, keys: ClusterKeys, *, is_new: bool) -> None:
        self._key_file.touch(0o600)
        self._key_file.write_bytes(b"\n".join([b"# version %d" % keys.version, *map(base64.b64encode, keys.keys)]))
        if is_new:
            self._first_start.touch()
        self.disk.sync_tree(self.disk.root)

    def _configuration(self) -> AgentConfig:
        others = [host for host in self.cluster.hosts.values() if not host.is_destroyed]
        tables: dict[str, dict[str, Any]] = {
            "node": {"name": self.name, "address": self.address, "data_dir": str(self.data_dir)},
            "cluster": {"key_file": str(self._key_file), "seeds": [f"{host.address}:{GOSSIP_PORT}" for host in others]},
            "gossip": {"host": self.address, "port": GOSSIP_PORT},
            "api": {"host": self.address, "port": API_PORT, "allow_plain_text": True},  # TLS is not simulated.
            "runtime": {"address_pool": f"{self.container_prefix}0.0/22"},
            "network": {"mode": "routed"},
            "resources": {
                "cpu_milli": 1000 * self.spec.cpus,
                "memory_bytes": self.spec.memory_bytes,
                "reserve_cpu_milli": 0,
                "reserve_memory_bytes": 0,
            },
        }
        for section, values in self.spec.config.items():
            tables.setdefault(section, {}).update(values)
        return from_tables(tables)

    @property
    def keys(self) -> ClusterKeys:
        return read_keys(self._key_file)

    @property
    def is_running(self) -> bool:
        return self._agent is not None and self._agent.is_alive

    @property
    def is_ready(self) -> bool:
        is_listening = self.cluster.network.bound_at(self, socket.SOCK_STREAM, (self.address, API_PORT)) is not None
        return is_listening and self.agent.is_ready

    async def wait_ready(self) -> None:
        while not self.is_ready:
            await trio.sleep(POLL_S)

    def start(self) -> None:
        """Switch the host on if necessary, and start or thaw its agent."""
        if self.is_destroyed:
            return
        self._is_enabled = True
        if self.is_running:
            self._agent.thaw()
        if not self.is_powered:
            self.is_powered = True
            self._power_changes.append((self.cluster.clock.unix_s(), True))
            self.boot_count += 1
            self.kernel = Process(self)
            self.firewall = Firewall(self.cluster.reachability.on_change)
        self._start_if_enabled()

    def was_powered(self, start_unix_s: float, end_unix_s: float) -> bool:
        """Return whether the host was on at any time of a period."""
        earlier = [is_on for unix_s, is_on in self._power_changes if unix_s <= start_unix_s]
        during = [is_on for unix_s, is_on in self._power_changes if start_unix_s < unix_s < end_unix_s]
        return any((*earlier[-1:], *during))

    def heal(self) -> None:
        """End this host's faults."""
        self.tripwire = None
        self.disk.delay_s = 0.0
        self.disk.is_full = False
        self.start_error = ""
        self.clock_error_s = 0.0
        self.start()

    def _start_if_enabled(self) -> None:
        if self._is_enabled and not self.is_running:
            self._start_agent(Restarts(self.config, self._first_start, EDGES))

    def _start_agent(self, restarts: Restarts) -> None:
        self._agent = Process(self)
        self._agent.spawn(self._run_agent, self._agent, restarts)

    async def _run_agent(self, process: Process, restarts: Restarts) -> None:
        self.agent = restarts.next_agent()
        self._expose_parts()
        must_restart = await restarts.run(self.agent)
        if process.is_alive:
            process.kill()
            if must_restart and self._is_enabled:
                self._start_agent(restarts)
            else:
                self._restart_later()

    def _expose_parts(self) -> None:
        """Set `base` and `parts` once the agent has assembled them, for tests of components that have no route."""
        serve = self.agent._serve

        async def expose_and_serve(base: BaseParts, parts: SchedulerParts, *rest: Any) -> None:
            self.base = base
            self.parts = parts
            await serve(base, parts, *rest)

        self.agent._serve = expose_and_serve

    async def call(self, function: Callable[..., Awaitable[Any]], *arguments: Any) -> Any:
        """Run a function in the agent's process, and return its result. Raises Unreachable if the agent exits first."""
        return await self._agent.call(function, *arguments)

    def _restart_later(self) -> None:
        self.cluster.clock.call_at(self.cluster.clock.now_s + RESTART_S, self._start_if_enabled)

    def record_failure(self, error: BaseException) -> None:
        """Record the exception that terminated the agent, and restart the agent as systemd would."""
        cause = first_leaf(error)
        with acting_as(None):
            crash = Crash(self.name, self.cluster.clock.unix_s(), cause, "".join(traceback.format_exception(cause)))
        failures = self.cluster.exits if is_operator_error(cause) else self.cluster.crashes
        failures.append(crash)
        self._restart_later()

    def stop(self) -> None:
        """Send SIGTERM to the agent."""
        self._is_enabled = False
        if self.is_running:
            self._agent.send_signal(signal.SIGTERM)

    def freeze(self) -> None:
        """Send SIGSTOP to the agent."""
        if self.is_running:
            self._agent.freeze()

    def crash(self) -> None:
        """Kill the agent. Containers and the etcd member continue."""
        self._is_enabled = False
        if self.is_running:
            self._agent.kill()

    def power_cut(self) -> None:
        if self.is_powered:
            self._power_off()
            self.disk.lose_unsynced_writes()

    def destroy(self) -> None:
        """Lose the host and its disk permanently."""
        self.is_destroyed = True
        self._power_off()

    def _power_off(self) -> None:
        self.is_powered = False
        self._power_changes.append((self.cluster.clock.unix_s(), False))
        self.crash()
        self.kernel.kill()
        if self.etcd_server is not None:
            self.etcd_server.kill()
            self.etcd_server = None
        self.workloads.lose_power()

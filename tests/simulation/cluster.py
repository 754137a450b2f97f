"""A cluster of real agents in one process, in virtual time.

    async def scenario(cluster):
        await cluster.start([HostSpec()] * 3, ha=True)
        cluster.hosts["n1"].power_cut()
        response = await cluster.request("n2", "GET", "/v1/nodes")

    simulate(seed, scenario)

One seed gives one trace, provided that PYTHONHASHSEED is fixed.
"""

import gc
import inspect
import io
import logging
import os
import random
import tarfile
import tempfile
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import httpx
import trio

from node.security.keys import ClusterKeys
from node.security.tokens import LIFETIME_S_MAX, Tokens
from tests.simulation.edges import guard
from tests.simulation.edges.clock import Clock
from tests.simulation.edges.etcd import Etcd
from tests.simulation.edges.http_client import send
from tests.simulation.edges.installation import agent_modules, installed
from tests.simulation.edges.log_capture import LogLine, capture_logs
from tests.simulation.edges.network import Network
from tests.simulation.edges.power import PowerSupply
from tests.simulation.edges.process import Unreachable
from tests.simulation.edges.runtime import Run
from tests.simulation.edges.sockets import SocketFactory
from tests.simulation.edges.substitutes import all_substitutes
from tests.simulation.host import API_PORT, Crash, Host, HostSpec
from tests.simulation.reachability import Reachability

__all__ = ["IMAGE", "Cluster", "Crash", "Host", "HostSpec", "LogLine", "Run", "Unreachable", "preload", "simulate"]

IMAGE = "busybox"
START_TIMEOUT_S = 120.0
UNWIND_S = 3600.0
MEMORY_DIRECTORY = "/dev/shm"


class Cluster:
    IMAGE = IMAGE

    def __init__(self, seed: int, root: Path) -> None:
        self.root = root
        self.rng = random.Random(f"edges {seed}")
        self.clock = Clock()
        self.hosts: dict[str, Host] = {}
        self.network = Network(self.clock, self.rng, self.hosts)
        self.etcd = Etcd(self.network)
        self.power = PowerSupply()
        self.reachability = Reachability(self)
        self.logs: list[LogLine] = []
        self.crashes: list[Crash] = []
        """The agents that an internal error has terminated."""
        self.exits: list[Crash] = []
        """The agents that have exited with a message for the operator."""
        self._all_hosts: list[Host] = []
        self._tokens: dict[tuple[bytes, str, str], str] = {}

    async def start(self, specs: Sequence[HostSpec], *, ha: bool = False) -> None:
        """Start the hosts n1, n2 and so on, import IMAGE, and wait until the cluster is ready for work."""
        with trio.move_on_after(START_TIMEOUT_S):
            for spec in specs:
                await self.add_host(spec).wait_ready()
            await trio.sleep(2)
            await self._set_up("PUT", f"/v1/images/{IMAGE}", content=image_archive())
            if ha:
                status = await self._set_up("POST", "/v1/cluster/protection", json={"protected": True})
                while status["moving"] or not status["protected"]:
                    await trio.sleep(1)
                    status = await self._set_up("GET", "/v1/cluster")
            await trio.sleep(1)
            return
        failures = [failure.traceback for failure in (*self.crashes, *self.exits)]
        raise AssertionError("\n".join(["The cluster did not start.", *failures[:1], *map(str, self.logs[-20:])]))

    async def _set_up(self, method: str, path: str, **options: Any) -> Any:
        response = await self.request("n1", method, path, **options)
        assert response.is_success, "\n".join([response.text, *map(str, self.errors())])
        return response.json()

    def add_host(self, spec: HostSpec, name: str | None = None) -> Host:
        """Boot a host with an empty disk. With the name of an existing host, reinstall that host."""
        name = name or f"n{len(self.hosts) + 1}"
        if name in self.hosts:
            self.hosts[name].destroy()
        keys = max((host.keys for host in self.hosts.values()), default=ClusterKeys(0, (self.rng.randbytes(32),)))
        host = Host(self, name, len(self._all_hosts) + 1, spec, keys)
        self.hosts[name] = host
        self._all_hosts.append(host)
        host.start()
        return host

    async def request(
        self,
        node: str,
        method: str,
        path: str,
        *,
        user: str | None = None,
        role: str = "user",
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
        timeout_s: float = 60.0,
        **options: Any,
    ) -> httpx.Response:
        """Send a request as a user, or as the administrator. `options` are httpx's `json`, `params` and `content`.

        Raises Unreachable if there is no response, in which case the request may or may not have been executed.
        """
        host = self.hosts[node]
        if token is None:
            token = self._token(host, "admin", "admin") if user is None else self._token(host, user, role)
        headers = {"authorization": f"Bearer {token}".strip(), **(headers or {})}
        request = httpx.Request(method, f"http://{host.address}:{API_PORT}{path}", headers=headers, **options)
        return await send(request, timeout_s)

    def _token(self, host: Host, user: str, role: str) -> str:
        key = host.keys.primary
        if (key, user, role) not in self._tokens:
            self._tokens[key, user, role] = Tokens(key).create(user, role, self.clock.unix_s(), LIFETIME_S_MAX)
        return self._tokens[key, user, role]

    def jump_wall_clock(self, seconds: float) -> None:
        self.clock.jump_wall_clock(seconds)

    def heal(self) -> None:
        """End all faults, and start every host that was not destroyed."""
        self.network.heal()
        self.etcd.unknown_outcome_rate = 0.0
        for host in self.hosts.values():
            host.heal()

    def runs(self) -> list[Run]:
        """Return every container that has started on any host."""
        return [run for host in self._all_hosts for run in host.workloads.runs]

    def errors(self) -> list[LogLine]:
        """Return the internal errors that agents have logged."""
        return [line for line in self.logs if line.traceback]

    def trace_digest(self) -> str:
        """Return a hash of the time and size of every packet, and of all log lines."""
        digest = self.network.trace.copy()
        digest.update("\n".join(map(str, self.logs)).encode())
        return digest.hexdigest()


def image_archive(content: bytes = b"a shell") -> bytes:
    """Return a minimal image. Different contents give different digests."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        entry = tarfile.TarInfo("bin/sh")
        entry.size = len(content)
        entry.mode = 0o755
        archive.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def preload() -> None:
    """Do the work that all seeds share. Call this before forking a process for each seed."""
    simulate(0, lambda cluster: cluster.start([HostSpec()] * 3, ha=True))  # This fills the caches of types and routes.
    gc.collect()
    gc.freeze()
    gc.set_threshold(100_000)


def simulate[T](seed: int, scenario: Callable[[Cluster], Awaitable[T]]) -> T:
    """Run a scenario, and return its result."""
    agent_modules()
    guard.install()
    random.seed(seed)
    # trio offers these two variables to Hypothesis for repeatable schedules.
    scheduling = patch.multiple(trio._core._run, _ALLOW_DETERMINISTIC_SCHEDULING=True, _r=random.Random(seed))
    with scheduling, tempfile.TemporaryDirectory(prefix="fofoca-sim-", dir=MEMORY_DIRECTORY) as root:
        cluster = Cluster(seed, Path(root))
        try:
            with capture_logs(cluster.logs, cluster.clock, root, logging.INFO):
                return trio.run(_run, cluster, seed, scenario, clock=cluster.clock.mock)
        finally:
            _close_files_below(root)


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Turn a scenario into a test. Its parameters after the cluster are pytest's, and `seed` selects the seed."""

    def run(**arguments: Any) -> None:
        async def scenario(cluster: Cluster) -> None:
            try:
                await test(cluster, **arguments)
            finally:
                print(*cluster.logs, sep="\n")
            failures = [*cluster.crashes, *cluster.errors()]
            assert not failures, failures[0].traceback

        simulate(arguments.get("seed", 0), scenario)

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


async def _run[T](cluster: Cluster, seed: int, scenario: Callable[[Cluster], Awaitable[T]]) -> T:
    factory = SocketFactory(cluster.network)
    trio.socket.set_custom_socket_factory(factory)
    trio.socket.set_custom_hostname_resolver(factory)
    task_count = trio.lowlevel.current_statistics().tasks_living
    with installed(all_substitutes(cluster.network, random.Random(f"entropy {seed}"))):
        try:
            return await scenario(cluster)
        finally:
            for host in cluster.hosts.values():
                host.destroy()
            with trio.fail_after(UNWIND_S):
                while trio.lowlevel.current_statistics().tasks_living > task_count:
                    await trio.sleep(1)


def _close_files_below(root: str) -> None:
    """Close the descriptors that killed processes have left open."""
    for link in list(Path("/proc/self/fd").iterdir()):
        with suppress(FileNotFoundError):
            if link.readlink().is_relative_to(root):
                os.close(int(link.name))

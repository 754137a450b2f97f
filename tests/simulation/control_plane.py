"""A seeded stress test of a highly available cluster's store, ledgers, failover, keys and etcd membership.

Unlike the general workload, it calls the store directly, so that it sees the value that each write replaces. It checks:

- Changes of objects are linearizable, and a refused change never takes effect or becomes visible.
- A transaction is atomic, and a decision that depends on a whole kind sees all earlier ones.
- Every acknowledged job finishes, and its stored secret stays readable across key rotations.
- After the faults, all agents run, all replicas and keys agree, and etcd has full redundancy.
"""

import random
import shutil
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from typing import Any

import trio

from node.base.errors import NodeError, OutcomeUnknown
from node.store.tables import Kind, Table
from tests.simulation.cluster import IMAGE, Cluster, Host, HostSpec, Unreachable, image_archive
from tests.simulation.edges.clock import START_UNIX_S
from tests.simulation.linearizability import Operation, find_anomalies

REGISTERS = Kind("registers", bytes)
PORTS = Kind("ports", int)
OWNERS = Kind("owners", int)
KEYS = ("a", "b")
FAULTS_S = 100.0
SETTLE_S = 900.0


def table_of(host: Host, kind: Kind[Any]) -> Table[Any]:
    return host.base.store.tables.get(kind.name) or Table(host.base.store, kind)


class ControlPlaneTest:
    def __init__(self, cluster: Cluster, seed: int) -> None:
        self._cluster = cluster
        self._rng = random.Random(seed)
        self.history: list[Operation] = []
        self._shown: set[bytes | None] = set()
        self._jobs: list[int] = []
        self._has_lost_data = False

    async def run(self) -> list[str]:
        """Return the violations."""
        cluster = self._cluster
        await cluster.start([HostSpec()] * self._rng.choice((3, 3, 4, 5)), ha=True)
        await cluster.request("n1", "PUT", "/v1/secrets/key", user="ana", json={"content": "c2VjcmV0"})
        for host in cluster.hosts.values():  # The loss of a disk must not take the only copy.
            await cluster.request(host.name, "PUT", f"/v1/images/{IMAGE}", content=image_archive())
        actions = [self._operate] * 60 + [self._claim_ports] * 6 + [self._submit] * 12
        actions += [self._rotate_keys] * self._rng.randrange(3)
        async with trio.open_nursery() as nursery:
            for action in actions:
                nursery.start_soon(self._act_later, action)
            for _ in range(self._rng.randint(3, 10)):
                nursery.start_soon(self._inject_later)
        cluster.heal()
        deadline_s = trio.current_time() + SETTLE_S
        while (unsettled := await self._unsettled()) and trio.current_time() < deadline_s:
            await trio.sleep(5)
        if unsettled:
            return [unsettled, *self._internal_errors()]
        for key in KEYS:
            await cluster.hosts["n1"].call(self._replace, cluster.hosts["n1"], key, b"")
        return [*self._internal_errors(), *self._check_objects()]

    def _report(self, text: str) -> None:
        print(f"{self._cluster.clock.unix_s() - START_UNIX_S:9.3f} {text}")

    # --- Clients

    async def _act_later(self, action: Callable[[Host], Awaitable[None]]) -> None:
        await trio.sleep(self._rng.uniform(0, FAULTS_S))
        await self._act(action)

    async def _act(self, action: Callable[[Host], Awaitable[None]]) -> None:
        if ready := [host for host in self._cluster.hosts.values() if host.is_ready]:
            with suppress(Unreachable):
                await action(self._rng.choice(ready))

    async def _operate(self, host: Host) -> None:
        key = self._rng.choice(KEYS)
        value = self._rng.randbytes(4).hex().encode() if self._rng.random() < 0.7 else b""
        await host.call(self._replace, host, key, value)

    async def _replace(self, host: Host, key: str, value: bytes) -> None:
        """Replace a register's value, or only read it if `value` is empty."""
        operation = Operation(key, value, trio.current_time())
        self.history.append(operation)
        table = table_of(host, REGISTERS)

        def change(current: bytes | None) -> bytes | None:
            operation.seen = current or b""
            return value or current

        try:
            await table.update(key, change)
        except OutcomeUnknown:
            return
        except NodeError:
            operation.is_refused = True
        operation.end_s = trio.current_time()
        self._shown.update(table.entries())

    async def _claim_ports(self, _host: Host) -> None:
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(self._act, lambda host: host.call(self._claim_port, host))

    async def _claim_port(self, host: Host) -> None:
        """Create an object with the lowest unused port, together with an object of another kind."""
        name = self._rng.randbytes(4).hex()
        ports = table_of(host, PORTS)
        port = ports.change(name, lambda _: len(ports.items()), reads_kind=True)
        owner = table_of(host, OWNERS).change(name, lambda _: len(ports.items()))
        with suppress(NodeError):
            await host.base.store.commit(port, owner)

    async def _submit(self, host: Host) -> None:
        job = {
            "argv": ["sleep", str(self._rng.choice((1, 10, 30)))],
            "image": IMAGE,
            "attempts_max": 100,
            "files": {"secrets": [{"name": "key", "stored": "key"}]},
        }
        if response := await self._post(host, "/v1/jobs", job, user="ana"):
            self._jobs.append(response["id"])

    async def _rotate_keys(self, host: Host) -> None:
        added = await self._post(host, "/v1/keys", {"add": "new"})
        if not added:
            return
        former = next(row["seals"] for row in added["nodes"] if row["name"] == host.name)
        for change in ({"use": added["id"]}, {"remove": former}):
            await trio.sleep(self._rng.choice((0, 10)))
            if not await self._post(host, "/v1/keys", change):
                return

    async def _post(self, host: Host, path: str, body: object, user: str | None = None) -> Any:
        """Return the response's body, or None for a refusal."""
        response = await self._cluster.request(host.name, "POST", path, user=user, json=body)
        self._report(f"{host.name} {path} {'' if user else body}: {response.status_code} {response.text[:300]}")
        return response.json() if response.is_success else None

    # --- Faults

    async def _inject_later(self) -> None:
        await trio.sleep(self._rng.uniform(0, FAULTS_S))
        host = self._rng.choice(list(self._cluster.hosts.values()))
        name, inject = self._rng.choice(list(self._faults(host).items()))
        self._report(f"{host.name} {name}")
        inject()
        await trio.sleep(self._rng.choice((1, 10, 30, 60)))
        self._report(f"{host.name} and the network recover")
        self._cluster.network.heal()
        self._cluster.hosts[host.name].heal()

    def _faults(self, host: Host) -> dict[str, Callable[[], object]]:
        cluster = self._cluster
        others = [name for name in cluster.hosts if name != host.name]
        faults = {
            "crashes": host.crash,
            "stops": host.stop,
            "loses power": host.power_cut,
            "and all others reboot": self._reboot_all,
            "is isolated": lambda: cluster.network.partition([host.name], others),
            f"loses its link to {others[0]}": lambda: cluster.network.partition([host.name], others[:1]),
            "has a full disk": lambda: setattr(host.disk, "is_full", True),
            "has a slow disk": lambda: setattr(host.disk, "delay_s", 3.0),
            "has a wrong clock": lambda: setattr(host, "clock_error_s", self._rng.uniform(-20, 20)),
            "and all others get resets": lambda: setattr(cluster.network, "reset_rate", 0.2),
            "and all others get unknown outcomes": lambda: setattr(cluster.etcd, "unknown_outcome_rate", 0.4),
        }
        if not self._has_lost_data:
            faults["is reinstalled"] = lambda: self._reinstall(host)
            faults["loses its etcd data"] = lambda: self._delete_etcd_data(host)
        return faults

    def _reboot_all(self) -> None:
        for host in self._cluster.hosts.values():
            host.power_cut()
            host.start()

    def _reinstall(self, host: Host) -> None:
        self._has_lost_data = True
        self._cluster.add_host(host.spec, host.name)

    def _delete_etcd_data(self, host: Host) -> None:
        self._has_lost_data = True
        host.power_cut()
        shutil.rmtree(host.data_dir / "etcd" / "data", ignore_errors=True)

    # --- Checks

    async def _unsettled(self) -> str:
        """Describe something that has not recovered yet, or return ""."""
        hosts = self._cluster.hosts.values()
        if len({host.keys for host in hosts}) > 1:
            return "the keys differ"
        if waiting := [host.name for host in hosts if not host.is_ready]:
            return f"agents are not ready: {waiting}"
        if len({host.base.store.cache.replica.digest for host in hosts}) > 1:
            return "the replicas differ"
        try:
            status = (await self._cluster.request("n1", "GET", "/v1/cluster")).json()
            if not status.get("hosts_that_may_be_lost") or status["away"] or status["moving"]:
                return f"redundancy has not returned: {status}"
            for job in self._jobs:
                document = (await self._cluster.request("n1", "GET", f"/v1/jobs/{job}")).json()
                if document.get("state") != "succeeded":
                    return f"a job has not succeeded: {job} {document.get('state')} {document.get('tasks', document)}"
        except Unreachable as error:
            return str(error)
        return ""

    def _internal_errors(self) -> list[str]:
        return [failure.traceback for failure in (*self._cluster.crashes, *self._cluster.errors())]

    def _check_objects(self) -> Iterator[str]:
        yield from find_anomalies(self.history)
        if any(operation.is_refused and operation.value in self._shown for operation in self.history):
            yield "a refused change was visible"
        host = self._cluster.hosts["n1"]
        ports = table_of(host, PORTS)
        if ports.items() != table_of(host, OWNERS).items():
            yield "a transaction was applied in part"
        if len(set(ports.entries())) < len(ports.entries()):
            yield "two objects have the same port"
        if len(set(self._jobs)) < len(self._jobs):
            yield "two jobs have the same ID"
        if host.base.secrets.content("ana", "key") != b"secret":
            yield "the stored secret has changed"

"""Run the containers' DNS resolver in the agent, and maintain the snapshot from which its standby serves."""

import socket
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from math import inf
from pathlib import Path

import msgspec
import trio

from cluster.address_book import TaskAddresses
from node.base import logs
from node.base.supervision import start_supervised
from node.network.bridges import NetworkError
from node.network.container_network import ContainerNetwork
from node.network.dns.names import NameQuery, Requester, by_address
from node.network.dns.server import HostNameservers, Resolver, open_sockets
from node.network.dns.service_names import ServiceNames
from node.network.dns.snapshot import Snapshot, read_snapshot, write_snapshot
from node.network.dns.standby import run_standby, take_sockets
from node.network.records import Attachment
from node.network.remote.task_names import TaskNames
from scheduler import Scheduler
from scheduler.model.service import Service
from scheduler.model.task import AllocationId
from scheduler.services.projects import names_on_shared_network, possible_names

DIRECTORY = "dns"
SNAPSHOT_INTERVAL_S = 1.0
PAUSE_S = 0.2
SNAPSHOT_BYTES_PER_S = 50_000
"""A large snapshot is taken less often, which bounds the CPU time in a large cluster."""
CATCH_UP_S = 5.0
"""How long a restarted agent uses the previous snapshot for tasks that their nodes have not reported yet."""
RETRY_S = 10.0

log = logs.get("network")


class NodeDns:
    """The DNS service of one node. `root` is the data directory."""

    def __init__(
        self, network: ContainerNetwork, tasks: TaskNames, machine: Scheduler, root: Path, bridges: list[str]
    ) -> None:
        self._network = network
        self._tasks = tasks
        self._machine = machine
        self._directory = root / DIRECTORY
        self._bridges = bridges
        self._services = ServiceNames(
            machine.node,
            machine.services_named,
            network.service_addresses.address_of,
            machine.resolve_service_name,
            routed=network.routed,
        )
        self._previous = self._empty_snapshot()
        self._by_address: dict[str, TaskAddresses] = {}
        self._indexed_revision = -1
        self._caught_up_s = 0.0
        self._containers_changed = trio.Event()
        self._definitions = machine.service_definitions
        self._saving = trio.Lock()
        self._saved_inputs: object = None
        self._saved_bytes = 0
        self._aliases: dict[str, dict[str, str]] = {}
        self._alias_sources: object = None
        """The service versions from which `_aliases` was computed."""

    async def start(self, nursery: trio.Nursery) -> bool:
        """Start serving, and return whether that succeeded."""
        gateways = self._network.gateways
        try:
            sockets = await trio.to_thread.run_sync(self._take_over) or open_sockets(gateways)
            self._network.firewall.set_dns_port(sockets[0].getsockname()[1])
        except (OSError, NetworkError) as error:
            log.error("DNS for tasks is disabled: cannot listen on the bridge", why=str(error))
            return False
        self._caught_up_s = trio.current_time() + CATCH_UP_S
        self._network.subscribe(self._on_containers_changed)
        nursery.start_soon(self._serve, sockets)
        return True

    def _take_over(self) -> list[socket.socket]:
        """Return the standby's sockets if they have the right addresses, and load its snapshot. This call blocks."""
        sockets = []
        try:
            sockets = take_sockets(self._directory)
            if sockets:
                self._previous = read_snapshot(self._directory)
        except (OSError, msgspec.DecodeError) as error:
            log.warning("cannot take over from the standby DNS resolver", why=str(error))
        if {bound.getsockname()[0] for bound in sockets} == set(self._network.gateways):
            return sockets
        for bound in sockets:
            bound.close()
        return []

    async def _serve(self, sockets: Sequence[socket.socket]) -> None:
        upstream = HostNameservers(self._network.gateways)
        previous_services = self._previous.service_names()
        resolver = Resolver(
            self._requester_at,
            self._tasks_of,
            upstream,
            self._services,
            previous_services,
            self._tasks.refresh,
            self._task_at,
        )
        with ExitStack() as cleanup:
            for bound in sockets:
                cleanup.enter_context(bound)
            async with resolver.serving(sockets), trio.open_nursery() as nursery:
                start_supervised(nursery, self._keep_snapshot)
                await self._keep_standby(sockets)

    async def _keep_standby(self, sockets: Sequence[socket.socket]) -> None:
        while True:
            try:
                await run_standby(self._directory, sockets)
            except OSError as error:
                log.warning("cannot start the standby DNS resolver; retrying", why=str(error))
            await trio.sleep(RETRY_S)

    def _requester_at(self, address: str) -> Requester | None:
        attachment = self._network.owner_at(address)
        return _requester(attachment) if attachment is not None else None

    def _task_at(self, address: str) -> TaskAddresses | None:
        book = self._network.book
        if self._indexed_revision != book.revision:
            self._by_address = by_address([*self._tasks.remote_tasks(), *book.local_tasks()])
            self._indexed_revision = book.revision
        return self._by_address.get(address)

    def _tasks_of(self, query: NameQuery) -> Iterable[TaskAddresses]:
        if trio.current_time() >= self._caught_up_s:
            return self._tasks.tasks_of(query)
        tasks = self._tasks.tasks_of(query)
        reported_indices = {task.index for task in tasks}
        previous_tasks = self._previous.remote_tasks.get(query.job, ())
        return tasks + [task for task in previous_tasks if task.index not in reported_indices]

    # --- The snapshot

    def _on_containers_changed(self) -> None:
        self._containers_changed.set()

    async def _keep_snapshot(self) -> None:
        while True:
            self._containers_changed = trio.Event()
            size_bytes = await self.save_snapshot()
            pause_s = RETRY_S if size_bytes is None else PAUSE_S + size_bytes / SNAPSHOT_BYTES_PER_S
            await trio.sleep(pause_s)
            interval_s = SNAPSHOT_INTERVAL_S if self._network.attachments() else inf
            with trio.move_on_after(interval_s):
                await self._containers_changed.wait()

    async def save_snapshot(self) -> int | None:
        """Update the stored snapshot if its inputs have changed. Return its size in bytes, or None on failure."""
        async with self._saving:
            if self._network.attachments():
                snapshot = self._snapshot_of_services()
            else:
                snapshot = self._empty_snapshot()
            versions = [(service.key, service.version, service.versions) for service in self._definitions()]
            is_caught_up = trio.current_time() >= self._caught_up_s
            inputs = (self._network.book.revision, is_caught_up, versions, msgspec.msgpack.encode(snapshot))
            if inputs == self._saved_inputs:
                return self._saved_bytes
            await self._update_aliases(versions)
            self._add_containers(snapshot)
            content = msgspec.msgpack.encode(snapshot) if snapshot.requesters else b""
            try:
                await trio.to_thread.run_sync(write_snapshot, self._directory, content)
            except OSError as error:
                log.warning("cannot store the names for the standby DNS resolver; retrying", why=str(error))
                return None
            self._saved_inputs = inputs
            self._saved_bytes = len(content)
            return self._saved_bytes

    def _empty_snapshot(self) -> Snapshot:
        return Snapshot(node=self._machine.node, routed=self._network.routed, bridges=self._bridges)

    def _add_containers(self, snapshot: Snapshot) -> None:
        snapshot.local_tasks = _by_job(self._network.book.local_tasks())
        snapshot.remote_tasks = _by_job(self._tasks.remote_tasks())
        if trio.current_time() < self._caught_up_s:
            snapshot.remote_tasks = self._previous.remote_tasks | snapshot.remote_tasks
        for attachment in list(self._network.attachments().values()):
            snapshot.requesters.update(dict.fromkeys(attachment.addresses, _requester(attachment)))
            scope = self._scope(attachment)
            if scope in self._aliases:
                snapshot.scopes[attachment.name] = scope
        snapshot.aliases = self._aliases

    def _snapshot_of_services(self) -> Snapshot:
        snapshot = self._empty_snapshot()
        for service in self._definitions():
            serving = self._machine.serving_instances(service.key)
            if not self._machine.are_instances_known():
                serving = self._previous.services.get(service.name, {}).get(service.owner, serving)
            snapshot.services.setdefault(service.name, {})[service.owner] = serving
            snapshot.service_addresses[service.key] = self._network.service_addresses.address_of(service.key)
        return snapshot

    def _scope(self, attachment: Attachment) -> str:
        """Return a key that is equal for containers that resolve all service names alike."""
        spec = self._machine.local_spec(AllocationId.parse(attachment.name))
        if spec is None:
            return ""
        return repr((attachment.owner, spec.project, spec.networking.segments, spec.networking.isolated))

    async def _update_aliases(self, sources: object) -> None:
        """Compute the aliases of new scopes, or of all scopes if a service has changed."""
        cached_aliases = self._aliases if sources == self._alias_sources else {}
        aliases: dict[str, dict[str, str]] = {"": {}}
        for attachment in list(self._network.attachments().values()):
            scope = self._scope(attachment)
            if scope in cached_aliases:
                aliases[scope] = cached_aliases[scope]
            elif scope not in aliases:
                aliases[scope] = self._aliases_of(attachment.name, self._definitions(attachment.owner))
                await trio.lowlevel.checkpoint()
        self._aliases = aliases
        self._alias_sources = sources

    def _aliases_of(self, container: str, services: Iterable[Service]) -> dict[str, str]:
        spec = self._machine.local_spec(AllocationId.parse(container))
        assert spec is not None
        names: set[str] = set()
        for service in services:
            names |= possible_names(service, spec.project) | names_on_shared_network(service, spec)
        resolved = {name: self._machine.resolve_service_name(container, name) for name in names}
        return {name: target for name, target in resolved.items() if target != name}


def _requester(attachment: Attachment) -> Requester:
    job = AllocationId.parse(attachment.name).job
    return Requester(
        owner=attachment.owner,
        job=job,
        gang_size=attachment.gang_size,
        gang_nodes=attachment.gang_nodes,
        container=attachment.name,
        gang_first_ranks=attachment.gang_first_ranks,
        gang_element=attachment.gang_element,
        internal=attachment.internal,
    )


def _by_job(tasks: Iterable[TaskAddresses]) -> dict[int, list[TaskAddresses]]:
    by_job: dict[int, list[TaskAddresses]] = {}
    for task in tasks:
        by_job.setdefault(task.job, []).append(task)
    return by_job

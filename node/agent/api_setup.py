"""Connect the agent's components to the HTTP API, and define where the API listens."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from importlib import import_module
from itertools import chain
from ssl import SSLContext
from typing import TYPE_CHECKING, Any

import trio

from fofoca.api import Request
from node.agent.containers import NodeContainers
from node.agent.data_directory import DataDirectory
from node.agent.earlier_formats import backed_up_files
from node.agent.parts import BaseParts, SchedulerParts
from node.api.framework.auth import Authenticator
from node.api.framework.http_server import Load
from node.api.framework.server import ListenConfig
from node.api.framework.services import RequestLimits, Services
from node.backup.collector import BackupCollector
from node.base.config.agent import AgentConfig
from node.base.host.accounts import account_of
from node.base.host.mounts.volumes import HOMES, read_roots
from node.base.security.tokens import Claims
from node.base.version import version
from node.driver.recorded_homes import RecordedHomes
from node.driver.timings import Measures
from node.ledger.factory import read_home
from node.ledger.home_record import RecordLocator
from node.ledger.managed_etcd.ha_status import HaStatusTable
from node.network.peer_networks import KEY as NETWORK_CARD
from node.network.peer_networks import pools_of
from node.operations.runner import Caller
from node.peers.events.cluster import ClusterEvents
from node.peers.gossip import GossipService
from node.peers.joining.invitations import ClusterFacts, Invitations
from scheduler.model.config import SchedulerConfig
from scheduler.model.notice import Notice, NoticeKind

if TYPE_CHECKING:
    from starlette.types import ASGIApp


def services(
    config: AgentConfig, base: BaseParts, parts: SchedulerParts, address: str, location: RecordLocator
) -> Services:
    """Return the components that route handlers use.

    `address` is the API's own address. `location` determines where the ledgers of home nodes are stored.
    """
    api = config.api
    return Services(
        node=config.node_name,
        number=lambda: parts.number,
        cluster=config.cluster.name,
        version=version(),
        cluster_version=base.version,
        version_monitor=base.version_monitor,
        authenticator=_authenticator(base, parts),
        suspensions=base.suspensions,
        tokens=base.tokens if base.gossip.key_ring is not None else None,
        jobs=parts.home,
        logs=parts.runner.logs,
        images=base.images,
        files=parts.files,
        registries=base.registries,
        secrets=base.secrets,
        volumes=base.volumes,
        volume_transfers=base.volume_transfers,
        store=base.store,
        operations=base.operations,
        peers=base.peers,
        address=address,
        pids_max=config.runtime.pids_max,
        host_network=config.host.allows_network,
        strict_defaults=bool(config.limits.strict_defaults),
        admin_account=account_of(config.host.admin_uid) if config.host.admin_uid else None,
        homes_by_owner=any(
            root.is_per_owner for name, root in read_roots(config.files.volumes).items() if name == HOMES
        ),
        check_notify=parts.notifier.check,
        notify_warning=parts.notifier.warning,
        members=base.gossip.document,
        remove_host=parts.host_removal.remove,
        hosts=parts.hosts,
        homes=parts.homes,
        keys=base.key_rotation,
        invitations=_invitations(config, base.gossip),
        protection=base.protection,
        recorded=_recorded_homes(config, base, parts, location),
        events=base.events,
        load=parts.load,
        task_history=parts.task_history,
        backups=base.backups,
        collector=None if base.protection is None else _collector(config, base, location),
        exec_sessions=parts.exec_sessions,
        sites=parts.sites.directory,
        services=parts.services.control,
        applications=parts.sites.catalogue,
        measures=partial(_measures, base, parts),
        bounds=RequestLimits(
            body_bytes_max=api.body_bytes_max,
            image_bytes_max=api.image_bytes_max,
            stall_timeout_s=api.stall_timeout_s,
        ),
    )


def _measures(base: BaseParts, parts: SchedulerParts) -> Measures:
    return Measures(
        counts={str(name): count for name, count in parts.driver.machine.counts.items()},
        gossip=base.gossip.counters,
        door=parts.sites.metrics.as_dict() if parts.sites.config.listen else {},
        timings=parts.driver.timings,
        pressure=base.runtime.meter.pressure(),
    )


def _authenticator(base: BaseParts, parts: SchedulerParts) -> Authenticator:
    first_seen, task_owner = partial(_record_first_token_use, base.events), parts.runner.credentials.owner_of
    return Authenticator(base.gossip.key_ring, base.tokens, first_seen, base.suspensions, task_owner)


def application(services: Services) -> Load:
    """Return a function that loads the API application on first use.

    Importing the application takes more than a tenth of the agent's import time. Deferring it lets nodes find each
    other sooner after a start.
    """
    built: ASGIApp | None = None
    building = trio.Lock()

    async def load() -> ASGIApp:
        nonlocal built
        if built is None:
            async with building:
                # The agent keeps running during the import.
                module = await trio.to_thread.run_sync(import_module, "node.api.app")
                built = built or module.build(services)
        return built

    services.peers.register_later(load)
    return load


async def send_delegated(load: Load, caller: Caller, request: Request) -> tuple[Any, Sequence[str]]:
    """Send an operation's request to this node's API."""
    app = await load()
    from node.api.framework import forwarded_requests  # `load` has imported it in a thread

    return await forwarded_requests.send_delegated(app, caller, request)


def listening(config: AgentConfig, containers: NodeContainers, tls: SSLContext | None) -> ListenConfig:
    api = config.api
    return ListenConfig(
        host=api.host,
        port=api.port,
        socket_path=config.socket_path,
        users_socket=containers.users_socket,
        tasks_socket=containers.tasks_socket,
        accounts=containers.accounts,
        connections_max=api.connections_max,
        stall_timeout_s=api.stall_timeout_s,
        tls=tls,
    )


def _recorded_homes(
    config: AgentConfig, base: BaseParts, parts: SchedulerParts, location: RecordLocator
) -> RecordedHomes:
    return RecordedHomes(
        lambda home: read_home(config.ledger, config.cluster.name, home, location),
        SchedulerConfig(has_archive=True),
        base.images,
        base.hosts.removed(),
        parts.home.archive,
    )


def _collector(config: AgentConfig, base: BaseParts, location: RecordLocator) -> BackupCollector:
    files = backed_up_files(DataDirectory(config.data_dir))
    return BackupCollector(config, files, base.store, location, base.peers, base.backups)


def _invitations(config: AgentConfig, gossip: GossipService) -> Invitations | None:
    path = config.key_file
    if path is None:
        return None

    def pools() -> Iterable[str]:
        return chain.from_iterable(
            pools_of(gossip.state_of(member.name).get(NETWORK_CARD, b"")) for member in gossip.members()
        )

    facts = ClusterFacts(
        name=config.cluster.name,
        keys=lambda: path.read_text(encoding="ascii"),
        members=gossip.document,
        alive=HaStatusTable(gossip).alive,
        pools=pools,
        local_pool=config.runtime.address_pool,
        routed=config.network.mode == "routed",
        dedicated_cores=bool(config.limits.dedicated_cores),
        login_profile=config.host.is_login,
        strict_defaults=bool(config.limits.strict_defaults),
        api_port=config.api.port,
    )
    return Invitations(facts)


def _record_first_token_use(events: ClusterEvents, claims: Claims) -> None:
    text = f"token {claims.id} of {claims.name} (role {claims.role}) was used for the first time"
    events.local.emit([Notice(NoticeKind.TOKEN_USED, text, by=claims.name, key=claims.id)])

"""Connect the agent's components to the HTTP API, and define where the API listens."""

import os
import socket
import ssl
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import Any

import trio
lazy from starlette.types import ASGIApp

from cluster import KeyRing
from fofoca.api import Request
from node.agent import plain_processes
from node.agent.containers import NodeContainers
from node.agent.parts import BaseParts, SchedulerParts
from node.agent.submit_rule import RuleProcess
from node.agent.subsystems.wiring import Wiring
from node.api.framework.auth import Authenticator
from node.api.framework.cluster_certificates import ClusterCertificates
from node.api.framework.encryption import Encryption
from node.api.framework.http_server import Load
from node.api.framework.providers import Providers
from node.api.framework.server import ListenConfig
from node.api.framework.services import AdmissionRules, RequestLimits, Services
from node.base import lab_hints
from node.base.version import version
from node.config.agent import AgentConfig
from node.driver.ingress import Ingress
from node.driver.recorded_homes import RecordedHomes
from node.host.accounts import account_of
from node.ledger.factory import read_home
from node.ledger.home_record import RecordLocator
from node.operations.runner import Caller
from node.peers.events.cluster import ClusterEvents
from node.security.job_secrets import JobSecrets
from node.security.tokens import Claims
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.notice import Notice, NoticeKind
lazy from node.api.framework import forwarded_requests


def services(wiring: Wiring, base: BaseParts, parts: SchedulerParts, address: str) -> Services:
    """Return the components that all routes share. `address` is the API's own address."""
    config = wiring.config
    api = config.api
    return Services(
        node=config.node_name,
        number=parts.number,
        cluster=config.cluster.name,
        version=version(),
        address=address,
        authenticator=_authenticator(base, parts),
        admission=_admission_rules(config, base, parts, wiring.ingress),
        peers=base.peers,
        hosts=parts.hosts,
        homes=parts.homes,
        recorded=_recorded_homes(config, base, parts, wiring.location),
        events=base.events,
        jobs=parts.home,
        services=parts.services.control,
        operations=base.operations,
        files=parts.files,
        volumes=base.volumes,
        host_config=base.host_config,
        bounds=RequestLimits(
            body_bytes_max=api.body_bytes_max,
            image_bytes_max=api.image_bytes_max,
            stall_timeout_s=api.stall_timeout_s,
        ),
    )


def _admission_rules(config: AgentConfig, base: BaseParts, parts: SchedulerParts, ingress: Ingress) -> AdmissionRules:
    admin_account = account_of(config.host.admin_uid) if config.host.admin_uid else None
    scheduling = config.scheduler
    rule = None
    if scheduling.submit_rule:
        rule = RuleProcess(
            scheduling.submit_rule, scheduling.policy_directory, config.node_name, base.events.local.emit
        )
    return AdmissionRules(
        host_network=config.host.allows_network,
        pids_max=config.runtime.pids_max,
        is_strict_by_default=base.strictness.default,
        admin_account=admin_account,
        has_containers=parts.home.image_required,
        plain_restriction=plain_processes.restriction(config, base.runtime.name),
        uses_nat=parts.home.image_required and config.network.mode == "nat",
        shares_files=lab_hints.shares_files(),
        is_lab=lab_hints.AGENT_VARIABLE in os.environ,
        lab_image=lab_hints.default_image(),
        check_notify=parts.notifier.check,
        notify_warning=parts.notifier.warning,
        ingress=ingress,
        submit_rule=rule.apply if rule is not None else None,
    )


def _authenticator(base: BaseParts, parts: SchedulerParts) -> Authenticator:
    on_first_use = partial(_record_first_token_use, base.events)
    task_owner = parts.runner.credentials.owner_of
    return Authenticator(base.gossip.key_ring, base.tokens, on_first_use, base.suspensions, task_owner)


def application(services: Services, providers: Providers) -> Load:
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
                built = built or module.build(services, providers)
        return built

    services.peers.register_later(load)
    return load


async def send_delegated(load: Load, caller: Caller, request: Request) -> tuple[Any, Sequence[str]]:
    """Send an operation's request to this node's API."""
    app = await load()
    return await forwarded_requests.send_delegated(app, caller, request)


def encryption(
    config: AgentConfig, operator_context: ssl.SSLContext | None, key_ring: KeyRing, active: ActiveVersion
) -> Encryption:
    """Return the API's TLS settings. `operator_context` has the certificate in api.tls_cert, if there is one."""
    names = (config.node_name, socket.gethostname(), config.node.address or "")
    certificates = operator_context or ClusterCertificates(key_ring, names)
    return Encryption(certificates=certificates, version=active, allows_plain_text=config.api.allow_plain_text)


def listening(config: AgentConfig, containers: NodeContainers, tls: Encryption) -> ListenConfig:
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
        encryption=tls,
    )


def _recorded_homes(
    config: AgentConfig, base: BaseParts, parts: SchedulerParts, location: RecordLocator
) -> RecordedHomes:
    return RecordedHomes(
        lambda home: read_home(config.ledger, config.cluster.name, home, location),
        SchedulerConfig(has_archive=True),
        base.images,
        JobSecrets(base.gossip.key_ring),
        base.hosts.closed_ledger,
        parts.home.archive,
    )


def _record_first_token_use(events: ClusterEvents, claims: Claims) -> None:
    text = f"token {claims.id} of {claims.name} (role {claims.role}) was used for the first time"
    events.local.emit([Notice(NoticeKind.TOKEN_USED, text, by=claims.name, key=claims.id)])

"""List the defaults of release 0.11 that affect a host of an older cluster, for `fofoca node check`.

docs/operations/upgrade.md describes each. Missing protections and unlisted GPUs have checks of their own.
"""

import os
from collections.abc import Iterator
from contextlib import suppress

from fofoca.errors import ClientError
from fofoca.transport.agents import AgentAddress, Agents
from node.agent import plain_processes
from node.agent.data_directory import DataDirectory
from node.config.addresses import is_loopback
from node.config.agent import AgentConfig
from node.containers.runtime.factory import lxc_problems, uses_lxc
from node.host.preflight.checks import Finding, Severity
from node.version.local import LocalVersion
from scheduler.model.formatting import abbreviate_list
from scheduler.placement.requirements import PLAIN_PROCESSES

AT_START = "with release 0.11"
AT_RISE = "from cluster version 11"


def check_new_defaults(config: AgentConfig) -> Iterator[Finding]:
    """Yield a warning for each change that affects this host, until its cluster has version 11."""
    directory = DataDirectory(config.data_dir)
    if not os.access(directory.ledger, os.R_OK) or not LocalVersion(directory.root, has_data=True).is_below(11):
        return
    for found, meaning, fix in (*_api_changes(config), *_task_changes(config), *_webhook_changes(config)):
        yield Finding("new default", Severity.WARNING, found, meaning, fix)


def _api_changes(config: AgentConfig) -> Iterator[tuple[str, str, str]]:
    api = config.api
    if config.cluster.key_file is None:
        meaning = f"{AT_START}, TCP clients need a token, and local callers are no longer the user admin"
        fix = "log in with a token from `fofoca token create admin --role admin`"
        yield "cluster.key_file is not set", meaning, fix
    if not (is_loopback(api.host) or api.tls_cert or api.allow_plain_text):
        fix = "upgrade remote clients, and give other programs https:// and `fofoca cluster certificate`"
        yield "other machines can use plain HTTP", f"{AT_RISE}, they need TLS", fix


def _task_changes(config: AgentConfig) -> Iterator[tuple[str, str, str]]:
    if uses_lxc(config.runtime.kind) and not lxc_problems():
        yield from _network_changes(config)
        return
    found = "this node has no containers"
    if uses_lxc(config.runtime.kind):
        yield found, f"{AT_RISE}, its agent does not start", 'install LXC, or set runtime.kind = "process"'
    yield found, f"{AT_START}, it starts no task that has an image", "omit the image, or add a node with containers"
    if reason := plain_processes.restriction(config, PLAIN_PROCESSES):
        yield found, f"{AT_START}, it starts no task of a regular user", reason


def _network_changes(config: AgentConfig) -> Iterator[tuple[str, str, str]]:
    if not config.network.proxy_accounts:
        meaning = f"{AT_RISE}, they reach only their own containers and published ports"
        fix = "list the accounts of reverse proxies and monitors in network.proxy_accounts"
        yield "this host's accounts can connect to all containers", meaning, fix
    if projects := _projects(config):
        meaning = "each is isolated at its next `fofoca compose up`"
        fix = "give the projects that connect to each other an external network"
        found = f"the cluster has Compose projects ({abbreviate_list(projects, 5)})"
        yield found, meaning, fix
        meaning = "from then on, a failed service restarts only if it has a restart policy"
        yield found, meaning, "add `restart: always` to the services that must keep running"


def _projects(config: AgentConfig) -> list[str]:
    """Return the cluster's projects, if this host's agent runs."""
    path = str(config.socket_path)
    with suppress(ClientError):
        projects = Agents([AgentAddress(label=path, socket_path=path)], None).list_projects().json()
        return [f"{project['owner']}/{project['name']}" for project in projects]
    return []


def _webhook_changes(config: AgentConfig) -> Iterator[tuple[str, str, str]]:
    notify = config.notify
    if not notify.urls:
        return
    meaning = f"{AT_RISE}, they reach only published ports and their owners' containers there"
    yield "webhooks can call other nodes", meaning, "publish their receivers, or list them in notify.url_networks"
    if notify.use_proxy and not notify.proxy_hosts:
        fix = "let the proxy accept that, or list the receivers in notify.proxy_hosts"
        yield "webhooks use a proxy", f"{AT_START}, they send it CONNECT with an IP address", fix

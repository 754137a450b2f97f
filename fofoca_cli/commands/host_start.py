"""The steps that `fofoca cluster create`, `join` and `restore` share: check, configure and start this host."""

import time
from contextlib import suppress
from pathlib import Path
from typing import Any
lazy import base64
lazy import secrets

import click

from fofoca_cli.local_config import DEFAULT_CONFIG_PATH, load_local_config
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import ClientError
lazy from fofoca_cli.commands.check import check_containers, warn_about_firewall
lazy from fofoca_cli.commands.image import import_busybox
lazy from node.agent import own_data, removal, strictness
lazy from node.agent.data_directory import DataDirectory
lazy from node.config.agent import AgentConfig
lazy from node.config.new_host import new_host_config
lazy from node.features.backup.archive import ClusterBackup
lazy from node.host.errors import HostError
lazy from node.host.preflight import checks
lazy from node.host.preflight.host_view import HostView
lazy from node.peers.joining import host_setup
lazy from node.peers.joining.address_plan import NEW_CLUSTER_POOL, free_pool
lazy from node.peers.joining.invitation import Welcome
lazy from node.security.keys import parse_key
lazy from scheduler.model.formatting import abbreviate_list

STARTUP_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.5
REQUIRED_POLLS = 2
"""The number of consecutive successful polls required, because the agent may be about to change its node number."""


def host_options(function: Any) -> Any:
    """Add the options of the commands that configure this host."""
    for option in (
        click.option("--json", "as_json", is_flag=True, help="Print JSON."),
        click.option("--force", is_flag=True, help="Continue even if `fofoca node check` finds errors."),
        click.option(
            "--config",
            "path",
            metavar="FILE",
            default=DEFAULT_CONFIG_PATH,
            show_default=True,
            type=click.Path(dir_okay=False, path_type=Path),
            help="Agent configuration file to write.",
        ),
        click.option("--network", metavar="CIDR", help="Container network of this host, such as 10.77.1.0/24."),
        click.option("--address", metavar="IP", help="Address at which other nodes reach this host."),
        click.option("--name", metavar="NAME", help="Node name. [default: the hostname]"),
    ):
        function = option(function)
    return function


discard_secrets_option = click.option(
    "--discard-secrets", is_flag=True, help="Continue even if the cluster's key cannot decrypt this host's secrets."
)


def check_host(previous_config: AgentConfig, force: bool) -> None:
    """Print the errors of `fofoca node check`. Raises CommandError if there are any, unless `force` is true."""
    host = HostView(data_directory=str(previous_config.data_dir))
    errors = [finding for finding in check_containers(host) if finding.severity is checks.Severity.ERROR]
    for finding in errors:
        click.echo(f"{finding.name}: {finding.found}; {finding.meaning}\n   {finding.fix}", err=True)
    if errors and not force:
        raise CommandError(
            "This host cannot run containers yet. Fix the errors above, or add --force to continue anyway.", TASK_FAILED
        )


def start(path: Path, previous_config: AgentConfig, as_json: bool, *, joins: bool) -> bool:
    """Start the agent if a service manager is available. Return whether it is running as a member of the cluster."""
    warn_about_firewall(load_local_config(path))

    if host_setup.has_service_manager() and path == host_setup.CONFIG:
        host_setup.stop_service()
        # Containers that keep their addresses also keep their firewall rules and their ingress.
        keeps_pool = load_local_config(path).runtime.address_pool == previous_config.runtime.address_pool
        if joins or not (keeps_pool and own_data.has_workloads(DataDirectory(previous_config.data_dir))):
            removal.leave(previous_config, forget=joins)
        host_setup.start_service()
        _wait_until_ready(nodes_min=2 if joins else 1)
        click.echo("The agent is running. To list the nodes, run: fofoca node ls", err=as_json)
        return True
    click.echo(f"Start the agent: fofoca agent --config {path}", err=as_json)
    return False


def report_unchanged(path: Path, config: AgentConfig, requested: dict[str, str | None], as_json: bool) -> bool:
    """Report that a repeated command has nothing to do, and return whether the agent's service is running.

    `requested` has the options by their configuration keys. Raises CommandError if one differs from the configuration.
    """
    configured = {
        "cluster.name": config.cluster.name,
        "node.name": config.node_name,
        "node.address": host_setup.own_address(config),
        "runtime.address_pool": config.runtime.address_pool,
        "network.mode": config.network.mode,
    }
    membership = f"This host already belongs to cluster {config.cluster.name}"
    for key, value in requested.items():
        if value is not None and value != configured[key]:
            raise CommandError(
                f"{membership}, and its {key} is {configured[key]}, not {value}. Nothing was changed. "
                f"Edit {path}, or remove that file to set up the host again."
            )
    click.echo(f"{membership}. Nothing was changed.", err=as_json)
    if not host_setup.has_service_manager() or path != host_setup.CONFIG:
        click.echo(f"If the agent is not running, start it: fofoca agent --config {path}", err=as_json)
        return False
    is_running = host_setup.is_service_active()
    if not is_running:
        click.echo("The agent is not running. Start it: systemctl enable --now fofoca", err=as_json)
    return is_running


def _wait_until_ready(nodes_min: int) -> None:
    """Wait until the agent responds consistently. It is briefly unreachable after it changes its node number."""
    agents = connect.agents()
    deadline = time.monotonic() + STARTUP_TIMEOUT_S
    successful_polls = 0
    while successful_polls < REQUIRED_POLLS and time.monotonic() < deadline:
        with suppress(ClientError):
            alive = sum(node["state"] == "alive" for node in agents.list_nodes().json())
            successful_polls = successful_polls + 1 if alive >= nodes_min else 0
        time.sleep(POLL_INTERVAL_S)
    if successful_polls < REQUIRED_POLLS:
        raise CommandError(
            "The agent was started but cannot reach any other node. Check `journalctl -u fofoca`.", TASK_FAILED
        )


def make_image(as_json: bool) -> None:
    """Import the host's busybox as the first image. If the host has none, images must come from registries."""
    with suppress(HostError):
        import_busybox(connect.agents())
        click.echo("Try it: fofoca run --image busybox -- echo hello", err=as_json)


def configure_new_cluster(
    path: Path,
    previous: AgentConfig,
    name: str | None,
    address: str,
    network: str | None,
    cluster: str,
    *,
    nat: bool,
    discard_secrets: bool,
) -> None:
    """Make this host the first node of a cluster. It keeps its key, its settings and its data."""
    refuse_renaming(previous, name)
    keys = ""
    if not previous.key_file.exists():
        keys = _new_key()
        remedy = f"To keep them, set cluster.key_file in {path} to the file with their key."
        give_up_secrets(previous, keys, remedy, discard=discard_secrets)
    else:
        previous.cluster_keys()  # This replaces the package's placeholder, and reports a file that is not valid.
    if own_data.has_workloads(DataDirectory(previous.data_dir)):  # Running containers have addresses in the pool.
        pool = previous.runtime.address_pool
        if network not in (None, pool):
            raise CommandError(
                f"Cannot change the container network: this host has jobs or services in {pool}. "
                "Omit --network, or remove them first."
            )
    else:
        pool = _first_pool(previous, network)
    welcome = Welcome(
        cluster=cluster,
        keys=keys,
        seeds=(),
        gossip_port=previous.gossip.port,
        api_port=previous.api.port,
        address_pool=pool,
        routed=not nat and host_setup.configured_mode(path) != "nat",
        dedicated_cores=bool(new_host_config().limits.dedicated_cores),
        login_profile=previous.host.is_login,
    )
    host_setup.write(path, previous, name, address, welcome)


def configure_restored_host(
    path: Path, previous: AgentConfig, name: str | None, address: str, network: str | None, backup: ClusterBackup
) -> None:
    """Write the configuration and key of a restored cluster's first node."""
    welcome = Welcome(
        cluster=backup.cluster,
        keys=backup.keys or _new_key(),
        seeds=(),
        gossip_port=backup.gossip_port,
        api_port=backup.api_port,
        address_pool=_first_pool(previous, network),
        routed=backup.routed,
        dedicated_cores=bool(
            previous.limits.dedicated_cores if backup.dedicated_cores is None else backup.dedicated_cores
        ),
        login_profile=previous.host.is_login if backup.login_profile is None else backup.login_profile,
    )
    host_setup.write(path, previous, name, address, welcome)
    if backup.dedicated_cores is None:  # Before release 0.11, a cluster was lenient unless its hosts' files differed.
        strictness.write_note(DataDirectory(previous.data_dir), is_lenient=not previous.limits.strict_defaults)


def _new_key() -> str:
    return base64.b64encode(secrets.token_bytes(32)).decode() + "\n"


def _first_pool(previous: AgentConfig, network: str | None) -> str:
    pool = network or previous.runtime.address_pool
    if pool == AgentConfig().runtime.address_pool:
        return free_pool(network or NEW_CLUSTER_POOL, host_setup.networks())
    return pool


def refuse_renaming(previous: AgentConfig, name: str | None) -> None:
    """Raise CommandError if a new node name would separate this host from its volumes or workloads."""
    if name is not None and (used := own_data.name_in_use(DataDirectory(previous.data_dir))) not in ("", name):
        raise CommandError(
            f"Cannot name this node {name}: it has volumes, jobs or services under the name {used}. "
            f"Use --name {used}, or remove them first."
        )


def give_up_secrets(previous: AgentConfig, keys: str, remedy: str, *, discard: bool) -> None:
    """Prepare this host for a new key file. Raises CommandError if that loses secrets, unless `discard` is true."""
    directory = DataDirectory(previous.data_dir)
    new_keys = [parse_key(line) for line in map(str.strip, keys.splitlines()) if line and not line.startswith("#")]
    if discard:
        own_data.discard_unreadable(directory, new_keys)
    elif unreadable := own_data.unreadable_with(directory, new_keys):
        raise CommandError(
            f"The cluster's key cannot decrypt this host's secrets: {abbreviate_list(unreadable, 5)}. Nothing was "
            f"changed. {remedy} To give them up, add --discard-secrets."
        )

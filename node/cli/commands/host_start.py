"""The steps that `fofoca cluster create`, `join` and `restore` share: check, configure and start this host."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.base.errors import ClientError
from node.cli.local_config import DEFAULT_CONFIG_PATH, load_local_config
from node.command_support import connect
from node.command_support.exit_codes import TASK_FAILED, CommandError

if TYPE_CHECKING:
    from node.config.agent import AgentConfig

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


def check_host(previous_config: AgentConfig, force: bool) -> None:
    """Print the errors of `fofoca node check`. Raises CommandError if there are any, unless `force` is true."""
    from node.cli.commands.check import check_containers
    from node.host.preflight import checks
    from node.host.preflight.host_view import HostView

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
    from node.cli.commands.check import warn_about_firewall
    from node.peers.joining import host_setup

    warn_about_firewall(load_local_config(path))

    if host_setup.has_service_manager() and path == host_setup.CONFIG:
        from node.agent import removal

        host_setup.stop_service()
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
    from node.peers.joining import host_setup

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
    from node.cli.commands.image import import_busybox
    from node.host.errors import HostError

    with suppress(HostError):
        import_busybox(connect.agents())
        click.echo("Try it: fofoca run --image busybox -- echo hello", err=as_json)


def configure_first_host(
    path: Path,
    previous: AgentConfig,
    name: str | None,
    address: str,
    network: str | None,
    cluster: str,
    keys: str,
    ports: tuple[int, int],
    *,
    routed: bool,
) -> str:
    """Write the configuration and key of a cluster's first node, and return its container network.

    A new key is generated if `keys` is empty. `ports` are the gossip port and the API port.
    """
    import base64
    import secrets

    from node.config.agent import AgentConfig
    from node.peers.joining import host_setup
    from node.peers.joining.address_plan import NEW_CLUSTER_POOL, free_pool
    from node.peers.joining.invitation import Welcome

    is_new = not keys
    keys = keys or base64.b64encode(secrets.token_bytes(32)).decode() + "\n"
    pool = network or previous.runtime.address_pool
    if pool == AgentConfig().runtime.address_pool:
        pool = free_pool(network or NEW_CLUSTER_POOL, host_setup.networks())
    gossip_port, api_port = ports
    welcome = Welcome(
        cluster=cluster,
        keys=keys,
        seeds=(),
        gossip_port=gossip_port,
        api_port=api_port,
        address_pool=pool,
        routed=routed,
        dedicated_cores=is_new,
        login_profile=previous.host.is_login,
    )
    host_setup.write(path, previous, name, address, welcome)
    return pool

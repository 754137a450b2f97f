"""`fofoca cluster`: create a cluster on its first host, and add more hosts."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.base.client.api_client import Agents, parse_address
from node.base.client.high_availability import set_high_availability
from node.base.errors import AgentUnreachable, ClientError
from node.base.notation.quantities import parse_duration
from node.cli import output
from node.cli.bulk import for_each
from node.cli.commands import protection
from node.cli.local_config import DEFAULT_CONFIG_PATH, load_local_config
from node.cli.names import NODE
from node.command_support import connect
from node.command_support.exit_codes import BAD_INPUT, TASK_FAILED, TEMPORARY_FAILURE, CommandError

STARTUP_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.5
REQUIRED_POLLS = 2
"""The number of consecutive successful polls required, because the agent may be about to change its node number."""

if TYPE_CHECKING:
    from node.base.client.api_client import AgentAddress
    from node.base.config.agent import AgentConfig
    from node.peers.joining.invitation import Invitation, Newcomer, Welcome


@click.group(short_help="Create a cluster, add hosts, show fault tolerance.", invoke_without_command=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
@click.pass_context
def cluster(context: click.Context, as_json: bool) -> None:
    """Create a cluster and add hosts to it.

    Run `fofoca cluster create` on the first host. It prints the command to run on the other hosts. Without a
    subcommand, show how many host failures the cluster tolerates and what their effect would be.
    """
    if context.invoked_subcommand is None:
        status = connect.agents().get("/v1/cluster").json()
        output.print_json(status) if as_json else click.echo(protection.summary(status))


cluster.add_command(protection.protect)
cluster.add_command(protection.recover)


def _host_options(function: Any) -> Any:
    for option in (
        click.option("--json", "as_json", is_flag=True, help="Print JSON."),
        click.option("--force", is_flag=True, help="Continue even if `fofoca node check` finds errors."),
        click.option("--config", "path", metavar="FILE", default=DEFAULT_CONFIG_PATH, show_default=True,
                     type=click.Path(dir_okay=False, path_type=Path), help="Agent configuration file to write."),
        click.option("--network", metavar="CIDR", help="Container network of this host, such as 10.77.1.0/24."),
        click.option("--address", metavar="IP", help="Address at which other nodes reach this host."),
        click.option("--name", metavar="NAME", help="Node name. [default: the hostname]"),
    ):  # fmt: skip
        function = option(function)
    return function


@cluster.command("create", short_help="Create a cluster with this host as its first node.")
@click.argument("cluster_name", metavar="[CLUSTER]", default="main")
@_host_options
@click.option("--alone", is_flag=True, help="Do not replicate job records, even with three or more hosts.")
@click.option("--nat", is_flag=True, help="Use the node's address (NAT) for traffic from containers to other nodes.")
@click.option(
    "--hosts", default=1, show_default=True, type=click.IntRange(1, 1_000), help="Number of hosts that can join."
)
def create(
    cluster_name: str, name: str | None, address: str | None, network: str | None, path: Path, force: bool,
    as_json: bool, alone: bool, nat: bool, hosts: int,
) -> None:  # fmt: skip
    """Create a cluster with this host as its first node.

    The command checks the host, generates a key, writes the configuration and starts the agent with systemd. It then
    prints the command to run on the other hosts.
    """
    import base64
    import secrets

    from node.base.config.agent import AgentConfig
    from node.peers.joining import host_setup
    from node.peers.joining.invitation import Welcome
    from node.peers.joining.invitations import free_pool

    previous_config = host_setup.existing_config(path)
    _check_host(previous_config, force)
    address = address or host_setup.default_address()
    key = base64.b64encode(secrets.token_bytes(32)).decode() + "\n"
    pool = network or previous_config.runtime.address_pool
    if pool == (default_pool := AgentConfig().runtime.address_pool):
        pool = free_pool(default_pool, host_setup.networks())
    ports = (previous_config.gossip.port, previous_config.api.port)
    host_setup.write(path, previous_config, name, address, Welcome(cluster_name, key, (), *ports, pool, not nat))
    click.echo(f"Created cluster {cluster_name} with this host as its first node, at {address}.", err=as_json)
    invitation = None
    if is_running := _start(path, previous_config, as_json, joins=False):
        _make_image(as_json)
        if alone:
            set_high_availability(connect.agents(), protected=False)
        invitation = _invite(hosts, 3_600.0)
    if as_json:
        result = {
            "cluster": cluster_name,
            "address": address,
            "network": pool,
            "runs": is_running,
            "invitation": invitation,
        }
        output.print_json(result)
    elif invitation is not None:
        _print_invitation(invitation)
    else:
        click.echo("Then run `fofoca cluster invite` to add more hosts.")


@cluster.command("remove", short_help="Remove hosts that are permanently gone.")
@click.argument("names", nargs=-1, required=True, type=NODE, metavar="NODE...")
@connect.connection_options
def remove(names: tuple[str, ...]) -> None:
    """Remove hosts that are permanently gone. The cluster drops them within ten minutes instead of a day.

    You cannot remove a host that still responds. Drain it, and then run `fofoca node shutdown --for-good` on it.
    """
    agents = connect.agents()

    def forget(name: str) -> None:
        agents.delete(f"/v1/nodes/{name}")
        print(f"{name} has left the cluster and will be removed within ten minutes.")

    for_each(names, forget)


@cluster.command("invite", short_help="Create a token that lets hosts join.")
@click.option(
    "--hosts",
    default=1,
    show_default=True,
    type=click.IntRange(1, 1_000),
    help="Number of hosts that can join with the token.",
)
@click.option(
    "--valid", metavar="TIME", default="1h", show_default=True, help="How long the token is valid, up to 7 days."
)
@output.json_option(lambda invitation: _print_invitation(invitation))
@connect.connection_options
def invite(hosts: int, valid: str) -> Any:
    """Create a join token and print the command to run on the new hosts.

    Keep the token secret, because it gives access to the cluster key. It expires when all invited hosts have joined,
    when its time is up, or when the agent that created it stops.
    """
    return _invite(hosts, parse_duration(valid, "valid"))


@cluster.command("join", short_help="Join this host to a cluster.")
@click.argument("node_address", metavar="ADDRESS")
@click.option("--token", required=True, metavar="TOKEN", help="Token printed by `fofoca cluster invite`.")
@_host_options
def join(
    node_address: str, token: str, name: str | None, address: str | None, network: str | None, path: Path,
    force: bool, as_json: bool,
) -> None:  # fmt: skip
    """Join this host to a cluster. ADDRESS is the node that created the invitation.

    The command checks the host, obtains the cluster key and an unused container network, writes the configuration and
    starts the agent with systemd.
    """
    import msgspec

    from node.peers.joining import host_setup
    from node.peers.joining.invitation import Invitation, Newcomer

    invitation = Invitation.parse(token)
    previous_config = host_setup.existing_config(path)
    _check_host(previous_config, force)
    agent_address = parse_address(node_address)
    address = address or host_setup.address_towards(agent_address.host)
    node_name = name or previous_config.node_name
    newcomer = Newcomer(node_name, address, () if network else host_setup.networks())
    welcome = _request_join(agent_address, invitation, newcomer)
    if network:
        welcome = msgspec.structs.replace(welcome, address_pool=network)
    host_setup.write(path, previous_config, name, address, welcome)
    pool = welcome.address_pool
    click.echo(f"{node_name} joined cluster {welcome.cluster}. Its container network is {pool}.", err=as_json)
    is_running = _start(path, previous_config, as_json, joins=True)
    if is_running and (message := protection.enable_ha_if_undecided(connect.agents())):
        click.echo(message, err=as_json)
    if as_json:
        result = {
            "cluster": welcome.cluster,
            "node": node_name,
            "address": address,
            "network": pool,
            "runs": is_running,
        }
        output.print_json(result)


def _check_host(previous_config: AgentConfig, force: bool) -> None:
    from node.base.host.preflight import checks
    from node.base.host.preflight.host_view import HostView
    from node.cli.commands.check import check_containers

    host = HostView(data_directory=str(previous_config.data_dir))
    errors = [each for each in check_containers(host) if each.severity is checks.Severity.ERROR]
    for each in errors:
        click.echo(f"{each.name}: {each.found}; {each.meaning}\n   {each.fix}", err=True)
    if errors and not force:
        raise CommandError(
            "This host cannot run containers yet. Fix the errors above, or add --force to continue anyway.", TASK_FAILED
        )


def _start(path: Path, previous_config: AgentConfig, as_json: bool, *, joins: bool) -> bool:
    """Start the agent if a service manager is available. Return whether it is running as a member of the cluster."""
    from node.cli.commands.check import warn_about_firewall
    from node.peers.joining import host_setup

    warn_about_firewall(load_local_config(path))

    if host_setup.has_service_manager() and path == host_setup.CONFIG:
        from node.agent import removal

        host_setup.stop_service()
        removal.leave(previous_config, forget=joins)
        host_setup.start_service()
        _wait_until_ready(2 if joins else 1)
        click.echo("The agent is running. To list the nodes, run: fofoca nodes", err=as_json)
        return True
    click.echo(f"Start the agent: fofoca agent --config {path}", err=as_json)
    return False


def _wait_until_ready(nodes_min: int) -> None:
    """Wait until the agent responds consistently. It is briefly unreachable after it changes its node number."""
    agents, deadline, successful_polls = connect.agents(), time.monotonic() + STARTUP_TIMEOUT_S, 0
    while successful_polls < REQUIRED_POLLS and time.monotonic() < deadline:
        with suppress(ClientError):
            alive = sum(node["state"] == "alive" for node in agents.get("/v1/nodes").json())
            successful_polls = successful_polls + 1 if alive >= nodes_min else 0
        time.sleep(POLL_INTERVAL_S)
    if successful_polls < REQUIRED_POLLS:
        raise CommandError(
            "The agent was started but cannot reach any other node. Check `journalctl -u fofoca`.", TASK_FAILED
        )


def _make_image(as_json: bool) -> None:
    """Import the host's busybox as the first image. If the host has none, images must come from registries."""
    from node.base.host.errors import HostError
    from node.cli.commands.image import import_busybox

    with suppress(HostError):
        import_busybox(connect.agents())
        click.echo("Try it: fofoca run --image busybox -- echo hello", err=as_json)


def _invite(hosts: int, valid_s: float) -> Any:
    return connect.agents().post("/v1/cluster/invitations", {"hosts": hosts, "valid_s": valid_s}).json()


def _print_invitation(response: Any) -> None:
    hosts = "one more host" if response["hosts"] == 1 else f"{response['hosts']} more hosts"
    click.echo(
        f"To add {hosts}, run this command there within {output.duration(response['until'] - time.time() + 1)}:\n"
    )
    click.echo(f"    fofoca cluster join {response['address']} --token {response['token']}")


def _request_join(agent_address: AgentAddress, invitation: Invitation, newcomer: Newcomer) -> Welcome:
    from node.peers.joining.invitation import PATH, Welcome

    agents = Agents([agent_address], None, connect.ca_file() if agent_address.tls else None)
    try:
        response = agents.post_bytes(PATH, invitation.encrypt(newcomer))
    except AgentUnreachable as error:
        hint = "Use the API address and port that `fofoca cluster invite` printed."
        raise CommandError(
            f"{str(error).rstrip('.')}. {hint}", TEMPORARY_FAILURE if error.is_unresponsive else BAD_INPUT
        ) from None
    return invitation.decrypt(response.body, Welcome)

"""`fofoca cluster`: creates a cluster on its first host, and lets others join it."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from node.base.client.high_availability import order
from node.base.errors import AgentUnreachable, ClientError
from node.base.notation.quantities import parse_duration
from node.cli import connect, output
from node.cli.bulk import for_each
from node.cli.commands import protection
from node.cli.exit_codes import AWAY, BAD_INPUT, TASK_FAILED, CommandError
from node.cli.local_config import USUAL, own_config
from node.cli.names import NODE

SERVES_S_MAX = 60.0
LOOK_INTERVAL_S = 0.5
LOOKS = 2
"""How often in a row the agent has to answer, because it may still be about to change its number."""

if TYPE_CHECKING:
    from node.base.client.api_client import AgentAddress
    from node.base.config.agent import AgentConfig
    from node.peers.joining.invitation import Invitation, Newcomer, Welcome


@click.group(short_help="Create a cluster, add hosts, show fault tolerance.", invoke_without_command=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.asks_node
@click.pass_context
def cluster(context: click.Context, as_json: bool) -> None:
    """Make a cluster on its first host, and have others join it: `fofoca cluster create` there prints what to type on
    them. Without a command: say how many hosts may be lost, and what happens then."""
    if context.invoked_subcommand is None:
        told = connect.agents().get("/v1/cluster").json()
        output.print_json(told) if as_json else click.echo(protection.summary(told))


cluster.add_command(protection.protect)
cluster.add_command(protection.recover)


def _host_options(function: Any) -> Any:
    for option in (
        click.option("--json", "as_json", is_flag=True, help="Print JSON."),
        click.option("--force", is_flag=True, help="Continue even if `fofoca node check` finds errors."),
        click.option("--config", "path", metavar="FILE", default=USUAL, show_default=True,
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
    """Make a cluster with this host as its first node: check the host, draw a key, write the configuration, have
    systemd run the agent, and print what to type on the other hosts."""
    import base64
    import secrets

    from node.base.config.agent import AgentConfig
    from node.peers.joining import host_setup
    from node.peers.joining.invitation import Welcome
    from node.peers.joining.invitations import free_pool

    former = host_setup.former_config(path)
    _check_host(former, force)
    address = address or host_setup.default_address()
    key = base64.b64encode(secrets.token_bytes(32)).decode() + "\n"
    pool = network or former.runtime.address_pool
    if pool == (usual := AgentConfig().runtime.address_pool):
        pool = free_pool(usual, host_setup.networks())
    ports = (former.gossip.port, former.api.port)
    host_setup.write(path, former, name, address, Welcome(cluster_name, key, (), *ports, pool, not nat))
    click.echo(f"Created cluster {cluster_name} with this host as its first node, at {address}.", err=as_json)
    invitation = None
    if runs := _start(path, former, as_json, joins=False):
        _make_image(as_json)
        if alone:
            order(connect.agents(), protected=False)
        invitation = _invite(hosts, 3_600.0)
    if as_json:
        made = {"cluster": cluster_name, "address": address, "network": pool, "runs": runs, "invitation": invitation}
        output.print_json(made)
    elif invitation is not None:
        _print_invitation(invitation)
    else:
        click.echo("Then run `fofoca cluster invite` to add more hosts.")


@cluster.command("remove", short_help="Remove hosts that are permanently gone.")
@click.argument("names", nargs=-1, required=True, type=NODE, metavar="NODE...")
@connect.asks_node
def remove(names: tuple[str, ...]) -> None:
    """Have the cluster forget hosts that are gone for good, within ten minutes instead of a day. One that answers is
    refused: drain it, then type there `fofoca node shutdown --for-good`."""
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
@output.told(lambda invitation: _print_invitation(invitation))
@connect.asks_node
def invite(hosts: int, valid: str) -> Any:
    """Let more hosts join, and print what to type on them. The token gives away the cluster's key: give it to nobody
    else. It ends when as many hosts have come, in time, or with the agent that made it."""
    return _invite(hosts, parse_duration(valid, "valid"))


@cluster.command("join", short_help="Join this host to a cluster.")
@click.argument("node_address", metavar="ADDRESS")
@click.option("--token", required=True, metavar="TOKEN", help="Token printed by `fofoca cluster invite`.")
@_host_options
def join(
    node_address: str, token: str, name: str | None, address: str | None, network: str | None, path: Path,
    force: bool, as_json: bool,
) -> None:  # fmt: skip
    """Have this host join a cluster: check the host, get the cluster's key and a network for containers that no other
    node has, write the configuration, and have systemd run the agent. ADDRESS is the node that made the invitation."""
    import msgspec

    from node.base.client.api_client import parse_address
    from node.peers.joining import host_setup
    from node.peers.joining.invitation import Invitation, Newcomer

    invitation = Invitation.parse(token)
    former = host_setup.former_config(path)
    _check_host(former, force)
    place = parse_address(node_address)
    address = address or host_setup.address_towards(place.host)
    named = name or former.node_name
    newcomer = Newcomer(named, address, () if network else host_setup.networks())
    welcome = _ask(place, invitation, newcomer)
    if network:
        welcome = msgspec.structs.replace(welcome, address_pool=network)
    host_setup.write(path, former, name, address, welcome)
    pool = welcome.address_pool
    click.echo(f"{named} joined cluster {welcome.cluster}. Its container network is {pool}.", err=as_json)
    runs = _start(path, former, as_json, joins=True)
    if runs and (said := protection.protect_if_undecided(connect.agents())):
        click.echo(said, err=as_json)
    if as_json:
        made = {"cluster": welcome.cluster, "node": named, "address": address, "network": pool, "runs": runs}
        output.print_json(made)


def _check_host(former: AgentConfig, force: bool) -> None:
    from node.base.host.preflight import checks
    from node.base.host.preflight.host_view import HostView
    from node.cli.commands.check import check_containers

    host = HostView(data_directory=str(former.data_dir))
    errors = [each for each in check_containers(host) if each.severity is checks.Severity.ERROR]
    for each in errors:
        click.echo(f"{each.name}: {each.found}; {each.meaning}\n   {each.fix}", err=True)
    if errors and not force:
        raise CommandError(
            "This host cannot run containers yet. Fix the errors above, or add --force to continue anyway.", TASK_FAILED
        )


def _start(path: Path, former: AgentConfig, as_json: bool, *, joins: bool) -> bool:
    """Start the agent if a service manager can; return whether it runs and is one of the cluster."""
    from node.cli.commands.check import warn_of_firewall
    from node.peers.joining import host_setup

    warn_of_firewall(own_config(path))

    if host_setup.has_service_manager() and path == host_setup.CONFIG:
        from node.agent import removal

        host_setup.stop_service()
        removal.leave(former, forget=joins)
        host_setup.start_service()
        _wait_until_it_serves(2 if joins else 1)
        click.echo("The agent is running. To list the nodes, run: fofoca nodes", err=as_json)
        return True
    click.echo(f"Start the agent: fofoca agent --config {path}", err=as_json)
    return False


def _wait_until_it_serves(nodes_min: int) -> None:
    """Wait until the agent answers steadily: after a change of its number it is away for a moment."""
    agents, deadline, looks = connect.agents(), time.monotonic() + SERVES_S_MAX, 0
    while looks < LOOKS and time.monotonic() < deadline:
        with suppress(ClientError):
            alive = sum(node["state"] == "alive" for node in agents.get("/v1/nodes").json())
            looks = looks + 1 if alive >= nodes_min else 0
        time.sleep(LOOK_INTERVAL_S)
    if looks < LOOKS:
        raise CommandError(
            "The agent was started but cannot reach any other node. Check `journalctl -u fofoca`.", TASK_FAILED
        )


def _make_image(as_json: bool) -> None:
    """Make a first image from the host's busybox. Without one, images come from registries."""
    from node.base.host.errors import HostError
    from node.cli.commands.image import import_busybox

    with suppress(HostError):
        import_busybox(connect.agents())
        click.echo("Try it: fofoca run --image busybox -- echo hello", err=as_json)


def _invite(hosts: int, valid_s: float) -> Any:
    return connect.agents().post("/v1/cluster/invitations", {"hosts": hosts, "valid_s": valid_s}).json()


def _print_invitation(answer: Any) -> None:
    hosts = "one more host" if answer["hosts"] == 1 else f"{answer['hosts']} more hosts"
    click.echo(f"To add {hosts}, run this command there within {output.duration(answer['until'] - time.time() + 1)}:\n")
    click.echo(f"    fofoca cluster join {answer['address']} --token {answer['token']}")


def _ask(place: AgentAddress, invitation: Invitation, newcomer: Newcomer) -> Welcome:
    from node.base.client.api_client import Agents
    from node.peers.joining.invitation import PATH, Welcome

    agents = Agents([place], None, connect.ca_file() if place.tls else None)
    try:
        answer = agents.post_bytes(PATH, invitation.seal(newcomer))
    except AgentUnreachable as error:
        hint = "Use the API address and port that `fofoca cluster invite` printed."
        raise CommandError(f"{str(error).rstrip('.')}. {hint}", AWAY if error.is_silent else BAD_INPUT) from None
    return invitation.open(answer.body, Welcome)

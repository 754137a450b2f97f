"""`fofoca cluster`: create a cluster on its first host, and add more hosts."""

import time
from pathlib import Path
from typing import BinaryIO

import click
lazy import msgspec

from fofoca.api import Request
from fofoca.documents import InvitationDocument, InvitationStatusDocument
from fofoca.local_system import require_linux
from fofoca.transport.agents import AgentAddress, Agents, parse_address
from fofoca_cli import output
from fofoca_cli.base.high_availability import set_high_availability
from fofoca_cli.bulk import for_each
from fofoca_cli.commands import (
    cluster_backup,
    cluster_snapshots,
    cluster_status,
    cluster_version,
    host_start,
    protection,
    rebalance,
)
from fofoca_cli.names import NODE
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import BAD_INPUT, TEMPORARY_FAILURE, CommandError
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.notation.quantities import parse_duration
lazy from fofoca.transport import authority
lazy from node.agent import strictness
lazy from node.agent.data_directory import DataDirectory
lazy from node.config.agent import AgentConfig
lazy from node.peers.joining import host_setup
lazy from node.peers.joining.invitation import PATH, Invitation, Newcomer, Welcome
lazy from scheduler.text_encoding import BadText, decode_text

TOKEN_FILE_BYTES_MAX = 4_096


@click.group(short_help="Create a cluster, add hosts, show fault tolerance.", invoke_without_command=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
@click.pass_context
def cluster(context: click.Context, as_json: bool) -> None:
    """Create a cluster and add hosts to it.

    Run `fofoca cluster create` on the first host. It prints the command to run on the other hosts. Without a
    verb, the command is `fofoca cluster show`.
    """
    if context.invoked_subcommand is None:
        context.invoke(cluster_status.show, as_json=as_json)


cluster.add_command(cluster_status.show)
cluster.add_command(cluster_status.notify)
cluster.add_command(cluster_backup.backup)
cluster.add_command(cluster_backup.restore)
cluster.add_command(cluster_snapshots.snapshots)
cluster.add_command(cluster_version.cluster_version)
cluster.add_command(protection.protect)
cluster.add_command(protection.recover)
cluster.add_command(rebalance.rebalance)


@cluster.command("certificate", short_help="Print the certificate of the cluster's authority.")
@connect.connection_options
def certificate() -> None:
    """Print the certificate of the cluster's authority in PEM format, for `curl --cacert` and browsers.

    `fofoca` and the Python client do not need it. Each cluster key has its own authority, so run this command again
    after `fofoca key add` and after `fofoca key rm`.
    """
    try:
        click.echo(connect.agents().get(authority.PATH).body.decode(), nl=False)
    except ApiProblem as problem:
        if problem.code != "unknown-route":
            raise
        raise CommandError("Cannot print the certificate: the node needs release 0.11. Use an upgraded node.") from None


@cluster.command("create", short_help="Create a cluster with this host as its first node.")
@click.argument("cluster_name", metavar="[CLUSTER]", default="main")
@host_start.host_options
@click.option("--alone", is_flag=True, help="Do not replicate job records, even with three or more hosts.")
@click.option("--nat", is_flag=True, help="Use the node's address (NAT) for traffic from containers to other nodes.")
@click.option(
    "--hosts", default=1, show_default=True, type=click.IntRange(1, 1_000), help="Number of hosts that can join."
)
@host_start.discard_secrets_option
def create(
    cluster_name: str,
    name: str | None,
    address: str | None,
    network: str | None,
    path: Path,
    force: bool,
    as_json: bool,
    alone: bool,
    nat: bool,
    hosts: int,
    discard_secrets: bool,
) -> None:
    """Create a cluster with this host as its first node.

    The command checks the host, completes its configuration and starts the agent with systemd. It then prints the
    command to run on the other hosts. A host that has run alone keeps its key, its settings and its data. Repeating
    the command leaves the host and the cluster unchanged.
    """
    require_linux("`fofoca cluster create`")
    config = host_setup.existing_config(path)
    _refuse_second_pool(config, network)
    name_source = click.get_current_context().get_parameter_source("cluster_name")
    has_default_name = name_source is click.core.ParameterSource.DEFAULT
    if host_setup.is_member(config):
        requested = _requested(name, address, network)
        if has_default_name:
            cluster_name = config.cluster.name
        requested |= {"cluster.name": cluster_name, "network.mode": "nat" if nat else None}
        is_running = host_start.report_unchanged(path, config, requested, as_json)
        address = host_setup.own_address(config)
        pool = config.runtime.address_pool
        if alone:
            click.echo("fofoca: --alone applies only to a new cluster. `fofoca cluster` shows the mode.", err=True)
    else:
        host_setup.refuse_lost_key(path, config)
        host_start.check_host(config, force)
        address = address or config.node.address or host_setup.default_address()
        if has_default_name and path.exists():
            cluster_name = host_setup.default_cluster_name(config) or cluster_name
        host_start.configure_new_cluster(
            path, config, name, address, network, cluster_name, nat=nat, discard_secrets=discard_secrets
        )
        pool = host_setup.current_config(path).runtime.address_pool
        click.echo(f"Created cluster {cluster_name} with this host as its first node, at {address}.", err=as_json)
        if is_running := host_start.start(path, config, as_json, joins=False):
            host_start.make_image(as_json)
            if alone:
                set_high_availability(connect.agents(), protected=False)
    invitation = _invite(hosts, valid_s=3_600.0) if is_running else None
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
        _print_manual_steps(hosts, alone)


def _print_manual_steps(hosts: int, alone: bool) -> None:
    """Print the steps that `create` performs by itself if it can start the agent."""
    click.echo("Then run these commands to import a first image and to add more hosts:\n")
    click.echo("    fofoca image busybox")
    if alone:
        click.echo("    fofoca cluster enable-ha --off")
    click.echo(f"    fofoca cluster invite --hosts {hosts}")


@click.command("rm", short_help="Remove hosts that are permanently gone.")
@click.argument("names", nargs=-1, required=True, type=NODE, metavar="NODE...")
@connect.connection_options
def remove(names: tuple[str, ...]) -> None:
    """Remove hosts that are permanently gone. The removal takes effect at once.

    The cluster retains the hosts' usage totals. If it is highly available, it also retains their job history, and a
    failover node manages their unfinished jobs.

    You cannot remove a host that still responds. Drain it, and then run `fofoca node shutdown --for-good` on it.

    Make sure that the hosts are switched off. If one may still run tasks that write lasting files, the command asks on
    a terminal, and otherwise requires `--accept-risk running-writers`.
    """
    agents = connect.agents()

    def forget(name: str) -> None:
        has_work = agents.remove_node(name).json().get("has_work")
        if has_work:
            handover = " A failover node manages its remaining jobs until they have finished."
        else:
            handover = ""
        print(f"{name} was removed from the cluster.{handover}")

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
def invite(hosts: int, valid: str) -> InvitationDocument:
    """Create a join token and print the command to run on the new hosts.

    Keep the token secret, because it gives access to the cluster key. It expires when all invited hosts have joined,
    when its time is up, or when the agent that created it stops. `fofoca cluster uninvite` revokes it.
    """
    return _invite(hosts, parse_duration(valid, "valid"))


@cluster.command("invitations", short_help="List the invitations.")
@output.json_option(
    output.Table[InvitationStatusDocument](
        ID=lambda invitation: invitation["id"],
        NODE=lambda invitation: invitation["node"],
        USED=lambda invitation: f"{len(invitation['used_by'])}/{invitation['hosts']}",
        EXPIRES=lambda invitation: f"in {output.duration(invitation['until'] - time.time())}",
    )
)
@connect.connection_options
def invitations() -> list[InvitationStatusDocument]:
    """List the invitations that have not expired. Their tokens are never shown."""
    response = connect.agents().list_cluster_invitations()
    if response.missing:
        click.echo(f"fofoca: No response from {response.missing}. The list may be incomplete.", err=True)
    return response.json()


@cluster.command("uninvite", short_help="Revoke an invitation.")
@click.argument("invitation_id", metavar="ID")
@connect.connection_options
def uninvite(invitation_id: str) -> None:
    """Revoke an invitation, so that no more hosts can join with it. `fofoca cluster invitations` shows the IDs."""
    revoked = connect.agents().remove_cluster_invitation(invitation_id).json()
    if revoked["used_by"]:
        click.echo(f"fofoca: These hosts already have the cluster key: {', '.join(revoked['used_by'])}.", err=True)


@cluster.command("join", short_help="Join this host to a cluster.")
@click.argument("node_address", metavar="ADDRESS")
@click.option("--token", metavar="TOKEN", help="Token printed by `fofoca cluster invite`.")
@click.option("--token-file", metavar="FILE", type=click.File("rb"), help="Read the token from a file, or - for stdin.")
@host_start.host_options
@host_start.discard_secrets_option
def join(
    node_address: str,
    token: str | None,
    token_file: BinaryIO | None,
    name: str | None,
    address: str | None,
    network: str | None,
    path: Path,
    force: bool,
    as_json: bool,
    discard_secrets: bool,
) -> None:
    """Join this host to a cluster. ADDRESS is the node that created the invitation.

    The command checks the host, obtains the cluster key and an unused container network, writes the configuration and
    starts the agent with systemd. Repeating it changes nothing, even if the token has expired.

    A host that has run alone keeps its jobs, images and volumes, but its tokens stop working. If it has secrets, the
    command is refused, because the cluster's key cannot decrypt them.
    """
    require_linux("`fofoca cluster join`")
    invitation = Invitation.parse(_read_token(token, token_file))
    config = host_setup.current_config(path)
    _refuse_second_pool(config, network)
    has_joined = _configure_member(
        path,
        config,
        inviter=parse_address(node_address),
        invitation=invitation,
        name=name,
        address=address,
        network=network,
        force=force,
        discard_secrets=discard_secrets,
    )
    if has_joined:
        previous_config = config
        config = host_setup.current_config(path)
        network_text = f"Its container network is {config.runtime.address_pool}."
        click.echo(f"{config.node_name} joined cluster {config.cluster.name}. {network_text}", err=as_json)
        is_running = host_start.start(path, previous_config, as_json, joins=True)
        if is_running:
            message = protection.enable_ha_if_undecided(connect.agents())
            if message:
                click.echo(message, err=as_json)
        else:
            advice = "When the agents of three hosts are running, enable high availability: fofoca cluster enable-ha"
            click.echo(advice, err=as_json)
    else:
        is_running = host_start.report_unchanged(path, config, _requested(name, address, network), as_json)
    if as_json:
        result = {
            "cluster": config.cluster.name,
            "node": config.node_name,
            "address": host_setup.own_address(config),
            "network": config.runtime.address_pool,
            "runs": is_running,
        }
        output.print_json(result)


def _read_token(token: str | None, file: BinaryIO | None) -> str:
    if token is not None and file is None:
        return token
    if token is not None or file is None:
        raise click.UsageError("Specify either --token or --token-file.")
    try:
        return decode_text(file.read(TOKEN_FILE_BYTES_MAX))
    except BadText:  # Its message could reveal the token.
        raise CommandError("--token-file: The file must contain the token as text.") from None


def _refuse_second_pool(config: AgentConfig, network: str | None) -> None:
    if network and config.runtime.address_pool_range:
        raise CommandError(
            "--network conflicts with runtime.address_pool_range in the configuration. Remove one of them."
        )


def _configure_member(
    path: Path,
    config: AgentConfig,
    inviter: AgentAddress,
    invitation: Invitation,
    name: str | None,
    address: str | None,
    network: str | None,
    force: bool,
    discard_secrets: bool,
) -> bool:
    """Write the configuration and key of the inviter's cluster. Return False if this host already belongs to it."""
    if host_setup.is_member(config) and host_setup.is_known_host(config, inviter.host):
        return False
    host_start.check_host(config, force)
    host_start.refuse_renaming(config, name)
    address = address or host_setup.address_towards(inviter.host)
    newcomer = Newcomer(name or config.node_name, address, () if network else host_setup.networks())
    welcome = _request_join(inviter, invitation, newcomer)
    if host_setup.is_own_cluster(config, welcome):
        return False
    if config.cluster.seeds:
        raise host_setup.already_member(path, config)
    if network:
        welcome = msgspec.structs.replace(welcome, address_pool=network, address_pool_range=None)
    remedy = "To keep them, run `fofoca cluster create` here and let the other hosts join, or copy them first."
    host_start.give_up_secrets(config, welcome.keys, remedy, discard=discard_secrets)
    host_setup.write(path, config, name, address, welcome)
    if config.data_dir.exists():  # The cluster's choice replaces this host's.
        strictness.write_note(DataDirectory(config.data_dir), is_lenient=False)
    return True


def _requested(name: str | None, address: str | None, network: str | None) -> dict[str, str | None]:
    return {"node.name": name, "node.address": address, "runtime.address_pool": network}


def _invite(hosts: int, valid_s: float) -> InvitationDocument:
    return connect.agents().post_cluster_invitations({"hosts": hosts, "valid_s": valid_s}).json()


def _print_invitation(response: InvitationDocument) -> None:
    hosts = "one more host" if response["hosts"] == 1 else f"{response['hosts']} more hosts"
    click.echo(
        f"To add {hosts}, run this command there within {output.duration(response['until'] - time.time() + 1)}:\n"
    )
    click.echo(f"    fofoca cluster join {response['address']} --token {response['token']}")


def _request_join(agent_address: AgentAddress, invitation: Invitation, newcomer: Newcomer) -> Welcome:
    # The invitation encrypts the exchange, and there is no token with which to verify a certificate.
    agents = Agents([agent_address], None, connect.ca_file() if agent_address.tls else None, allows_plain_text=True)
    try:
        response = agents.post_bytes(Request("POST", PATH), invitation.encrypt(newcomer))
    except AgentUnreachable as error:
        hint = "Use the API address and port that `fofoca cluster invite` printed."
        exit_code = TEMPORARY_FAILURE if error.is_unresponsive else BAD_INPUT
        raise CommandError(f"{str(error).rstrip('.')}. {hint}", exit_code) from None
    return invitation.decrypt(response.body, Welcome)

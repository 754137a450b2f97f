"""`fofoca login`, `logout` and `whoami`: store named clusters, and show which one is selected."""

import sys

import click

from fofoca.documents import VersionDocument
from fofoca.logins import read_logins
from fofoca_cli import output
from fofoca_cli.support import connect
lazy from fofoca.login import log_in, log_out


@click.command()
@click.argument("url")
@click.option("--name", metavar="NAME", help="Name of the stored login.  [default: the cluster's name]")
@click.option("--ca-file", metavar="FILE", type=click.Path(), help="CA certificates for HTTPS, in PEM format.")
def login(url: str, name: str | None, ca_file: str | None) -> None:
    """Store the address and token of a cluster, and make it the default for commands and the Python client.

    URL is the address of any node. The token is taken from FOFOCA_TOKEN, or read from the terminal or standard input.
    It is checked, and stored in ~/.config/fofoca/clusters.json, which only you can read. The addresses of other nodes
    are stored too, so that commands work while this node is down.

    To switch to a stored login, pass its name as URL. To select one for a single shell, set FOFOCA_CONTEXT to its name.
    """
    print(log_in(url, name, ca_file, connect.ca_file()))
    if override := connect.login_override():
        print(f"fofoca: {override} takes precedence over this login.", file=sys.stderr)


@click.command()
@click.argument("name", required=False)
def logout(name: str | None) -> None:
    """Remove a stored login, by default the current one. The token stays valid until it is revoked or expires."""
    print(log_out(name))


class Identity(VersionDocument):
    """The caller, with the names of the stored logins."""

    logins: list[str]


def _print_identity(identity: Identity) -> None:
    print(
        f"{identity['user']} ({identity['role']}) in the cluster {identity['cluster']}, through node {identity['node']}"
    )
    if identity["logins"]:
        print(f"Stored logins: {', '.join(identity['logins'])}")


@click.command()
@output.json_option(_print_identity)
@connect.connection_options
def whoami() -> Identity:
    """Show your user and role in the selected cluster, the node that responds, and the stored logins."""
    return {**connect.agents().get_identity().json(), "logins": sorted(read_logins().clusters)}

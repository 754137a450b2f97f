"""`fofoca login`, `logout` and `whoami`: store named clusters, and show which one is selected."""

from __future__ import annotations

import os
import sys
from typing import Any

import click

from fofoca.logins import Login, Logins, read_logins, write_logins
from fofoca.transport.agents import Agents, parse_address, url_of
from node.cli import output
from node.command_support import connect
from node.command_support.exit_codes import CommandError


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
    logins = read_logins()
    if url in logins.clusters and name is None and ca_file is None:
        write_logins(logins._replace(current=url))
        print(f"Switched to {url}.")
    else:
        ca_file = ca_file or connect.ca_file()
        _store(logins, url_of(url), name, os.path.abspath(ca_file) if ca_file else "")
    if override := connect.login_override():
        print(f"fofoca: {override} takes precedence over this login.", file=sys.stderr)


def _store(logins: Logins, url: str, name: str | None, ca_file: str) -> None:
    from fofoca.client import run_blocking
    from fofoca.failover import Failover
    from fofoca.operations import Operations

    address, token = parse_address(url), _read_token()
    cluster = Failover(Agents([address], token, ca_file or None), retry_s=0)
    identity = run_blocking(cluster, Operations(cluster).whoami())
    urls = tuple(each.label for each in cluster.addresses)
    if not name and (stored := logins.clusters.get(identity.cluster)) and not set(urls) & set(stored.urls):
        raise CommandError(
            f"The login {identity.cluster} already refers to {stored.urls[0]}. "
            f"Choose another name with --name, or replace it with --name {identity.cluster}."
        )
    name = name or identity.cluster
    write_logins(Logins(name, {**logins.clusters, name: Login(urls, token, ca_file)}))
    print(f"Logged in to {name} as {identity.user} ({identity.role}).")


def _read_token() -> str:
    token = os.environ.get("FOFOCA_TOKEN") or (
        click.prompt("Token", hide_input=True, err=True) if sys.stdin.isatty() else sys.stdin.readline()
    )
    token = token.strip()
    if not (token and token.isascii() and token.isprintable()):
        raise CommandError("No valid token was given. An administrator creates one with `fofoca token create NAME`.")
    return token


@click.command()
@click.argument("name", required=False)
def logout(name: str | None) -> None:
    """Remove a stored login, by default the current one. The token stays valid until it is revoked or expires."""
    logins = read_logins()
    if not (name := name or logins.current):
        raise CommandError("There is no current login. Run `fofoca login URL` to store one.")
    logins.named(name)
    del logins.clusters[name]
    write_logins(logins._replace(current="" if logins.current == name else logins.current))
    print(f"Removed the login {name}.")


def _print_identity(identity: dict[str, Any]) -> None:
    print("{user} ({role}) in the cluster {cluster}, through node {node}".format_map(identity))
    if identity["logins"]:
        print(f"Stored logins: {', '.join(identity['logins'])}")


@click.command()
@output.json_option(_print_identity)
@connect.connection_options
def whoami() -> dict[str, Any]:
    """Show your user and role in the selected cluster, the node that responds, and the stored logins."""
    return {**connect.agents().get_identity().json(), "logins": sorted(read_logins().clusters)}

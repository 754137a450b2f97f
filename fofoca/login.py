"""Check a token and store it as a named login, for `fofoca login` and `python -m fofoca login`."""

import os
import sys
lazy from getpass import getpass

from fofoca.client import run_blocking
from fofoca.errors import ClientError
from fofoca.failover import Failover
from fofoca.logins import Login, Logins, read_logins, write_logins
from fofoca.operations import Operations
from fofoca.transport.agents import Agents, parse_address, url_of


def log_in(url: str, name: str | None, ca_file: str | None, default_ca_file: str | None) -> str:
    """Store a login, or switch to the stored login named `url`. Return the message for the user."""
    logins = read_logins()
    if url in logins.clusters and name is None and ca_file is None:
        write_logins(logins._replace(current=url))
        return f"Switched to {url}."
    ca_file = ca_file or default_ca_file
    ca_file = os.path.abspath(ca_file) if ca_file else ""
    address = parse_address(url_of(url))
    token = _read_token()
    cluster = Failover(Agents([address], token, ca_file or None), retry_s=0)
    identity = run_blocking(cluster, Operations(cluster).whoami())
    urls = tuple(agent.label for agent in cluster.addresses)
    stored = logins.clusters.get(identity.cluster)
    if not name and stored and set(urls).isdisjoint(stored.urls):
        raise ClientError(
            f"The login {identity.cluster} already refers to {stored.urls[0]}. "
            f"Choose another name with --name, or replace it with --name {identity.cluster}."
        )
    name = name or identity.cluster
    write_logins(Logins(name, {**logins.clusters, name: Login(urls, token, ca_file)}))
    return f"Logged in to {name} as {identity.user} ({identity.role})."


def _read_token() -> str:
    try:
        token = os.environ.get("FOFOCA_TOKEN", "")
        if not token:
            token = getpass("Token: ") if sys.stdin.isatty() else sys.stdin.readline()
    except EOFError:
        token = ""
    token = token.strip()
    if not (token and token.isascii() and token.isprintable()):
        raise ClientError("No valid token was given. An administrator creates one with `fofoca token create NAME`.")
    return token


def log_out(name: str | None) -> str:
    """Remove a stored login, by default the current one. Return the message for the user."""
    logins = read_logins()
    name = name or logins.current
    if not name:
        raise ClientError("There is no current login. Run `fofoca login URL` to store one.")
    logins.named(name)  # Raises InvalidArgument if there is no such login.
    del logins.clusters[name]
    write_logins(logins._replace(current="" if logins.current == name else logins.current))
    return f"Removed the login {name}."

"""`fofoca registry`: manages the registries that images may be pulled from."""

import sys
from pathlib import Path
from typing import Any

import click

from fofoca.documents import RegistryDocument, RegistryOrderBody
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.images.reference import HUB, registry_host


@click.group()
def registry() -> None:
    """Manage the allowed image registries. Nodes pull images only from these registries.

    \b
    fofoca registry allow registry.example:5000
    fofoca registry login registry.example:5000 --user ana
    fofoca submit --image registry.example:5000/team/app:1.2
    """


def _registry_options(command: Any) -> Any:
    """Add the options that configure the connection to a registry."""
    options = (
        click.option(
            "--beside",
            multiple=True,
            metavar="HOST",
            help="Another host that the registry may redirect nodes to. *.HOST matches any subdomain.",
        ),
        click.option(
            "--mirror", multiple=True, metavar="HOST[/PATH]", help="Mirror to try before the registry. Can be repeated."
        ),
        click.option(
            "--registry-ca",
            type=click.Path(path_type=Path),
            metavar="FILE",
            help="CA certificate of the registry, in PEM format.",
        ),
        click.option("--plain-http/--https", default=None, help="Connect with plain HTTP or with HTTPS."),
    )
    for option in reversed(options):
        command = option(command)
    return command


@registry.command("allow", short_help="Allow pulling images from a registry.")
@click.argument("host", metavar="HOST[:PORT]")
@_registry_options
@connect.connection_options
def allow(host: str, **how: Any) -> None:
    """Allow all nodes to pull images from a registry, or change its connection settings.

    Omitted options keep their values.
    """
    _put(host, _request_body(**how))


@registry.command("login", short_help="Log in to a registry.")
@click.argument("host", metavar="[HOST[:PORT]]", default=HUB)
@click.option("--user", "--username", "-u", metavar="NAME", help="Username. [default: prompt on a terminal]")
@click.option(
    "--password",
    "-p",
    metavar="TEXT",
    help="Password. Other users on this machine may see it. Omit the option to be prompted.",
)
@click.option("--password-stdin", is_flag=True, help="Read the password from standard input.")
@_registry_options
@connect.connection_options
def login(host: str, user: str | None, password: str | None, password_stdin: bool, **how: Any) -> None:
    """Allow a registry, and make all nodes authenticate to it as a user.

    The password is verified first, and is stored encrypted with the cluster key.
    """
    if password_stdin:
        password = sys.stdin.read().rstrip("\r\n")
    if not sys.stdin.isatty() and (user is None or password is None):
        raise CommandError("Cannot prompt for credentials without a terminal. Use --user and --password-stdin.")
    user = user or click.prompt("User", err=True)
    if password is None:
        password = click.prompt("Password", hide_input=True, err=True)
    _put(host, {**_request_body(**how), "user": user, "password": password})
    print(f"All nodes now pull from {host} as {user}.", file=sys.stderr)


def _request_body(
    beside: tuple[str, ...], mirror: tuple[str, ...], registry_ca: Path | None, plain_http: bool | None
) -> RegistryOrderBody:
    body: RegistryOrderBody = {}
    if beside:
        body["beside"] = beside
    if mirror:
        body["mirrors"] = mirror
    if plain_http is not None:
        body["plain_http"] = plain_http
    if registry_ca is not None:
        try:
            body["authorities"] = registry_ca.read_text(errors="replace")
        except OSError as error:
            raise CommandError(f"--registry-ca: Cannot read the certificate file {registry_ca}: {error}.") from None
    return body


def _put(host: str, body: RegistryOrderBody) -> None:
    agents = connect.agents()
    name = _checked_host(host)
    if "beside" in body:  # append, because a registry reveals its redirect hosts one at a time and needs all of them
        hosts: list[str] = []
        for registry in agents.list_registries().json():
            if registry["host"] == name:
                hosts += registry["beside"]
                break
        hosts += body["beside"] or ()
        body["beside"] = list(dict.fromkeys(hosts))
    agents.put_registry(name, body)


def _checked_host(host: str) -> str:
    name = registry_host(host)
    if "/" in name:
        raise CommandError(f"registry: {host!r} is not valid. Use HOST or HOST:PORT, as at the start of an image name.")
    return name


@registry.command("ls", short_help="List the allowed registries.")
@output.json_option(
    output.Table[RegistryDocument](
        REGISTRY=lambda registry: registry["host"],
        USER=lambda registry: registry["user"] or "-",
        MIRRORS=lambda registry: " ".join(registry["mirrors"]) or "-",
    )
)
@connect.connection_options
def list_registries() -> list[RegistryDocument]:
    """List the registries that nodes may pull images from."""
    return connect.agents().list_registries().json()


@registry.command("rm", short_help="Remove registries from the allowed list.")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST[:PORT]...")
@connect.connection_options
def remove(hosts: tuple[str, ...]) -> None:
    """Remove registries from the allowed list and delete their credentials. Images that were already pulled remain."""
    agents = connect.agents()
    for host in hosts:
        agents.remove_registry(_checked_host(host))

"""`fofoca ingress`: host names, certificates, and the nodes that serve them."""

import os
import time
from typing import IO

import click

from fofoca.documents import HostNameDocument, IngressBody, IngressDocument
from fofoca.warning_kinds import relayed
from fofoca_cli import output
from fofoca_cli.field_errors import errors_named
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import print_warning

MAC_KEY_VARIABLE = "ACME_MAC_KEY"
PEM_BYTES_MAX = 64 << 10
PEM_FILE = click.File("rb")


@click.group()
def ingress() -> None:
    """Serve services over HTTPS by host name.

    `fofoca service deploy shop --image shop --ingress shop.example:8000` adds a host name.
    """


def _target(route: HostNameDocument) -> str:
    remark = " (shadowed by an older service)" if route["shadowed"] else ""
    if route.get("problem"):
        remark = f" (not served: {route['problem']})"
    port = f":{route['port']}" if route["port"] else ""
    return f"{route['service'] or 'unused'}{port}{remark}"


def _time(unix_s: float | None) -> str:
    if not unix_s:
        return ""
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_s))


def _print_status(status: IngressDocument) -> None:
    settings = status["settings"]
    print(
        f"Nodes: {', '.join(settings['nodes']) or 'none. An operator can run `fofoca ingress set --nodes NODE,...`.'}"
    )
    print(f"Certificates: {settings['acme_url'] or 'internal CA'}")
    for user, domains in settings["domains"].items():
        print(f"Domains of {user}: {', '.join(domains) or 'none'}")
    if proxies := settings.get("trusted_proxies"):
        print(f"Trusted proxies: {', '.join(proxies)}")
    if nodes := status.get("closing_websockets"):
        print(f"Any change closes all WebSockets on {', '.join(nodes)}. Caddy 2.7 or later keeps them open.")
    _warn([*_node_problems(status), *status.get("warnings", ())])


def _node_problems(status: IngressDocument) -> list[str]:
    return [f"The ingress on {node} has a problem: {problem}." for node, problem in status["problems"].items()]


def _certificate_problems(routes: list[HostNameDocument]) -> list[str]:
    return [
        f"Cannot obtain a certificate for {route['host']}: {route['certificate_error']}. "
        f"The next attempt is after {_time(route['retry_unix_s'])}."
        for route in routes
        if route.get("certificate_error")
    ]


def _warn(problems: list[str]) -> None:
    for problem in dict.fromkeys(problems):
        print_warning(relayed(problem))


def _read_pem(file: IO[bytes]) -> str:
    content = file.read(PEM_BYTES_MAX + 1)
    if len(content) > PEM_BYTES_MAX or not content.isascii():
        raise CommandError(f"Cannot use {file.name}: it must be a PEM file of at most {PEM_BYTES_MAX >> 10} KiB.")
    return content.decode()


def _names(text: str) -> list[str]:
    if text == "none":
        return []
    return list(dict.fromkeys(filter(None, text.split(","))))


@ingress.command("ls", short_help="List host names, targets and certificates.")
@click.option("--owner", metavar="NAME", help="List only this user's host names.")
@connect.connection_options
@output.json_option(
    output.Table[HostNameDocument](
        HOST=lambda route: route["host"] + route["path"],
        OWNER=lambda route: route["owner"],
        TARGET=_target,
        CERTIFICATE=lambda route: route["certificate"],
        ISSUER=lambda route: route["issuer"],
        EXPIRES=lambda route: _time(route["expires_unix_s"]),
    )
)
def list_(owner: str | None) -> list[HostNameDocument]:
    """List your host names, their targets, and the state of their certificates. Operators see those of all users."""
    routes = connect.agents().list_host_names(owner=owner).json()
    _warn(_node_problems(connect.agents().get_ingress().json()) + _certificate_problems(routes))
    return routes


@ingress.command("show", short_help="Show the settings of the ingress.")
@connect.connection_options
@output.json_option(_print_status)
def show() -> IngressDocument:
    """Show the ingress nodes and their problems, the source of certificates, and the allowed domains."""
    return connect.agents().get_ingress().json()


@ingress.command("set", short_help="Choose the nodes, the ACME server and users' domains.")
@click.option("--nodes", metavar="NODE,...", help="Listen on ports 80 and 443 of these nodes, or `none`.")
@click.option(
    "--acme", metavar="URL", help="Get certificates from this ACME directory and accept its terms, or `none`."
)
@click.option("--email", metavar="ADDRESS", help="Contact address for the ACME account.")
@click.option("--acme-root", type=PEM_FILE, metavar="FILE", help="Trust this CA for connections to the ACME server.")
@click.option(
    "--acme-key-id", metavar="ID", help=f"Bind the ACME account with this ID and ${MAC_KEY_VARIABLE}, or `none`."
)
@click.option("--trusted-proxies", metavar="CIDR,...", help="Accept X-Forwarded-For from these networks, or `none`.")
@click.option(
    "--domains", multiple=True, metavar="USER=DOMAIN,...",
    help="Restrict a user to these domains, to `none`, or allow `any`. The user * stands for all others.",
)  # fmt: skip
@connect.connection_options
@output.json_option(_print_status)
def set_(
    nodes: str | None,
    acme: str | None,
    email: str | None,
    acme_root: IO[bytes] | None,
    acme_key_id: str | None,
    trusted_proxies: str | None,
    domains: tuple[str, ...],
) -> IngressDocument:
    """Change the given settings (operators only). Without an ACME server, an internal CA issues the certificates."""
    if invalid := [assignment for assignment in domains if "=" not in assignment]:
        raise click.BadParameter(f"{invalid[0]!r} does not have the form USER=DOMAIN,...", param_hint="--domains")
    pairs = (assignment.split("=", 1) for assignment in domains)
    root_pem = None
    if acme_root:
        root_pem = _read_pem(acme_root)
    elif acme:
        root_pem = ""
    body: IngressBody = {
        "nodes": None if nodes is None else _names(nodes),
        "acme_url": "" if acme == "none" else acme,
        "acme_email": email,
        "acme_root": root_pem,
        "domains": {user: None if names == "any" else _names(names) for user, names in pairs},
    }
    if trusted_proxies is not None:
        body["trusted_proxies"] = _names(trusted_proxies)
    if acme_key_id == "none":
        body["acme_key_id"] = ""
    elif acme_key_id is not None:
        body["acme_key_id"] = acme_key_id
        body["acme_mac_key"] = os.environ.get(MAC_KEY_VARIABLE)
    options = {
        "acme_url": "--acme",
        "acme_email": "--email",
        "acme_root": "--acme-root",
        "acme_key_id": "--acme-key-id",
        "acme_mac_key": MAC_KEY_VARIABLE,
        "trusted_proxies": "--trusted-proxies",
    }
    with errors_named(options):
        return connect.agents().update_ingress(body).json()


@ingress.command("create", short_help="Serve sites under host names.")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@connect.connection_options
def create_site_routes(hosts: tuple[str, ...]) -> None:
    """Send the requests for each HOST to the site that has this name (operators only). Services use --ingress."""
    for host in hosts:
        connect.agents().put_host_name(host)


@ingress.command("rm", short_help="Release host names.")
@click.argument("hosts", nargs=-1, required=True, metavar="HOST...")
@connect.connection_options
def remove(hosts: tuple[str, ...]) -> None:
    """Release host names, so that other users can use them. A name stays yours after its service is removed."""
    routes = connect.agents().list_host_names().json()
    for host in hosts:
        connect.agents().remove_host_name(host)
        host_routes = [route for route in routes if route["host"] == host]
        effects = [
            f"{route['owner']}'s {route['service']} no longer gets its requests"
            for route in host_routes
            if route["service"]
        ]
        if any(route["issuer"] == "operator" for route in host_routes):
            effects.append("its uploaded certificate was deleted")
        print(f"{host}: {', '.join(('released', *dict.fromkeys(effects)))}")


@ingress.group()
def certificate() -> None:
    """Upload certificates, or print the root certificate of the internal CA."""


@certificate.command("create", short_help="Upload a certificate for a host name.")
@click.argument("host")
@click.argument("chain", type=PEM_FILE)
@click.argument("key", type=PEM_FILE)
@connect.connection_options
def create(host: str, chain: IO[bytes], key: IO[bytes]) -> None:
    """Serve HOST with the PEM files CHAIN and KEY (operators only). Repeat the command to renew the certificate."""
    connect.agents().put_host_name_certificate(host, {"chain": _read_pem(chain), "key": _read_pem(key)})


@certificate.command("rm", short_help="Delete an uploaded certificate.")
@click.argument("host")
@connect.connection_options
def remove_certificate(host: str) -> None:
    """Delete the uploaded certificate of HOST (operators only). The cluster then obtains one."""
    connect.agents().remove_host_name_certificate(host)


@certificate.command("show", short_help="Print the root certificate of the internal CA.")
@connect.connection_options
def show_root() -> None:
    """Print the root certificate of the internal CA, which clients must trust."""
    root = connect.agents().get_ingress().json()["root_certificate"]
    if not root:
        raise CommandError("The internal CA is not in use, or has issued no certificate yet. Run `fofoca ingress ls`.")
    print(root, end="")

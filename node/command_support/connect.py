"""Select the cluster and the agents to connect to.

The agent's address is the first of these that is available: --node-api URL, FOFOCA_API, the current user's lab, `api`
in ~/.config/fofoca/config.toml, and the default addresses of an agent on this host.

The token is the first of these that is available: FOFOCA_TOKEN, the lab's token (only for an address of the lab), and
`token` in the configuration file. Local users need no token when they connect through the agent's Unix socket.

CA certificates for HTTPS come from --ca-file, FOFOCA_CA_FILE or `ca_file` in the configuration file. The default is the
host's trust store.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from fofoca.transport.agents import AgentAddress, Agents, parse_address, url_of
from node.command_support.exit_codes import CommandError

if TYPE_CHECKING:
    import click

    from node.lab.state import Lab

LOCAL_SOCKET = "unix:///var/lib/fofoca/run/api.sock"
USERS_SOCKET = "unix:///run/fofoca/api.sock"
LOCAL_URL = "http://127.0.0.1:8642"
NO_CLUSTER_HINT = "Set FOFOCA_API to the address of a node, or start a local test cluster with `fofoca lab up`."
IN_LAB = "FOFOCA_LAB_NODE"  # set by `lab exec`: the caller is inside the lab's network
LAB_USERS = "FOFOCA_LAB_USERS"  # set by `lab exec`: the lab owner's UID and the socket for other users

Function = TypeVar("Function", bound=Callable[..., Any])


class Preferences(NamedTuple):
    """The contents of ~/.config/fofoca/config.toml."""

    api: str = ""
    token: str = ""
    ca_file: str = ""


def connection_options(function: Function) -> Function:
    """Add --node-api and --ca-file to a command that connects to an agent.

    The values are not passed to the command. `agents` reads them from the click context.
    """
    import click

    options = (
        ("--node-api", "URL", None, "Address of the agent: http[s]://HOST:PORT or unix:///PATH."),
        ("--ca-file", "FILE", click.Path(), "CA certificates for HTTPS, in PEM format."),
    )
    for name, metavar, kind, text in reversed(options):
        option = click.option(name, metavar=metavar, type=kind, help=text, expose_value=False, callback=_store_option)
        function = option(function)
    return function


def _store_option(context: click.Context, option: click.Parameter, value: str | None) -> None:
    if value:
        context.meta[option.opts[0]] = value


def _option_value(option: str) -> str:
    """Return the value of a connection option, or "" if it is not set.

    Commands that run without click have no options.
    """
    click = sys.modules.get("click")
    context = click.get_current_context(silent=True) if click is not None else None
    return str(context.meta.get(option, "")) if context is not None else ""


def ca_file() -> str | None:
    """Return the path of the CA certificate file, or None to use the host's trust store."""
    return _option_value("--ca-file") or os.environ.get("FOFOCA_CA_FILE") or preferences().ca_file or None


def agents() -> Agents:
    """Return a client for the selected cluster, with its agent addresses in order of preference."""
    node_api = _option_value("--node-api")
    explicit = node_api or os.environ.get("FOFOCA_API") or ""
    token = os.environ.get("FOFOCA_TOKEN") or ""
    lab = _lab()
    owner, _, socket = os.environ.get(LAB_USERS, "").partition(":")
    if socket and not node_api and owner != str(os.geteuid()):
        return Agents([parse_address(socket)], None)
    if explicit:
        address = parse_address(explicit)
        url = url_of(explicit)
        node = next((node for node in lab.nodes if url in (node.api_url, node.outer_api_url)), None) if lab else None
        if lab and node:
            token = token or lab.token
            inside = os.environ.get(IN_LAB)
            address = parse_address(node.api_url) if inside else AgentAddress(label=url, socket_path=node.api_socket)
        return Agents([address], token or preferences().token or None, ca_file() if address.tls else None)
    if lab:
        from node.lab.state import is_on

        sockets = [AgentAddress(label=node.api_url, socket_path=node.api_socket) for node in lab.nodes if is_on(node)]
        if not sockets:
            raise CommandError("All nodes of the lab are stopped. Start one with `fofoca lab start NODE`.")
        return Agents(sockets, token or lab.token)
    user_config = preferences()
    default_addresses = [LOCAL_SOCKET, USERS_SOCKET, LOCAL_URL]
    addresses = [parse_address(address) for address in ([user_config.api] if user_config.api else default_addresses)]
    trust = ca_file() if addresses[0].tls else None
    return Agents(addresses, token or user_config.token or None, trust, "" if user_config.api else NO_CLUSTER_HINT)


def lab_image() -> str:
    """Return the default image for jobs in a container lab, which comes with one image.

    Return "" for any other cluster.
    """
    explicit_address = _option_value("--node-api") or os.environ.get("FOFOCA_API")
    lab = None if explicit_address else _lab()
    return "busybox" if lab is not None and lab.runtime == "lxc" else ""


def _lab() -> Lab | None:
    from node.lab import state

    return state.load()


def preferences() -> Preferences:
    """Read the user's configuration file. Return empty preferences if it does not exist."""
    base = os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")
    path = os.path.join(base, "fofoca", "config.toml")
    if not os.path.lexists(path):
        return Preferences()
    from node.base.notation.toml_files import read_toml
    from scheduler.text_encoding import BadText

    try:
        raw = read_toml(path)
    except FileNotFoundError:
        return Preferences()
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"{path}: {error}") from None
    unknown = sorted(set(raw) - {"api", "token", "ca_file"})
    if unknown or not all(isinstance(value, str) for value in raw.values()):
        raise CommandError(
            f"{path}: {f'Unknown key {unknown[0]!r}' if unknown else 'A value is not a string'}. "
            "The file may set api, token and ca_file, each to a string."
        )
    return Preferences(**raw)

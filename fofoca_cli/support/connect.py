"""Select the cluster and the agents to connect to.

The agent's address is the first of these that is available: --node-api URL, FOFOCA_API, the stored login that
FOFOCA_CONTEXT names, the current user's lab, the most recent `fofoca login`, `api` in ~/.config/fofoca/config.toml,
and the default addresses of an agent on this host. If FOFOCA_LAB names a lab that is not running, the command fails
instead of trying the last three.

The token is the first of these that is available: FOFOCA_TOKEN, the token of the lab or of a stored login (only for
their own addresses), and `token` in the configuration file. Local users need no token when they connect through the
agent's Unix socket.

Connections to other machines always use TLS, and the token verifies the cluster's own certificates. For an operator's
certificate, the CA certificates come from --ca-file, FOFOCA_CA_FILE, the stored login or `ca_file` in the configuration
file. The default is the host's trust store.
"""

import os
import sys
from collections.abc import Callable
from typing import Any

lazy import click

from fofoca.discovery import CONTEXT, Preferences, Selection, read_preferences, select_agents, uses_lab
from fofoca.discovery import IN_LAB as IN_LAB
from fofoca.discovery import LAB_USERS as LAB_USERS
from fofoca.local_lab import LabAccess, LabAddress
from fofoca.local_system import IS_LINUX
from fofoca.transport.agents import Agents, Verifiers
from fofoca_cli.support.risk_prompt import TERMINAL
lazy from fofoca_cli.lab import layout, state
lazy from node.base.notation.toml_files import read_toml
lazy from scheduler.model.risk import RiskCode

_verifiers: Verifiers = {}
"""A command creates many clients, but verifies each agent only once."""


def connection_options[Function: Callable[..., Any]](function: Function) -> Function:
    """Add --node-api, --ca-file and --accept-risk to a command that connects to an agent.

    The values are not passed to the command. `agents` applies them. The help omits --accept-risk, because a refusal
    names it with the code to use.
    """
    options = (
        ("--node-api", "URL", None, "Address of the agent: http[s]://HOST:PORT or unix:///PATH."),
        ("--ca-file", "FILE", click.Path(), "CA certificates for HTTPS, in PEM format."),
    )
    for name, metavar, kind, text in reversed(options):
        option = click.option(name, metavar=metavar, type=kind, help=text, expose_value=False, callback=_store_option)
        function = option(function)
    text = "Continue despite the risk with this code."
    accept = click.option("--accept-risk", multiple=True, help=text, hidden=True, expose_value=False, callback=_accept)
    return accept(function)


def _accept(_context: click.Context, _option: click.Parameter, values: tuple[str, ...]) -> None:
    if not values:
        return
    for code in ",".join(values).split(","):
        if code not in list(RiskCode):
            raise click.BadParameter(f"{code!r} is not the code of a risk. Use {', '.join(sorted(RiskCode))}.")
        TERMINAL.accepted.add(code)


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


def _selection() -> Selection:
    address = _option_value("--node-api")
    addresses = (address,) if address else ()
    return Selection(addresses, ca_file=_option_value("--ca-file"))


def agents() -> Agents:
    """Return a client for the selected cluster, with its agent addresses in order of preference."""
    selected = select_agents(_selection(), _lab(), preferences)
    selected.risk_prompt = TERMINAL
    selected.verifiers = _verifiers
    return selected


def lab_runtime() -> str:
    """Return the runtime of the current user's lab if that lab is the selected cluster, and otherwise ""."""
    lab = _lab() if uses_lab(_selection()) else None
    return "" if lab is None else lab.runtime


def lab_shares_files() -> bool:
    """Return whether the selected cluster is the current user's lab, and has containers and shares files."""
    return bool(os.environ.get(IN_LAB) or lab_runtime()) and layout.shared_files_marker().exists()


def login_override() -> str:
    """Return the setting that selects a cluster instead of the current login, or "" if there is none."""
    for variable in ("FOFOCA_API", CONTEXT):
        if os.environ.get(variable):
            return variable
    return "The running lab" if _lab() else ""


def _lab() -> LabAccess | None:
    if IS_LINUX and (lab := state.load()):
        nodes = (LabAddress(n.api_url, n.outer_api_url, n.api_socket, state.is_on(n)) for n in lab.nodes)
        return LabAccess(lab.token, lab.runtime, tuple(nodes))
    return None


def preferences() -> Preferences:
    """Read the user's configuration file. Return empty preferences if it does not exist."""
    return read_preferences(_read_toml)


def _read_toml(path: str) -> dict[str, Any]:
    return read_toml(path)

"""Select a cluster, its addresses and the token, by the same rules for the command line and the library."""

import os
from collections.abc import Callable
from typing import Any, NamedTuple
lazy import tomllib

from fofoca.errors import ClientError
from fofoca.local_lab import LabAccess
from fofoca.local_system import user_id
from fofoca.logins import Login, config_path, read_logins
from fofoca.transport.agents import AgentAddress, Agents, parse_address, url_of

LOCAL_SOCKET = "unix:///var/lib/fofoca/run/api.sock"
USERS_SOCKET = "unix:///run/fofoca/api.sock"
LOCAL_URL = "http://127.0.0.1:8642"
NO_CLUSTER_HINT = "Set FOFOCA_API to the address of a node, or start a local test cluster with `fofoca lab up`."
IN_LAB = "FOFOCA_LAB_NODE"  # set by `lab exec`: the caller is inside the lab's network
LAB_USERS = "FOFOCA_LAB_USERS"  # set by `lab exec`: the lab owner's UID and the socket for other users
CONTEXT = "FOFOCA_CONTEXT"

ReadToml = Callable[[str], dict[str, Any]]


class Preferences(NamedTuple):
    """The contents of ~/.config/fofoca/config.toml."""

    api: str = ""
    token: str = ""
    ca_file: str = ""


class Selection(NamedTuple):
    """The caller's explicit choices, which override the environment and the configuration files."""

    urls: tuple[str, ...] = ()
    token: str = ""
    ca_file: str = ""
    cluster: str = ""
    """The name of a stored login."""


def _read_toml(path: str) -> dict[str, Any]:
    with open(path, encoding="utf-8-sig") as file:
        return tomllib.loads(file.read())


def read_preferences(read_toml: ReadToml = _read_toml) -> Preferences:
    """Read the user's configuration file, if it exists. Raises ClientError if it is invalid."""
    path = config_path("config.toml")
    if not os.path.exists(path):
        return Preferences()
    try:
        raw = read_toml(path)
    except OSError as error:
        raise ClientError(f"Cannot read {path}: {error.strerror}.") from None
    except ValueError as error:
        raise ClientError(f"{path}: {error}") from None
    unknown = sorted(set(raw) - set(Preferences._fields))
    if unknown or not all(isinstance(value, str) for value in raw.values()):
        problem = f"Unknown key {unknown[0]!r}" if unknown else "A value is not a string"
        raise ClientError(f"{path}: {problem}. The file may set api, token and ca_file, each to a string.")
    return Preferences(**raw)


def select_agents(
    selection: Selection, lab: LabAccess | None, preferences: Callable[[], Preferences] = read_preferences
) -> Agents:
    """Return a transport for the selected cluster, with its addresses in order of preference."""
    token = selection.token or os.environ.get("FOFOCA_TOKEN", "")
    ca_file = selection.ca_file or os.environ.get("FOFOCA_CA_FILE", "")

    def agents(login: Login, advice: str = "") -> Agents:
        addresses = [parse_address(url) for url in login.urls]
        may_use_tls = any(address.host for address in addresses)
        trusted_ca_file = (ca_file or login.ca_file or preferences().ca_file) if may_use_tls else ""
        return Agents(addresses, token or login.token or None, trusted_ca_file or None, advice)

    if selection.cluster:
        login = read_logins().named(selection.cluster)
        return agents(login._replace(urls=selection.urls or login.urls))
    owner, _, users_socket = os.environ.get(LAB_USERS, "").partition(":")
    if users_socket and not selection.urls and owner != str(user_id()):
        return Agents([parse_address(users_socket)], None)
    urls = selection.urls or _urls_from_environment()
    if urls:
        lab_addresses = [_lab_address(lab, url_of(url)) for url in urls] if lab else []
        if lab and all(lab_addresses):
            return Agents(filter(None, lab_addresses), token or lab.token)
        matching_logins = (
            stored_login
            for stored_login in read_logins().clusters.values()
            if set(map(url_of, urls)) <= set(stored_login.urls)
        )
        login = next(matching_logins, None) or Login((), token or preferences().token)
        return agents(login._replace(urls=urls))
    login_name = os.environ.get(CONTEXT)
    if login_name:
        return agents(read_logins().named(login_name))
    if lab:
        sockets = [AgentAddress(label=node.url, socket_path=node.socket) for node in lab.nodes if node.is_on]
        if not sockets:
            raise ClientError("All nodes of the lab are stopped. Start one with `fofoca lab start NODE`.")
        return Agents(sockets, token or lab.token)
    # Processes inside a lab inherit the variable, but may not see the lab's record.
    name = os.environ.get("FOFOCA_LAB")
    if name and not (os.environ.get(IN_LAB) or os.environ.get("FOFOCA_JOB_ID")):
        raise ClientError(
            f"The lab {name} is not running. Start it with `fofoca lab up`, or unset FOFOCA_LAB to use another cluster."
        )
    logins = read_logins()
    if logins.current:
        return agents(logins.named(logins.current))
    configured = preferences()
    if configured.api:
        return agents(Login((configured.api,), configured.token))
    return agents(Login((LOCAL_SOCKET, USERS_SOCKET, LOCAL_URL), configured.token), NO_CLUSTER_HINT)


def _urls_from_environment() -> tuple[str, ...]:
    url = os.environ.get("FOFOCA_API")
    return (url,) if url else ()


def uses_lab(selection: Selection) -> bool:
    """Return whether nothing selects a cluster explicitly, so that a running lab is the default."""
    return not (selection.urls or selection.cluster or os.environ.get("FOFOCA_API") or os.environ.get(CONTEXT))


def _lab_address(lab: LabAccess, url: str) -> AgentAddress | None:
    """Return the address at which this process reaches the lab node with this URL, or None if no node has it."""
    node = next((node for node in lab.nodes if url in (node.url, node.outer_url)), None)
    if node is None:
        return None
    if os.environ.get(IN_LAB):
        return parse_address(node.url)
    return AgentAddress(label=url, socket_path=node.socket)

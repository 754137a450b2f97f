"""Find the record of the current user's lab, the test cluster that `fofoca lab up` starts on this machine."""

import json
import os
import re
from pathlib import Path
from typing import NamedTuple
lazy import tempfile

from fofoca.errors import InvalidArgument
from fofoca.local_system import IS_LINUX, user_id

LAB_NAME = re.compile(r"[a-z][a-z0-9]{0,11}", re.ASCII)
LAB_NAME_EXPECTED = "Use up to 12 lowercase letters and digits, starting with a letter."
SOCKET_PATH_BYTES_MAX = 107  # sun_path without its terminating NUL
LONGEST_SOCKET = "nodes/n200/run/api.sock"


class LabAddress(NamedTuple):
    """The addresses of one lab node's API."""

    url: str
    """The URL inside the lab."""
    outer_url: str
    """The URL from this machine's shell, or ""."""
    socket: str
    is_on: bool


class LabAccess(NamedTuple):
    """The part of a lab's record that a client needs."""

    token: str
    runtime: str
    nodes: tuple[LabAddress, ...]


def user_directory(resource_name: str) -> Path:
    """Return the directory of a lab that belongs to a user other than root."""
    directory = Path(os.environ.get("XDG_CACHE_HOME") or Path("~/.cache").expanduser()) / resource_name
    if len(os.fsencode(directory / LONGEST_SOCKET)) > SOCKET_PATH_BYTES_MAX:
        # The path of a Unix socket is limited in length, and a home directory's path may be too long.
        return Path(tempfile.gettempdir()) / f"{resource_name}-{user_id()}"
    return directory


def read_lab() -> LabAccess | None:
    """Return the lab that FOFOCA_LAB selects, or None if it has no readable record."""
    if not IS_LINUX:
        return None
    name = os.environ.get("FOFOCA_LAB", "")
    if name and LAB_NAME.fullmatch(name) is None:
        raise InvalidArgument("FOFOCA_LAB", name, LAB_NAME_EXPECTED)
    resource_name = f"fofoca-lab-{name}" if name else "fofoca-lab"
    directory = Path("/run") / resource_name if user_id() == 0 else user_directory(resource_name)
    try:
        record = json.loads((directory / "lab.json").read_bytes())
        nodes = []
        for node in record["nodes"]:
            url = f"http://{node['host']}:{node['api_port']}"
            loopback_url = f"http://{node['loopback']}:{node['api_port']}" if node.get("loopback") else ""
            is_on = bool(node.get("keeper_pid"))
            nodes.append(LabAddress(url, loopback_url, node["api_socket"], is_on))
        return LabAccess(record["token"], record["runtime"], tuple(nodes))
    except OSError, ValueError, TypeError, KeyError:
        return None

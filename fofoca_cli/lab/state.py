"""Read and write lab.json, the record of a running lab.

Almost every command loads this module, so it uses only the standard library. The record is written before anything is
created and removed after everything else is gone. Cleanup works even without it (see `cleanup.py`).
"""

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

from fofoca_cli.lab import administrator, layout


class LabNode(NamedTuple):
    name: str
    number: int
    host: str
    api_port: int
    gossip_port: int
    api_socket: str
    data: str
    config: str
    log: str
    netns: str  # "" without network namespaces
    keeper_pid: int = 0  # the host process, or 0 if powered off
    keeper_start_ticks: int = 0  # guards against PID reuse
    door_port: int = 0
    loopback: str = ""  # address for this machine's shell, or ""

    @property
    def api_url(self) -> str:
        """The URL of the node's API inside the lab."""
        return f"http://{self.host}:{self.api_port}"

    @property
    def gateway_url(self) -> str:
        """The URL of the node's gateway inside the lab."""
        return f"http://{self.host}:{self.door_port}"

    @property
    def outer_api_url(self) -> str:
        """The URL of the node's API from this machine's shell, or "" if it is unreachable from there."""
        return f"http://{self.loopback}:{self.api_port}" if self.loopback else ""

    @property
    def outer_gateway_url(self) -> str:
        """The URL of the node's gateway from this machine's shell, or "" if it is unreachable from there."""
        return f"http://{self.loopback}:{self.door_port}" if self.loopback else ""


class Lab(NamedTuple):
    runtime: str  # lxc | process
    isolated: bool  # whether each node has its own namespaces
    token: str  # an administrator token
    nodes: tuple[LabNode, ...]
    owner_uid: int

    def node(self, name: str) -> LabNode | None:
        return next((node for node in self.nodes if node.name == name), None)

    def with_node(self, changed: LabNode) -> Lab:
        return self._replace(nodes=tuple(changed if node.name == changed.name else node for node in self.nodes))


def path() -> Path:
    return layout.state_directory() / "lab.json"


def load() -> Lab | None:
    """Return the current user's lab, or None if there is no readable record."""
    try:
        raw: dict[str, Any] = json.loads(path().read_bytes())
        nodes = tuple(LabNode(**node) for node in raw["nodes"])
        lab = Lab(**{**raw, "nodes": nodes})
    except OSError, ValueError, TypeError, KeyError:
        return None
    if not _keys_changed():
        return lab
    return lab._replace(token=administrator.new_token())


def _keys_changed() -> bool:
    """Return whether the cluster's keys are newer than the record, in which case its token may be invalid."""
    try:
        return layout.key_path().stat().st_mtime_ns > path().stat().st_mtime_ns
    except OSError:
        return False


def store(lab: Lab) -> None:
    target = path()
    target.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary = target.with_suffix(".tmp")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as file:
        json.dump({**lab._asdict(), "nodes": [node._asdict() for node in lab.nodes]}, file, indent=1)
    temporary.replace(target)


def relayed_ports() -> dict[str, str]:
    """Return this machine's HOST:PORT for each port of a service or the ingress, by keys such as `8088/tcp`."""
    try:
        addresses: dict[str, str] = json.loads(layout.relayed_ports_path().read_bytes())
    except FileNotFoundError:  # The lab has no relay.
        return {}
    return addresses


def store_relayed_ports(addresses: dict[str, str]) -> None:
    temporary = layout.relayed_ports_path().with_suffix(".tmp")
    temporary.write_text(json.dumps(addresses))
    temporary.replace(layout.relayed_ports_path())


def start_ticks(pid: int) -> int:
    """Return a process's start time in clock ticks since boot, or 0 if it does not exist or is a zombie."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return 0
    fields = stat.rpartition(")")[2].split()
    process_state = fields[0]
    if process_state in "ZX":  # zombie or dead
        return 0
    return int(fields[19])  # starttime in proc(5)


def is_on(node: LabNode) -> bool:
    return node.keeper_pid > 0 and start_ticks(node.keeper_pid) == node.keeper_start_ticks

"""Reads and writes lab.json, the record of a running lab. Nearly every command loads it: only the standard library.

The record is written before anything is made, and removed after everything is gone. Losing it loses no clean-up: see
cleanup.py.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, NamedTuple

from node.lab import administrator, layout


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
    keeper_pid: int = 0  # 0: switched off
    keeper_start_ticks: int = 0  # tells the keeper from a later process with the same pid
    door_port: int = 0
    loopback: str = ""  # where this machine's shell reaches it; "" where it can't

    @property
    def api_url(self) -> str:
        """Where its agent's API listens, for the lab's nodes."""
        return f"http://{self.host}:{self.api_port}"

    @property
    def gateway_url(self) -> str:
        """Where its request door listens, for the lab's nodes."""
        return f"http://{self.host}:{self.door_port}"

    @property
    def outer_api_url(self) -> str:
        """Where this machine's shell reaches its API, "" if it can't."""
        return f"http://{self.loopback}:{self.api_port}" if self.loopback else ""

    @property
    def outer_gateway_url(self) -> str:
        """Where this machine's shell reaches its request door, "" if it can't."""
        return f"http://{self.loopback}:{self.door_port}" if self.loopback else ""


class Lab(NamedTuple):
    runtime: str  # lxc | process
    isolated: bool  # every node in namespaces of its own
    token: str  # of an administrator
    nodes: tuple[LabNode, ...]
    owner_uid: int

    def node(self, name: str) -> LabNode | None:
        return next((node for node in self.nodes if node.name == name), None)

    def with_node(self, changed: LabNode) -> Lab:
        return self._replace(nodes=tuple(changed if node.name == changed.name else node for node in self.nodes))


def path() -> Path:
    return layout.state_directory() / "lab.json"


def load() -> Lab | None:
    """The lab of this user, or None where there is none (or where its record is not readable by this user)."""
    try:
        raw: dict[str, Any] = json.loads(path().read_bytes())
        lab = Lab(**{**raw, "nodes": tuple(LabNode(**node) for node in raw["nodes"])})
    except (OSError, ValueError, TypeError, KeyError):
        return None
    return lab._replace(token=administrator.new_token()) if _keys_changed() else lab


def _keys_changed() -> bool:
    """Whether the cluster's keys are newer than the record, whose token may have ended with an old one."""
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


def start_ticks(pid: int) -> int:
    """When the process started, in clock ticks since boot; 0 when there is no such process (or only its zombie)."""
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(errors="replace")
    except OSError:
        return 0
    fields = stat.rpartition(")")[2].split()
    return 0 if fields[0] in "ZX" else int(fields[19])


def is_on(node: LabNode) -> bool:
    return node.keeper_pid > 0 and start_ticks(node.keeper_pid) == node.keeper_start_ticks

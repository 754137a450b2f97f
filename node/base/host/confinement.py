"""Detect whether a local caller runs in a sandboxed job."""

from __future__ import annotations

from pathlib import Path


def is_sandboxed(pid: int, uid: int) -> bool:
    """Return whether the peer of a Unix socket runs in a container in which it cannot gain privileges.

    A process can undo neither property. One that has exited counts as sandboxed, because a child can hold its socket.
    """
    if not pid:  # The peer is outside this PID namespace, and thus outside this agent's containers.
        return False
    try:
        peer = _status(str(pid))
    except OSError:
        return True
    if str(uid) not in peer["Uid"]:  # Another process has its PID now.
        return True
    if peer.get("NoNewPrivs") != ["1"]:
        return False
    # NSpid has one PID for each nested PID namespace.
    peer_depth = len(peer.get("NSpid", ()))
    own_depth = len(_status("self").get("NSpid", ()))
    return peer_depth > own_depth


def _status(pid: str) -> dict[str, list[str]]:
    lines = Path(f"/proc/{pid}/status").read_bytes().decode(errors="replace").split("\n")
    fields = {}
    for line in lines:
        name, _, values = line.partition(":")
        fields[name] = values.split()
    return fields

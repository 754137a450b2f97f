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
    return peer.get("NoNewPrivs") == ["1"] and len(peer.get("NSpid", ())) > len(_status("self").get("NSpid", ()))


def _status(pid: str) -> dict[str, list[str]]:
    lines = Path(f"/proc/{pid}/status").read_bytes().decode(errors="replace").split("\n")
    return {name: values.split() for name, _, values in (line.partition(":") for line in lines)}

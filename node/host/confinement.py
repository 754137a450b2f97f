"""Detect whether a local caller runs in a container or a sandboxed job."""

import re
from functools import cache
from typing import NamedTuple


class Confinement(NamedTuple):
    """Whether a process runs in a container, and whether it also cannot gain privileges. It can undo neither."""

    is_in_container: bool
    is_sandboxed: bool


_SANDBOXED = Confinement(is_in_container=True, is_sandboxed=True)
_STATUS_FIELD = re.compile(r"\n(Uid|NSpid|NoNewPrivs):(.*)")


def confinement_of(pid: int, uid: int) -> Confinement:
    """Inspect the peer of a Unix socket. One that has exited counts as sandboxed, as a child can hold its socket."""
    if not pid:  # The peer is outside this PID namespace, and thus outside this agent's containers.
        return Confinement(is_in_container=False, is_sandboxed=False)
    try:
        peer = _status(str(pid))
    except OSError:
        return _SANDBOXED
    if str(uid) not in peer["Uid"]:  # Another process has its PID now.
        return _SANDBOXED
    # NSpid has one PID for each nested PID namespace.
    is_in_container = len(peer.get("NSpid", ())) > _own_namespace_depth()
    return Confinement(is_in_container, is_sandboxed=is_in_container and peer.get("NoNewPrivs") == ["1"])


@cache
def _own_namespace_depth() -> int:
    """Return the number of this process's PIDs. A process cannot change its own PID namespace."""
    return len(_status("self").get("NSpid", ()))


def _status(pid: str) -> dict[str, list[str]]:
    with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
        text = file.read().decode(errors="replace")
    return {name: values.split() for name, values in _STATUS_FIELD.findall(text)}

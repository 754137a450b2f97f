"""Keep the port check of a task on the host's network from reaching the programs of other accounts.

The agent connects as root, which the firewall and the host's services trust.
"""

from pathlib import Path

from node.host.durable_file import read_text_or_empty
from node.network.listening_ports import LISTENING, PROC_NET


def foreign_port_failure(port: int, uid: int) -> str:
    """Return why the agent must not connect to a TCP port of the host for the account `uid`, or "" if it may."""
    owners = {owner for table in ("tcp", "tcp6") for owner in _listener_uids(PROC_NET / table, port)}
    if not owners:
        return f"nothing listens on port {port}"
    return "" if owners == {uid} else f"port {port} belongs to another account on this node. Use another port"


def _listener_uids(table: Path, port: int) -> list[int]:
    rows = (line.split() for line in read_text_or_empty(table).splitlines()[1:])
    listeners = ((local, uid) for _, local, _, state, _, _, _, uid, *_ in rows if state == LISTENING)
    return [int(uid) for local, uid in listeners if local.endswith(f":{port:04X}")]

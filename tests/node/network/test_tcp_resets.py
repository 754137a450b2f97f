"""A client that only waits for data gets a reset from the real kernel once its backend is declared dead."""

import shutil
import subprocess
import sys

import pytest

SCRIPT = """
import socket, subprocess, sys
from node.network.conntrack import translated_connections
from node.network.services.tcp_resets import reset_connections

family, dropped_flags, closed_by, published, backend, other = sys.argv[1:]
for address in (published, backend, other):
    subprocess.run(f"ip link set lo up; ip address add {address} dev lo", shell=True, check=True)
rules = "; ".join(f"tcp dport {port} dnat {family} to {to}" for port, to in ((81, backend), (82, other)))
chain = f"chain a {{ type nat hook output priority -100; {rules}; }}"
drop = f"tcp sequence 0 tcp flags == {dropped_flags} drop"
firewall = f"chain b {{ type filter hook input priority 0; {drop}; }}"
subprocess.run(["nft", f"table inet t {{ {chain}; {firewall}; }}"], check=True)
kind = socket.AF_INET6 if family == "ip6" else socket.AF_INET
servers = [socket.create_server(address, family=kind) for address in ((backend, 81), (other, 82))]
dead, alive = (socket.create_connection((published, port), 20) for port in (81, 82))
accepted, _ = servers[0].accept()
if closed_by:
    closing, peer = (dead, accepted) if closed_by == "client" else (accepted, dead)
    closing.shutdown(socket.SHUT_WR)
    assert peer.recv(1) == b""
if closed_by == "server":
    # The client has the whole response, and some systems discard unread data at a reset.
    assert translated_connections({(backend, 0)}) == []
    sys.exit()

reset_connections({(backend, 0)})

try:
    dead.recv(1)
    sys.exit("The connection was not reset.")
except ConnectionResetError:
    servers[1].accept()[0].sendall(b"x")
    assert alive.recv(1) == b"x"
"""

pytestmark = [pytest.mark.root, pytest.mark.skipif(shutil.which("nft") is None, reason="no nft")]


def run_script(family: str, prefix: str, dropped_flags: str, closed_by: str = "") -> subprocess.CompletedProcess[str]:
    addresses = [f"{prefix}{host}" for host in (1, 2, 3)]
    command = ["unshare", "--net", sys.executable, "-c", SCRIPT, family, dropped_flags, closed_by, *addresses]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(("family", "prefix"), [("ip", "10.1.1."), ("ip6", "fd00::")])
@pytest.mark.parametrize("dropped_flags", ["ack", "syn | ack"])
@pytest.mark.parametrize("closed_by", ["", "client"])
def test_either_stray_segment_resets_an_idle_connection(family, prefix, dropped_flags, closed_by) -> None:
    done = run_script(family, prefix, dropped_flags, closed_by)
    assert done.returncode == 0, done.stderr


def test_connection_that_the_server_has_closed_is_not_reset() -> None:
    done = run_script("ip", "10.1.1.", "ack", closed_by="server")
    assert done.returncode == 0, done.stderr

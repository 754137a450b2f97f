"""A user on one lab node works through the API of another, with nothing but an address and a token."""

import shlex
import sys
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, CommandResult

pytestmark = [pytest.mark.root, pytest.mark.lxc]
N1 = "10.78.0.1:8642"
SECRET = "correct-horse-battery"
CAPTURE = """
import socket, subprocess, sys
link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
link.settimeout(0.1)
command = subprocess.Popen(sys.argv[3:])
with open(sys.argv[1], "wb") as file:
    while True:
        try:
            packet = link.recv(1 << 17)
        except TimeoutError:
            packet = b""
        if socket.inet_aton(sys.argv[2]) in packet[26:34]:
            file.write(packet)
        if not packet and command.poll() is not None:
            sys.exit(command.returncode)
"""
"""Takes a file, an IP address and a command. It runs the command, and writes the packets to and from that address."""
CLIENTS = """
import anyio, fofoca
async def main():
    async with fofoca.AsyncClient() as client:
        print((await client.whoami()).user)
print(fofoca.Client().whoami().user)
anyio.run(main)
"""


@pytest.fixture(scope="module")
def token(fofoca: CommandLine) -> str:
    fofoca.ok("lab", "up", "--nodes", 2, timeout_s=120)
    return fofoca.ok("token", "create", "ana").out.strip()


def remotely(fofoca: CommandLine, token: str, home: Path, script: str) -> CommandResult:
    """Run a script on n2 as on a machine without a lab, and capture its link in `home`."""
    variables = f"HOME={home} XDG_CONFIG_HOME={home} TOKEN={token} PYTHON={sys.executable}"
    prelude = f"unset FOFOCA_API FOFOCA_TOKEN FOFOCA_LAB_USERS; export FOFOCA_LAB=nolab {variables}"
    capture = (sys.executable, "-c", CAPTURE, home / "capture", N1.partition(":")[0])
    result = fofoca("lab", "exec", "n2", "--", *capture, "sh", "-ec", f"{prelude}\n{script}", timeout_s=120)
    assert result.code == 0, result
    return result


def test_link_carries_no_token_or_secret(fofoca: CommandLine, token: str, tmp_path: Path) -> None:
    script = f"""
        echo $TOKEN | fofoca login http://{N1}
        echo {SECRET} | fofoca secret create password - >&2
        fofoca run --quiet --image busybox --constraint node=n1 -- echo {SECRET}
        fofoca cluster certificate >~/ca.pem
        curl -sS --noproxy '*' --cacert ~/ca.pem -H "Authorization: Bearer $TOKEN" https://{N1}/v1/secrets
        curl -sS --noproxy '*' -H "Authorization: Bearer exposed" http://{N1}/v1/secrets
    """
    output = remotely(fofoca, token, tmp_path, script).out
    assert all(text in output for text in ("as ana", SECRET, '"name":"password"', "tls-needed")), output
    capture = (tmp_path / "capture").read_bytes()
    assert b"Bearer exposed" in capture
    assert [text for text in (*token.split(".")[1:], SECRET) if text.encode() in capture] == []


def test_python_clients_and_exec_need_only_address_and_token(fofoca: CommandLine, token: str, tmp_path: Path) -> None:
    script = f"""
        export FOFOCA_API={N1} FOFOCA_TOKEN=$TOKEN
        $PYTHON -c {shlex.quote(CLIENTS)}
        job=$(fofoca submit --image busybox -- sleep 100)
        until echo input | fofoca exec -i $job -- cat; do sleep 0.2; done
        fofoca cancel $job >&2
    """
    assert remotely(fofoca, token, tmp_path, script).out.split() == ["ana", "ana", "input"]


def test_console_link_uses_https(fofoca: CommandLine, token: str) -> None:
    script = "unset FOFOCA_TOKEN; FOFOCA_API=${FOFOCA_LAB_USERS#*:} exec fofoca console"
    result = fofoca.ok("lab", "exec", "n1", "--", "sh", "-c", script)
    assert result.out.startswith(f"https://{N1}/console/#code=")
    assert "fofoca cluster certificate" in result.err


def test_stored_login_fails_over_to_another_node(fofoca: CommandLine, token: str, tmp_path: Path) -> None:
    remotely(fofoca, token, tmp_path, f"echo $TOKEN | fofoca login https://{N1}")
    fofoca.ok("lab", "kill", "n1")
    assert "through node n2" in remotely(fofoca, token, tmp_path, "fofoca whoami").out

"""`fofoca port-forward` reaches servers that listen only on a task's loopback interface."""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.end_to_end.command_line import CommandLine, stop

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]
TIMEOUT_S = 120
ECHO_SERVER = r"""
#include <arpa/inet.h>
#include <unistd.h>
int main(void) {
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {AF_INET, htons(7000), {htonl(INADDR_LOOPBACK)}};
    if (bind(listener, (void *)&address, sizeof address) || listen(listener, 99)) return 1;
    for (char data[65536];;) {
        int client = accept(listener, 0, 0);
        if (!fork()) {
            for (long count; (count = read(client, data, sizeof data)) > 0;) write(client, data, count);
            return 0;
        }
        close(client);
    }
}
"""


@pytest.fixture(params=["lxc", "process"])
def job(request: pytest.FixtureRequest, fofoca: CommandLine, tmp_path: Path) -> Iterator[int]:
    """Yield an echo server on n2. In a container, it is the only file of its image."""
    server = tmp_path / "root" / "echo"
    server.parent.mkdir()
    subprocess.run(["cc", "-static", "-w", "-xc", "-", "-o", server], input=ECHO_SERVER, text=True, check=True)
    fofoca.ok("lab", "up", "--nodes", 2, "--runtime", request.param)
    try:
        if request.param == "lxc":
            fofoca.ok("image", "import", "echo", server.parent)
            yield fofoca.submit("--constraint", "node=n2", "--image", "echo", "--", "/echo")
        else:
            yield fofoca.submit("--constraint", "node=n2", "--", server)
    finally:
        fofoca("lab", "down")


def read_all(connection: socket.socket) -> bytes:
    with connection.makefile("rb") as stream:
        return stream.read()


def test_concurrent_connections_reach_a_task_without_tools(fofoca: CommandLine, job: int) -> None:
    forwarder = fofoca.start("port-forward", job, ":7000", ":7001")
    try:
        served, closed = (int(re.findall(r"127.0.0.1:(\d+)", forwarder.stdout.readline())[0]) for _ in range(2))
        with ExitStack() as stack, ThreadPoolExecutor(8) as pool:
            connections = [
                stack.enter_context(socket.create_connection(("127.0.0.1", served), TIMEOUT_S)) for _ in range(8)
            ]
            for connection in reversed(connections):  # The last one responds while all others are open.
                connection.sendall(b"?")
                assert connection.recv(1) == b"?"
            echoes = [pool.submit(read_all, connection) for connection in connections]
            payloads = [os.urandom(3 << 20) for _ in connections]
            for connection, payload in zip(connections, payloads, strict=True):
                connection.sendall(payload)
                connection.shutdown(socket.SHUT_WR)
            assert [echo.result() for echo in echoes] == payloads
        with socket.create_connection(("127.0.0.1", closed), TIMEOUT_S) as refused, pytest.raises(ConnectionResetError):
            refused.recv(1)
        fofoca.ok("job", "cancel", job)
        _, errors = forwarder.communicate(timeout=TIMEOUT_S)
    finally:
        stop(forwarder)
    assert f"port 7001 of task {job}.0: Connection refused" in errors
    assert f"Task {job}.0 has finished (cancelled)" in errors

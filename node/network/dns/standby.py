"""The standby resolver, which serves the containers' DNS queries from a snapshot while no agent runs.

While the agent runs, the standby is only a shell that holds the DNS sockets and waits for its input to close. It then
executes this module. The next agent receives the sockets over a Unix socket. They are never closed in between, so the
kernel queues queries instead of refusing them. The standby exits after that handover, or with the last container.

The agent also sends heartbeats to the shell. While they are missing, the module serves beside the unresponsive agent.
"""

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain
from pathlib import Path

import trio

from node.base.affinity import pin_daemon
from node.base.aligned_sleep import aligned_sleep
from node.base.own_modules import RUN_MODULE
from node.base.processes import start_process
from node.network.bridges import INTERFACES
from node.network.dns import messages
from node.network.dns.names import by_address
from node.network.dns.server import HostNameservers, Resolver
from node.network.dns.snapshot import FILE_NAME, read_snapshot

HANDOVER_SOCKET = "handover"
HANDOVER_TIMEOUT_S = 15.0
"""This includes the start of the standby's interpreter on a busy host."""
SOCKETS_MAX = 253
"""The kernel's limit for one message."""
POLL_S = 0.5
HEARTBEAT_INTERVAL_S = 1.0
UNTIL_HEARTBEAT = "--until-heartbeat"
# `read` fails with 1 when the agent's pipe closes, and with a higher status at its timeout, which only bash sets from
# TMOUT. $0 is the snapshot file.
_WATCH_AGENT = f"""
TMOUT=2
while :; do
    read -r line && continue
    test $? -gt 128 || break
    test -e "$0" && "$@" {UNTIL_HEARTBEAT}
done
test -e "$0" && exec "$@"
"""
_PROGRAM = (*RUN_MODULE, "node.network.dns.standby")


async def run_standby(directory: Path, sockets: Sequence[socket.socket]) -> None:
    """Start a standby that takes over when this call is cancelled, or when the agent dies or hangs.

    The call returns only if the standby is killed. Raises OSError.
    """
    with _listen_for_handover(directory) as handover, (directory / "standby.log").open("wb") as log:
        descriptors = [inherited.fileno() for inherited in (handover, *sockets)]
        process = await start_process(
            [shutil.which("bash") or "/bin/sh", "-c", _WATCH_AGENT, FILE_NAME, *_PROGRAM, *map(str, descriptors)],
            stdin=subprocess.PIPE,
            stdout=log,
            stderr=log,
            cwd=directory,
            start_new_session=True,
            pass_fds=descriptors,
        )
    pin_daemon(process.pid)
    assert process.stdin is not None
    async with process.stdin:
        with suppress(BrokenPipeError):  # The standby was killed.
            while True:
                with suppress(BlockingIOError):  # The pipe is full of heartbeats already.
                    os.write(process.stdin.fileno(), b"\n")
                await aligned_sleep(HEARTBEAT_INTERVAL_S)
        await process.wait()


def take_sockets(directory: Path) -> list[socket.socket]:
    """Stop the standby and return its DNS sockets, or none if it is not running. Blocks, and raises OSError."""
    try:
        with socket.socket(socket.AF_UNIX) as connection, _handover_address(directory) as address:
            connection.settimeout(HANDOVER_TIMEOUT_S)
            connection.connect(address)
            _, descriptors, _, _ = socket.recv_fds(connection, 1, SOCKETS_MAX)
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)
            sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
            connection.recv(1)  # The standby closes the connection once it has closed its own copies.
    except FileNotFoundError, ConnectionError:
        return []
    return sockets


@contextmanager
def _handover_address(directory: Path) -> Iterator[str]:
    """Yield a path of the handover socket that fits in a socket address, however long `directory` is."""
    descriptor = os.open(directory, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}/{HANDOVER_SOCKET}"
    finally:
        os.close(descriptor)


@contextmanager
def _listen_for_handover(directory: Path) -> Iterator[socket.socket]:
    directory.mkdir(mode=0o700, exist_ok=True)
    (directory / HANDOVER_SOCKET).unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX) as listener, _handover_address(directory) as address:
        listener.bind(address)
        listener.listen()
        yield listener


def _is_needed(bridges: Sequence[str]) -> bool:
    has_containers = any(any((INTERFACES / bridge).glob("brif/*")) for bridge in bridges)
    return has_containers and Path(FILE_NAME).exists()


async def _wait_for_agent(handover: socket.socket, bridges: Sequence[str]) -> socket.socket | None:
    """Return the next agent's connection, or None if no container is left."""
    while _is_needed(bridges):
        with trio.move_on_after(POLL_S):
            await trio.lowlevel.wait_readable(handover)
            connection, _ = handover.accept()
            return connection
    return None


async def _serve(arguments: Sequence[str]) -> None:
    descriptors = [argument for argument in arguments if argument != UNTIL_HEARTBEAT]
    handover, *sockets = (socket.socket(fileno=int(descriptor)) for descriptor in descriptors)
    messages.load_library()  # A package upgrade may be about to replace the files.
    snapshot = read_snapshot(Path())
    upstream = HostNameservers(bound.getsockname()[0] for bound in sockets)
    tasks = by_address(chain(*snapshot.remote_tasks.values(), *snapshot.local_tasks.values()))
    services = snapshot.service_names()
    resolver = Resolver(snapshot.requesters.get, snapshot.tasks_of, upstream, services, task_at=tasks.get)
    agent = None
    async with resolver.serving(sockets):
        if UNTIL_HEARTBEAT in arguments:
            await trio.lowlevel.wait_readable(sys.stdin)
        else:
            agent = await _wait_for_agent(handover, snapshot.bridges)
    if agent is not None:
        with suppress(ConnectionError):  # The agent has stopped waiting, and uses another port.
            socket.send_fds(agent, [b"\0"], [bound.fileno() for bound in sockets])
    # An agent may bind the port as soon as its connection closes.
    for bound in sockets:
        bound.close()
    if agent is not None:
        agent.close()


if __name__ == "__main__":
    trio.run(_serve, sys.argv[1:])

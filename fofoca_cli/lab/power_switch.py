"""Let a lab's agents switch its nodes off and on, as a management controller does for a real host.

An agent cannot start a node from inside its own namespaces. Its two programs therefore send their request to a server
that runs outside the nodes. The second command returns once the server listens:

    python -m fofoca_cli.lab.power_switch off|on NODE SOCKET
    python -m fofoca_cli.lab.power_switch serve DATA_DIRECTORY SOCKET
"""

import os
import socket
import sys
import time
from contextlib import suppress

from fofoca_cli.lab.errors import LabBusy, LabFailure
lazy from fofoca_cli.lab import control, state, status
lazy from fofoca_cli.lab.host_process import detach

RETRY_S = 0.2
REQUEST_BYTES_MAX = 256


def _switch(action: str, name: str) -> None:
    if action == "on":
        control.power_on(name)
    elif state.is_on(status.node_of(status.running(), name)):
        control.kill_host(name)


def _respond(request: str) -> str:
    """Perform a request once no other lab command runs. Return the error message, or ""."""
    action, _, name = request.partition(" ")
    while True:
        try:
            _switch(action, name)
        except LabBusy:
            time.sleep(RETRY_S)
        except (LabFailure, OSError) as error:
            return str(error)
        else:
            return ""


def _serve(server: socket.socket) -> None:
    while True:
        connection, _ = server.accept()
        with connection, suppress(OSError):  # The agent kills a program that takes too long.
            request = connection.recv(REQUEST_BYTES_MAX).decode(errors="replace")
            connection.sendall(_respond(request).encode())


def main(action: str, name: str, path: str) -> str | None:
    """Return an error message, or None on success."""
    with socket.socket(socket.AF_UNIX) as channel:
        if action != "serve":
            channel.connect(path)
            channel.sendall(f"{action} {name}".encode())
            return channel.makefile().read() or None
        channel.bind(path)
        channel.listen()
        if os.fork() == 0:
            detach()
            _serve(channel)
    return None


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))

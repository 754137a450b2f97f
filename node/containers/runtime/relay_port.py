"""Connect stdin and stdout to a TCP port on a task's loopback interface.

    python -I -S relay_port.py [PID GROUP UID:GID[:GROUP...]] PORT

The optional arguments select a container, as in `join_namespaces.py`. The script comes from the host, so the image
needs no programs. It connects as the task's user, because a task can share the host's network.
"""

import contextlib
import os
import socket
import sys
import threading

if __name__ == "__main__":  # With -I and -S, the path contains only the standard library.
    sys.path.append(os.path.normpath(os.path.join(__file__, "../../../..")))

from node.containers.runtime.join_namespaces import join

CHUNK_BYTES = 1 << 20


def connect(port: int) -> socket.socket:
    """Connect over IPv4 or else IPv6, since servers choose either for `localhost`. Raises the first OSError."""
    errors = []
    for family, address in ((socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1")):
        try:
            connection = socket.socket(family)
            connection.connect((address, port))
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        except OSError as error:
            errors.append(error)
        else:
            return connection
    raise errors[0]


def send_input(connection: socket.socket) -> None:
    with contextlib.suppress(OSError):  # The server has closed the connection, which the main thread notices too.
        while chunk := os.read(0, CHUNK_BYTES):
            connection.sendall(chunk)
        connection.shutdown(socket.SHUT_WR)


def main(arguments: list[str]) -> int:
    *container, port = arguments
    try:
        if container:
            pid, group, ids = container
            # The network comes first, because it can belong to the host's user namespace.
            join(int(pid), group, ids, ("net", "user"))
        connection = connect(int(port))
        threading.Thread(target=send_input, args=(connection,), daemon=True).start()
        while chunk := connection.recv(CHUNK_BYTES):
            sys.stdout.buffer.write(chunk)
            sys.stdout.buffer.flush()
    except OSError as error:
        print(error.strerror or error, file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

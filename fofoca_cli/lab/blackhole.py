"""Hold the ports of a powered-off node without responding, in a lab that has no network namespaces.

On loopback, a connection to a missing process is refused, which shows other nodes that the host is up. A failed host
sends nothing. This process simulates that by binding the node's ports and never responding.

    python -m fofoca_cli.lab.blackhole HOST PORT...
"""

import signal
import socket
import sys
import time

BIND_TIMEOUT_S = 5.0
RETRY_S = 0.02


def bind_when_free(kind: socket.SocketKind, host: str, port: int) -> socket.socket:
    """Bind a port as soon as it is free."""
    bound = socket.socket(socket.AF_INET, kind)
    bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    deadline = time.monotonic() + BIND_TIMEOUT_S
    while True:
        try:
            bound.bind((host, port))
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(RETRY_S)
        else:
            return bound


def main(host: str, ports: list[int]) -> None:
    """Hold the ports until killed. The kernel accepts connections, but they never receive a response."""
    sockets = []  # A socket without a reference would be closed.
    for port in ports:
        sockets.append(bind_when_free(socket.SOCK_DGRAM, host, port))
        listening = bind_when_free(socket.SOCK_STREAM, host, port)
        listening.listen(1)
        sockets.append(listening)
    signal.pause()


if __name__ == "__main__":
    main(sys.argv[1], [int(word) for word in sys.argv[2:]])

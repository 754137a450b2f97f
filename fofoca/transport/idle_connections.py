"""Keep TLS connections open for a moment, because a handshake costs more than most requests."""

import os
import socket
import ssl
import time
from collections import deque

IDLE_S_MAX = 1.0
"""Far below any server's keep-alive time, so that a server does not close a connection while a request is under way."""
COUNT_MAX = 4


class IdleConnections:
    """The connections to one agent that are between requests. Threads can share an instance."""

    def __init__(self) -> None:
        self._idle: deque[tuple[socket.socket, float, int]] = deque()

    def put(self, connection: socket.socket) -> None:
        if len(self._idle) < COUNT_MAX:
            self._idle.append((connection, time.monotonic(), os.getpid()))
        else:
            connection.close()

    def take(self) -> socket.socket | None:
        """Remove and return a connection that can carry another request, if there is one."""
        while True:
            try:
                connection, since_s, pid = self._idle.pop()
            except IndexError:
                return None
            # A forked process must leave the connection to its parent.
            if pid == os.getpid() and time.monotonic() - since_s < IDLE_S_MAX and _is_open(connection):
                return connection
            connection.close()

    def __del__(self) -> None:
        for connection, _, _ in self._idle:
            connection.close()


def _is_open(connection: socket.socket) -> bool:
    connection.setblocking(False)
    try:
        connection.recv(1)
    except OSError as error:
        return isinstance(error, ssl.SSLWantReadError)
    return False

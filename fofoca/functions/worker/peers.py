"""Copy archives of results directly between warm workers, over TLS 1.3.

Both sides present the certificate of their client, and trust no other. The receiver then sends a name, and gets the
file's size and content.
"""

import os
import socket
import sys
import threading
from contextlib import contextmanager, suppress
from functools import cache
lazy import ssl
lazy from collections.abc import Iterator

from .layout import CHUNK_BYTES, OBJECTS, OFFSET_BYTES, path_of

CONNECT_TIMEOUT_S = 3.0
STALL_TIMEOUT_S = 15.0
NAME_BYTES = 64
CONNECTIONS_MAX = 64


@cache
def _context(identity: str, is_server: bool) -> ssl.SSLContext:
    """Return the settings for a certificate with its key. Raises OSError, or ImportError if Python lacks `ssl`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    with piped(identity) as certificate, piped(identity) as key:
        context.load_cert_chain(certificate, key)
    context.load_verify_locations(cadata=identity)
    return context


@contextmanager
def piped(text: str) -> Iterator[str]:
    """Yield a path from which a short text can be read once, so that a key is never written to a disk.

    Some of conda's builds of Python lack os.memfd_create.
    """
    reader, writer = os.pipe()
    with open(reader, "rb"):
        with open(writer, "w") as file:
            print(text, file=file)
        yield f"/proc/self/fd/{reader}"


def _secure(connection: socket.socket, identity: str, *, is_server: bool) -> ssl.SSLSocket:
    connection.settimeout(STALL_TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return _context(identity, is_server).wrap_socket(connection, server_side=is_server)


def listen(address: str) -> socket.socket | None:
    """Return a listening socket, or None if the task cannot have one. Results then pass through the agents."""
    try:
        return socket.create_server((address, 0), family=socket.AF_INET6 if ":" in address else socket.AF_INET)
    except OSError as error:
        print(f"Cannot accept other workers at {address}: {error}", file=sys.__stderr__)
        return None


def serve(listener: socket.socket, identity: str) -> None:
    """Send archives to other workers until the process exits."""
    slots = threading.Semaphore(CONNECTIONS_MAX)

    def send(connection: socket.socket) -> None:
        try:
            with connection, _secure(connection, identity, is_server=True) as stream:
                name = os.path.basename(stream.recv(NAME_BYTES).decode())
                with open(path_of(f"{OBJECTS}/{name}"), "rb", buffering=0) as file:
                    stream.sendall(os.fstat(file.fileno()).st_size.to_bytes(OFFSET_BYTES, "big"))
                    buffer = memoryview(bytearray(CHUNK_BYTES // 4))
                    while count := file.readinto(buffer):
                        stream.sendall(buffer[:count])
        except (OSError, ImportError, ValueError) as error:
            print(f"Cannot send a result to another worker: {error}", file=sys.__stderr__)
        finally:
            slots.release()

    with suppress(OSError):  # The peers then receive the results through the agents.
        while slots.acquire():
            threading.Thread(target=send, args=(listener.accept()[0],), daemon=True).start()
    listener.close()


def fetch(name: str, peer: tuple[str, int], identity: str) -> bool:
    """Copy an archive from another worker. Return False on failure, which can leave a part of the file."""
    try:
        os.makedirs(path_of(OBJECTS), exist_ok=True)
        with (
            socket.create_connection(peer, CONNECT_TIMEOUT_S) as connection,
            _secure(connection, identity, is_server=False) as stream,
            open(path_of(f"{OBJECTS}/{name}"), "wb") as file,
        ):
            stream.sendall(name.encode())
            missing_bytes = int.from_bytes(stream.recv(OFFSET_BYTES), "big") or -1
            buffer = memoryview(bytearray(CHUNK_BYTES // 4))
            while missing_bytes:
                size_bytes, filled = min(len(buffer), missing_bytes), 0
                while filled < size_bytes and (count := stream.recv_into(buffer[filled:size_bytes])):
                    filled += count
                if filled != size_bytes:
                    raise ConnectionError("the peer has closed the connection")
                missing_bytes -= file.write(buffer[:filled])
    except (OSError, ImportError) as error:
        print(f"Cannot fetch a result from the worker at {peer[0]}: {error}", file=sys.__stderr__)
        return False
    return True

"""Create the TLS context and perform handshakes for users, on the same port that other nodes call.

The first bytes of a connection distinguish a node's call (which has its own encryption), a TLS handshake and plain
HTTP. encryption.py decides whether plain HTTP is allowed.
"""

import ssl
from pathlib import Path

import trio

from node.base.errors import InvalidConfig

HANDSHAKE = b"\x16\x03"
"""The first bytes of every TLS connection: a handshake record of version 3.x."""
HANDSHAKE_TIMEOUT_S = 10.0


def new_context() -> ssl.SSLContext:
    """Return a server's TLS context without a certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    return context


def server_context(cert: str, key: str) -> ssl.SSLContext:
    """Return the TLS context for a PEM certificate chain and its PEM key. Raises InvalidConfig."""
    context = new_context()
    for field, path in (("api.tls_cert", cert), ("api.tls_key", key)):
        try:
            content = Path(path).read_bytes()
        except OSError as error:
            raise InvalidConfig(field, path, f"The file cannot be read: {error.strerror}.") from None
        kind = "CERTIFICATE" if field == "api.tls_cert" else "PRIVATE KEY"
        if f"{kind}-----".encode() not in content:
            raise InvalidConfig(field, path, f"Use a PEM file that contains a {kind}, in plain ASCII.")
    try:
        context.load_cert_chain(cert, key, password=_no_password)
    except ssl.SSLError as error:
        if error.reason == "KEY_VALUES_MISMATCH":
            raise InvalidConfig("api.tls_key", key, f"The key does not match the certificate in {cert}.") from None
        reason = error.reason or str(error)
        raise InvalidConfig(
            "api.tls_cert", cert, f"The certificate cannot be loaded with api.tls_key ({key}): {reason}."
        ) from None
    return context


def _no_password() -> str:
    raise InvalidConfig("api.tls_key", "(not shown)", "Use a key without a passphrase.")


class PrefixedStream(trio.abc.Stream):
    """A stream that replays bytes that have already been read, and then reads from the underlying stream."""

    def __init__(self, stream: trio.SocketStream, prefix: bytes) -> None:
        self._stream = stream
        self._prefix = prefix

    async def receive_some(self, max_bytes: int | None = None) -> bytes | bytearray:
        if not self._prefix:
            return await self._stream.receive_some(max_bytes)
        chunk = self._prefix if max_bytes is None else self._prefix[:max_bytes]
        self._prefix = self._prefix[len(chunk) :]
        return chunk

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        await self._stream.send_all(data)

    async def wait_send_all_might_not_block(self) -> None:
        await self._stream.wait_send_all_might_not_block()

    async def aclose(self) -> None:
        await self._stream.aclose()


async def accept_tls(
    context: ssl.SSLContext, stream: trio.SocketStream, prefix: bytes
) -> trio.SSLStream[PrefixedStream]:
    """Perform the server handshake and return the TLS stream. Raises trio.BrokenResourceError or trio.TooSlowError."""
    secure = trio.SSLStream(PrefixedStream(stream, prefix), context, server_side=True, https_compatible=True)
    with trio.fail_after(HANDSHAKE_TIMEOUT_S):
        await secure.do_handshake()
    return secure

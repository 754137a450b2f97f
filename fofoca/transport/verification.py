"""Open TLS connections to agents, and verify each agent before it receives a token.

An agent is trusted if its certificate is from the authority that it proves for the token (see `authority.py`), or is
valid for its address according to the user's CA file or the host's trust store.

`ssl` is slow to import, so only a connection that needs TLS imports this module.
"""

import hmac
import re
import socket
import ssl
from collections.abc import Callable, Iterator

from fofoca.errors import InvalidArgument, PermissionDenied
from fofoca.transport import authority
from fofoca.transport.http_connection import BadResponse, Connection
from fofoca.transport.idle_connections import IdleConnections
from fofoca.transport.trust import client_tls_context

HANDSHAKE_TIMEOUT_S = 10.0
"""Longer than the timeout of a TCP connection, which the kernel accepts even while the agent is busy."""
AUTHORITY_BYTES_MAX = 64 * 1024
TOKEN = re.compile(r"fof1\.([\w-]+)\.([\w-]+)", re.ASCII)
END_OF_CERTIFICATE = "-----END CERTIFICATE-----\n"

Handshake = Callable[[ssl.SSLContext], ssl.SSLSocket]


class Verifier:
    """Verifies the agent at one address, and remembers the authority that it uses. Threads can share an instance.

    `connect` opens a TCP connection to the agent. `host_field` is the value of the `Host` header.
    """

    def __init__(
        self, connect: Callable[[], socket.socket], host: str, host_field: str, token: str | None, ca_file: str | None
    ) -> None:
        self._connect = connect
        self._host = host
        self._host_field = host_field
        self._token = token
        self._ca_file = ca_file
        self._context: ssl.SSLContext | None = None
        """The context that last verified the agent."""
        self.idle = IdleConnections()

    def secure(self, connection: socket.socket) -> ssl.SSLSocket:
        """Return a verified TLS connection. It takes the place of `connection`, which must be unused.

        Raises PermissionDenied if the agent's cluster did not issue the token, InvalidArgument for a bad CA file, and
        otherwise OSError.
        """
        unused = [connection]

        def handshake(context: ssl.SSLContext) -> ssl.SSLSocket:
            with unused.pop() if unused else self._connect() as plain:
                plain.settimeout(HANDSHAKE_TIMEOUT_S)
                return context.wrap_socket(plain, server_hostname=self._host)

        with connection:
            for context in self._contexts(handshake):
                try:
                    secured = handshake(context)
                except ssl.SSLCertVerificationError as error:
                    failure = error
                else:
                    self._context = context
                    return secured
        raise failure

    def _contexts(self, handshake: Handshake) -> Iterator[ssl.SSLContext]:
        """Yield the contexts that may verify the agent. The host's trust store is last, because it loads slowly."""
        if self._context is not None:
            yield self._context
        if self._ca_file:
            yield _file_context(self._ca_file)
        certificates = self._proved_authorities(handshake)
        # Each authority gets its own context, so that the client stops trusting a key once the agent has replaced it.
        yield from map(_cluster_context, certificates or ())
        if not self._ca_file:
            yield client_tls_context()
        if certificates is None:
            raise self._denial()

    def _proved_authorities(self, handshake: Handshake) -> list[str] | None:
        """Return the certificates of the cluster's authorities, [] if there are none, or None if they lack a proof."""
        parts = TOKEN.fullmatch(self._token or "")
        payload, mac = parts.groups() if parts else ("", "")
        with handshake(_unverified_context()) as unverified:
            connection = Connection(unverified)
            fields = {"Host": self._host_field, authority.PAYLOAD_HEADER: payload}
            connection.request("GET", authority.PATH, None, fields)
            try:
                response = connection.read_response()
                if authority.PROOFS_HEADER not in response.fields:
                    return []
                certificates = response.read(AUTHORITY_BYTES_MAX)
            except BadResponse as error:
                raise OSError(str(error)) from None
        expected = authority.proof_of(certificates, mac).encode()
        proofs = response.fields[authority.PROOFS_HEADER].encode().split(b",")
        # Anyone can compute the proof for an empty MAC.
        if not mac or not any(hmac.compare_digest(proof, expected) for proof in proofs):
            return None
        return [text + END_OF_CERTIFICATE for text in certificates.decode().split(END_OF_CERTIFICATE)[:-1]]

    def _denial(self) -> PermissionDenied:
        if self._token:
            detail = (
                f"The token was not sent to {self._host_field}, because it was not signed with that cluster's key. "
                "Check the address, and that you copied the whole token. Otherwise ask an administrator for a new one."
            )
        else:
            detail = (
                f"Cannot verify the cluster at {self._host_field} without a token. Run `fofoca login`, or set "
                "FOFOCA_TOKEN. An administrator creates a token with `fofoca token create NAME`."
            )
        return PermissionDenied(401, {"type": "urn:fofoca:problem:bad-token", "status": 401, "detail": detail})


def _cluster_context(certificate: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # The authority signs only for the cluster's agents, which cannot know their addresses behind NAT or a tunnel.
    context.check_hostname = False
    context.load_verify_locations(cadata=certificate)
    return context


def _unverified_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


def _file_context(ca_file: str) -> ssl.SSLContext:
    try:
        return client_tls_context(ca_file)
    except OSError as error:
        if isinstance(error, ssl.SSLError):
            reason = "contains no certificates"
        else:
            reason = f"cannot be read: {error.strerror}"
        raise InvalidArgument(
            "ca-file", ca_file, f"The file {reason}. Use a PEM file with the CA certificates to trust."
        ) from None

"""A client for etcd's JSON gateway (3.4.17 and newer), with the operations that the ledger needs.

The client manages connections, failover between members, TLS and the user's session. It has no ledger logic. Requests
have the gateway's form (etcd.io/docs/v3.4/dev-guide/api_grpc_gateway), with keys and values as bytes. The frequent
calls to a managed etcd use gRPC instead.
"""

import base64
import ssl
from collections.abc import Mapping, Sequence
from typing import Any, Self

import msgspec
import trio

from fofoca.transport.trust import client_tls_context
from node.ledger.etcd.connection import EtcdConnectionPool, GrpcError
from node.ledger.etcd.messages import CALLS
from node.ledger.protocol import LedgerError
lazy from node.ledger.etcd.grpc import GrpcConnections

REQUEST_TIMEOUT_S = 5.0
BAD_REQUEST = 3  # gRPC's INVALID_ARGUMENT; all codes: grpc.io/docs/guides/status-codes
RESOURCE_EXHAUSTED = 8
FAILED_PRECONDITION = 9  # FAILED_PRECONDITION, from a learner since etcd 3.6
UNAVAILABLE = 14
UNAUTHENTICATED = 16
AUTH_ERROR_TEXTS = ("auth", "user name is empty")
"""Substrings of etcd's authentication errors, many of which have the code for a bad request."""

AUTH_DISABLED_TEXT = "authentication is not enabled"
FULL_ADVICE = ". If this lasts, an operator must raise ledger.member_quota_bytes"
LOGINS_MAX = 3
"""Maximum number of logins per call. A change to any etcd user invalidates all sessions."""

Body = Mapping[str, Any]

_encode = msgspec.json.Encoder().encode


class EtcdError(LedgerError):
    """etcd returned an error or did not respond. Without a response, the call may or may not have executed."""

    def __init__(self, text: str, code: int = UNAVAILABLE) -> None:
        super().__init__(text, code)
        self.text = text
        self.code = code

    def __str__(self) -> str:
        return self.text


class EtcdAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The URLs and credentials of an etcd cluster. The paths refer to PEM files and are "" if unused."""

    urls: tuple[str, ...]
    ca_file: str = ""
    cert_file: str = ""
    key_file: str = ""
    user: str = ""
    password: str = ""
    cluster: str = ""
    """The ID of an etcd that the cluster's own hosts run. It stays the same when the members change."""


class EtcdClient:
    """A client for one etcd cluster. It uses the member that responded last, and fails over to the others."""

    def __init__(self, access: EtcdAccess) -> None:
        self._access = access
        self._urls = [url.rstrip("/") for url in access.urls]
        self._token: str | None = None
        """The session token, or "" if etcd requires none."""

        self.timeout_s = REQUEST_TIMEOUT_S
        self.member_failures = 0
        """How often a call was repeated on another member. The failed member may have executed it."""
        gateway_tls = _tls(access)
        grpc_tls = _tls(access)  # a separate context, because gRPC sets its ALPN protocol to HTTP/2
        self._tls = gateway_tls, grpc_tls
        self._connections = EtcdConnectionPool(gateway_tls)
        self._grpc: GrpcConnections | None = None
        """An external etcd may be reachable only through its gateway."""
        if access.cluster:
            self._grpc = GrpcConnections(grpc_tls)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        await self.close()

    @property
    def cluster(self) -> str:
        """The ID of the managed etcd that this client connects to, or ""."""
        return self._access.cluster

    def update_access(self, access: EtcdAccess) -> None:
        """Switch to the members in `access`, and reload the certificate files. Raises OSError if loading fails."""
        self._access = access
        urls = [url.rstrip("/") for url in access.urls]
        self._urls = sorted(urls, key=lambda url: url != self._urls[0])  # The member in use stays first.
        self.reload_certificates()

    def reload_certificates(self) -> None:
        """Read the certificate files again. Raises OSError."""
        for context in filter(None, self._tls):
            _load_certificates(context, self._access)

    async def call(self, path: str, body: Body, member_timeout_s: float | None = None) -> dict[str, Any]:
        """Execute a gateway call. Raises EtcdError if no member is known to have executed it."""
        for _ in range(LOGINS_MAX):
            if self._access.user and self._token is None:
                await self._log_in()
            try:
                return await self._call_any_member(path, body, member_timeout_s)
            except EtcdError as error:
                if not self._access.user or error.code != UNAUTHENTICATED:
                    raise
                self._token = None
                last_error = error
        raise last_error

    async def close(self) -> None:
        await self._connections.close()
        if self._grpc is not None:
            self._grpc.close()

    async def _log_in(self) -> None:
        access = self._access
        try:
            response = await self._call_any_member(
                "/v3/auth/authenticate", {"name": access.user, "password": access.password}
            )
        except EtcdError as error:
            if AUTH_DISABLED_TEXT not in error.text:
                raise
            response = {}
        self._token = str(response.get("token", ""))

    async def _call_any_member(self, path: str, body: Body, timeout_s: float | None = None) -> dict[str, Any]:
        """Try each member in turn until one is reachable. Callers must ensure that the call is safe to repeat."""
        last_error = EtcdError("no etcd is configured")
        for _ in range(len(self._urls)):
            url = self._urls[0]
            try:
                return await self._call_member(url, path, body, timeout_s or self.timeout_s)
            except EtcdError as error:
                if error.code not in (UNAVAILABLE, FAILED_PRECONDITION):
                    raise
                last_error = error
            self.member_failures += 1
            if self._urls[0] == url:  # A concurrent call may have moved on already.
                self._urls.append(self._urls.pop(0))
        raise last_error

    async def _call_member(self, url: str, path: str, body: Body, timeout_s: float) -> dict[str, Any]:
        fields = {"authorization": self._token} if self._token else {}
        try:
            with trio.fail_after(timeout_s):
                if self._grpc is not None and path in CALLS:
                    return await self._grpc.call(url, CALLS[path], body)
                status, response = await self._connections.post(url, path, _encode(body), fields)
            document = msgspec.json.decode(response)
        except GrpcError as error:
            advice = FULL_ADVICE if "space exceeded" in str(error) else ""
            raise EtcdError(f"etcd at {url}: {error}{advice}", error.code) from error
        except (OSError, ValueError, trio.TooSlowError) as error:
            if isinstance(error, trio.TooSlowError):
                reason = "timed out"
            else:
                reason = str(error) or type(error).__name__
            raise EtcdError(f"etcd at {url}: {reason}") from error
        if status != 200 or not isinstance(document, dict) or "error" in document:
            raise _error_of(url, status, document)
        return document


def _error_of(url: str, status: int, document: Any) -> EtcdError:
    body = document if isinstance(document, dict) else {}
    # The error of a streaming call, such as a keep-alive, is nested one level deeper.
    inner = body["error"] if isinstance(body.get("error"), dict) else body
    text = inner.get("message") or inner.get("error") or f"status {status}"
    code = inner.get("code", inner.get("grpc_code", UNAVAILABLE))
    if code == BAD_REQUEST and any(word in str(text) for word in AUTH_ERROR_TEXTS):
        code = UNAUTHENTICATED
    return EtcdError(f"etcd at {url}: {text}", code if isinstance(code, int) else UNAVAILABLE)


def _tls(access: EtcdAccess) -> ssl.SSLContext | None:
    if not any(url.startswith("https:") for url in access.urls):
        return None
    context = client_tls_context(access.ca_file or None)
    _load_certificates(context, access)
    return context


def _load_certificates(context: ssl.SSLContext, access: EtcdAccess) -> None:
    if access.ca_file:
        context.load_verify_locations(access.ca_file)
    if access.cert_file:
        context.load_cert_chain(access.cert_file, access.key_file or None)


# --- Request and response helpers


def data(response: Body, name: str) -> bytes:
    """Return a bytes field of a response. The gateway uses base64, and etcd omits empty fields."""
    value: bytes | str = response.get(name, b"")
    return value if isinstance(value, bytes) else base64.b64decode(value)


def after_prefix(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`, or b"" if there is none."""
    prefix = prefix.rstrip(b"\xff")
    if not prefix:
        return b""
    return prefix[:-1] + bytes([prefix[-1] + 1])


def put(key: bytes, value: bytes, lease: str = "") -> Body:
    """Return an operation that sets a key, attached to `lease` if one is given."""
    request: dict[str, bytes | str] = {"key": key, "value": value}
    if lease:
        request["lease"] = lease
    return {"requestPut": request}


def delete(key: bytes, end: bytes = b"") -> Body:
    """Return an operation that deletes a key, or the range from it up to but excluding `end`."""
    request = {"key": key}
    if end:
        request["range_end"] = end
    return {"requestDeleteRange": request}


def get(key: bytes) -> Body:
    """Return an operation that reads a key."""
    return {"requestRange": {"key": key}}


def get_first(prefix: bytes) -> Body:
    """Return an operation that reads the first key with a prefix."""
    return {"requestRange": {"key": prefix, "range_end": after_prefix(prefix), "limit": "1"}}


def is_value(key: bytes, value: bytes | None) -> Body:
    """Return the condition that a key has `value`, or does not exist if `value` is None."""
    if value is None:
        return {"key": key, "result": "EQUAL", "target": "CREATE", "create_revision": "0"}
    return {"key": key, "result": "EQUAL", "target": "VALUE", "value": value}


async def transact(
    etcd: EtcdClient,
    conditions: Sequence[Body],
    then: Sequence[Body],
    otherwise: Sequence[Body] = (),
    member_timeout_s: float | None = None,
) -> tuple[bool, list[bytes | None]]:
    """Execute a transaction.

    Return whether the conditions held, and the value of each read (None for a missing key).
    """
    body = {"compare": list(conditions), "success": list(then), "failure": list(otherwise)}
    response = await etcd.call("/v3/kv/txn", body, member_timeout_s)
    values: list[bytes | None] = []
    for result in response.get("responses", ()):
        if "response_range" in result:
            rows = result["response_range"].get("kvs", ())
            values.append(data(rows[0], "value") if rows else None)
    return bool(response.get("succeeded", False)), values

"""The HTTP client that `Client`, the command line and the lab use to call an agent over TCP or a Unix socket.

This module imports very little, because importing an HTTP library takes longer than submitting a job. It handles URLs,
tokens and problem documents (RFC 9457), and is independent of jobs and nodes.

`Agents` holds an ordered list of node addresses. Any node can serve any request, so a request goes to the first address
that accepts a connection. A request is never executed twice: the client tries the next address only if it has sent
nothing yet.

A connection to another machine always uses TLS, also if its address begins with `http://`.
"""

import json
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol, cast
lazy import ssl
lazy from http import HTTPStatus
lazy from urllib.parse import urlsplit

from fofoca.api import READ_TIMEOUT_S, Request, target
from fofoca.errors import AgentUnreachable, ApiProblem, InvalidArgument, NoAgent, PermissionDenied
from fofoca.routes import ResponseApi
from fofoca.transport.http_connection import BadResponse, Connection, Response
from fofoca.transport.json_body import encode_body
from fofoca.warning_kinds import WarningText, relayed
lazy from fofoca.transport.verification import Verifier

DEFAULT_PORT = 8642
CONNECT_TIMEOUT_S = 3.0
RESPONSE_BYTES_MAX = 256 * 1024 * 1024
CHUNK_BYTES = 256 * 1024
CONSENT_HEADER = "x-fofoca-consent"
"""The request header that lists the codes of the risks that the user accepts, and `ask` if the user can be asked."""
HISTORY_HEADER = "x-fofoca-history"
"""Sentences that describe the expired or unreachable jobs which a response lacks."""
TRUNCATED_HEADER = "x-fofoca-truncated"
"""The submission time up to which a response without pages omits archived jobs."""
RISKS_HEADER = "x-fofoca-risks"
"""The response header that lists the codes of the warnings about a change's effects."""
WARNINGS_HEADER = "x-fofoca-warnings"
"""The response header that has the warnings as a JSON array, if the body is an array and so has no field for them."""
JSON = {"Content-Type": "application/json"}
BYTES = {"Content-Type": "application/octet-stream"}


class AgentAddress(NamedTuple):
    """The address of an agent's API. Exactly one of `socket_path` and `host` is set."""

    label: str
    """The address as the user wrote it."""
    host: str = ""
    port: int = 0
    socket_path: str = ""
    tls: bool = False
    """Whether the address begins with `https://`, so that even a connection within this machine uses TLS."""

    @property
    def host_field(self) -> str:
        """The value of the `Host` header."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


VerifierKey = tuple[AgentAddress, str | None, str | None]
"""An address, with the token and the CA file that verify it."""
Verifiers = dict[VerifierKey, "Verifier"]


class ApiResponse[Decoded = object](NamedTuple):
    """A complete response from an agent."""

    status: int
    headers: Mapping[str, str]  # lowercase names
    body: bytes

    def json(self) -> Decoded:
        document: Decoded = json.loads(self.body)
        return document

    def risk_warnings(self) -> list[str]:
        """Return the warnings that RISKS_HEADER or WARNINGS_HEADER announces. In a document, they are the last ones."""
        codes = self.headers.get(RISKS_HEADER)
        warnings: list[str] = json.loads(self.headers.get(WARNINGS_HEADER, "[]"))
        if not codes:
            return warnings
        all_warnings: list[str] = json.loads(self.body)["warnings"]
        risk_count = len(codes.split(","))
        return all_warnings[-risk_count:]

    @property
    def missing(self) -> str:
        """The comma-separated names of the nodes whose data is missing from the response."""
        return self.headers.get("x-fofoca-missing", "")

    @property
    def sleeping(self) -> str:
        """The comma-separated names of the sleeping hosts whose data is missing from the response."""
        return self.headers.get("x-fofoca-asleep", "")


class RiskPrompt(Protocol):
    """The user interface for operations that can lose or corrupt data."""

    def consent(self) -> list[str]:
        """Return the values of CONSENT_HEADER."""

    def can_ask(self) -> bool:
        """Return whether a person can answer."""

    def ask(self, question: str) -> bool:
        """Return the answer to a question that has no default."""

    def confirm(self, dangers: Sequence[str]) -> None:
        """Ask whether to continue, and raise an exception if the user declines."""

    def warn(self, warning: WarningText) -> None:
        """Show a warning about an operation that was performed."""


def url_of(text: str) -> str:
    """Complete an agent's address to a URL. It may be abbreviated as `n1`, `n1:8642`, `fd77::1` or a socket path."""
    text = text.strip()
    if text and "://" not in text:
        is_bare_ipv6 = text.count(":") > 1 and not text.startswith("[")
        if text.startswith("/"):
            text = f"unix://{text}"
        elif is_bare_ipv6:
            text = f"http://[{text}]"
        else:
            text = f"http://{text}"
    return text.rstrip("/")


def parse_address(text: str) -> AgentAddress:
    """Parse `[http[s]://]HOST[:PORT]` or `unix:///PATH`. Raises InvalidArgument if the address is malformed."""
    parts = urlsplit(url_of(text))
    if parts.scheme == "unix" and parts.path and not parts.netloc:
        return AgentAddress(label=text, socket_path=parts.path)
    try:
        host = parts.hostname
        port = parts.port
    except ValueError:
        host = None
        port = None
    if parts.scheme not in ("http", "https") or not host or parts.path not in ("", "/"):
        raise InvalidArgument("node-api", text, "Use an agent address of the form http[s]://HOST:PORT or unix:///PATH.")
    return AgentAddress(label=text, host=host, port=port or DEFAULT_PORT, tls=parts.scheme == "https")


def is_local(own_address: str, peer_address: str) -> bool:
    """Return whether a TCP connection between these IP addresses stays within this machine."""
    return peer_address == own_address or peer_address.removeprefix("::ffff:").startswith("127.")


def _connect(address: AgentAddress, secure: Callable[[AgentAddress, socket.socket], socket.socket]) -> socket.socket:
    if address.socket_path:
        if not hasattr(socket, "AF_UNIX"):
            raise OSError("this system has no Unix sockets")
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            sock.settimeout(CONNECT_TIMEOUT_S)
            sock.connect(address.socket_path)
        except OSError:
            sock.close()
            raise
        return sock
    return secure(address, _connect_tcp(address))


def _connect_tcp(address: AgentAddress) -> socket.socket:
    sock = socket.create_connection((address.host, address.port), CONNECT_TIMEOUT_S)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return sock


def _has_tls(sock: object) -> bool:
    return hasattr(sock, "context")  # `ssl` is slow to import.


class Agents(ResponseApi):
    """An API client that sends each request to the first reachable agent of a cluster.

    `ca_file` contains the CA certificates to trust instead of the host's. `advice` is added to the error message if no
    agent is reachable. With `allows_plain_text`, only `https://` uses TLS, so requests must have their own encryption.
    """

    def __init__(
        self,
        addresses: Iterable[AgentAddress],
        token: str | None,
        ca_file: str | None = None,
        advice: str = "",
        *,
        allows_plain_text: bool = False,
    ) -> None:
        self.addresses = tuple(addresses)
        self._advice = advice
        self._ca_file = ca_file
        self._token = token and token.strip()  # a token read from a file often ends in a newline
        if self._token and not (self._token.isascii() and self._token.isprintable()):
            advice = "It has a line break or a character such as a typographic quote. Copy only the token itself."
            raise InvalidArgument("token", "...", advice)
        self._allows_plain_text = allows_plain_text
        self.verifiers: Verifiers = {}
        """The state of the TLS connections, which clients can share."""
        self.risk_prompt: RiskPrompt | None = None
        self.accepted_risks: Sequence[str] = ()
        """The codes of the risks that a client without a prompt accepts."""

    def with_token(self, token: str) -> Agents:
        """Return a client that uses the same addresses with another token."""
        return Agents(self.addresses, token, self._ca_file, self._advice)

    def with_addresses(self, addresses: Iterable[AgentAddress]) -> Agents:
        """Return a client that uses the same credentials with other addresses."""
        agents = Agents(addresses, self._token, self._ca_file, self._advice)
        agents.verifiers = self.verifiers
        agents.risk_prompt = self.risk_prompt
        agents.accepted_risks = self.accepted_risks
        return agents

    @property
    def authorization(self) -> dict[str, str]:
        """The header that carries the token, if there is one."""
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    def probe(self, address: AgentAddress) -> tuple[str, ssl.SSLContext | None]:
        """Connect to a TCP address, and return the host and the TLS context with which another client can connect.

        Without TLS, the host is an IP address, because a name could later resolve to another machine. This call blocks.
        Raises NoAgent or PermissionDenied.
        """
        sock, _ = self.with_addresses([address])._open([address])
        with sock:
            context = getattr(sock, "context", None)
            return (address.host if context else sock.getpeername()[0]), context

    def _secure(self, address: AgentAddress, sock: socket.socket) -> socket.socket:
        """Replace a new TCP connection with a verified TLS connection, unless it needs none."""
        if not address.tls and (self._allows_plain_text or is_local(sock.getsockname()[0], sock.getpeername()[0])):
            return sock
        new = Verifier(lambda: _connect_tcp(address), address.host, address.host_field, self._token, self._ca_file)
        return self.verifiers.setdefault(self._key(address), new).secure(sock)

    def _key(self, address: AgentAddress) -> VerifierKey:
        return address, self._token, self._ca_file

    def get(self, path: str, *, read_timeout_s: float = READ_TIMEOUT_S, **query: Any) -> ApiResponse:
        return self._request("GET", target(path, query), None, read_timeout_s, {})

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        headers: Mapping[str, str] | None = None,
        read_timeout_s: float = READ_TIMEOUT_S,
    ) -> ApiResponse:
        content = None
        fields = dict(headers or {})
        if body is not None:
            content = encode_body(body)
            fields = JSON | fields
        if self.risk_prompt is None or method == "GET":
            return self._request(method, path, content, read_timeout_s, fields)
        return self._request_with_consent(method, path, content, read_timeout_s, fields)

    def _request_with_consent(
        self, method: str, path: str, body: Any, read_timeout_s: float, headers: dict[str, str]
    ) -> ApiResponse:
        """Send a request, and repeat it if the agent requires a confirmation and the user gives it."""
        prompt = self.risk_prompt
        assert prompt is not None
        consent = prompt.consent()
        while True:
            try:
                with_consent = {**headers, CONSENT_HEADER: ",".join(consent)} if consent else headers
                response = self._request(method, path, body, read_timeout_s, with_consent)
                break
            except ApiProblem as problem:
                if problem.code != "confirmation-required":
                    raise
                risk_codes = problem.document["warning_codes"]
                if set(risk_codes) <= set(consent):
                    raise
                prompt.confirm(problem.document["warnings"])
                consent += risk_codes
        for warning in response.risk_warnings():
            prompt.warn(relayed(warning))
        return response

    def post_bytes[Decoded](self, request: Request[Decoded], body: bytes) -> ApiResponse[Decoded]:
        return self._request("POST", request.target, body, READ_TIMEOUT_S, BYTES)

    def put_stream[Decoded](
        self, request: Request[Decoded], chunks: Iterable[bytes], read_timeout_s: float
    ) -> ApiResponse[Decoded]:
        """Send a body of unknown length with chunked transfer encoding."""
        return self._request("PUT", request.target, chunks, read_timeout_s, BYTES)

    def get_stream(self, request: Request, read_timeout_s: float) -> Iterator[bytes]:
        """Yield the response body in chunks of at most CHUNK_BYTES.

        If the agent returns an error, ApiProblem is raised before the first chunk.
        """
        yield from self._stream("GET", request.target, None, read_timeout_s, {})

    def get_sized_stream(
        self, request: Request, read_timeout_s: float, on_length: Callable[[int], None]
    ) -> Iterator[bytes]:
        """Like `get_stream`, but first pass the body's length in bytes to `on_length`, or 0 if it is unknown."""
        yield from self._stream(
            method="GET", path=request.target, body=None, read_timeout_s=read_timeout_s, headers={}, on_length=on_length
        )

    def post_stream(self, request: Request, read_timeout_s: float) -> Iterator[bytes]:
        """Post a JSON body and yield the response body in chunks as they arrive.

        If the agent returns an error, ApiProblem is raised before the first chunk.
        """
        yield from self._stream("POST", request.target, encode_body(request.body), read_timeout_s, JSON)

    def _stream(
        self,
        method: str,
        path: str,
        body: Any,
        read_timeout_s: float,
        headers: dict[str, str],
        on_length: Callable[[int], None] = lambda _: None,
    ) -> Iterator[bytes]:
        connection, response, address = self._send(method, path, body, read_timeout_s, headers)
        try:
            if response.status >= 400:
                raise problem_of(response.status, response.read(RESPONSE_BYTES_MAX))
            on_length(int(response.fields.get("content-length", 0)))
            while chunk := response.read_some(CHUNK_BYTES):
                yield chunk
        except (OSError, BadResponse) as error:
            raise AgentUnreachable(address.label, f"the connection was lost ({_describe_error(error)})") from error
        finally:
            connection.close()

    def _request(
        self, method: str, path: str, body: Any, read_timeout_s: float, headers: dict[str, str]
    ) -> ApiResponse[Any]:
        connection, response, address = self._send(method, path, body, read_timeout_s, headers)
        is_reusable = False
        try:
            data = response.read(RESPONSE_BYTES_MAX)
            # After an error, the agent may not have read the whole request.
            is_reusable = _has_tls(connection.socket) and response.keeps_alive and response.status < 400
        except (OSError, BadResponse) as error:
            raise AgentUnreachable(address.label, f"the connection was lost ({_describe_error(error)})") from error
        finally:
            if is_reusable:
                self.verifiers[self._key(address)].idle.put(cast(socket.socket, connection.socket))
            else:
                connection.close()
        if response.status >= 400:
            raise problem_of(response.status, data)
        return ApiResponse(response.status, response.fields, data)

    def _send(
        self, method: str, path: str, body: Any, read_timeout_s: float, headers: dict[str, str]
    ) -> tuple[Connection, Response, AgentAddress]:
        """Send a request. If the agent is still starting, try the following addresses before reporting that."""
        can_resend = body is None or isinstance(body, bytes)  # A streamed body can be read only once.
        sock, address = self._open(self.addresses)
        while True:
            connection, response = self._send_to(sock, address, (method, path, body), read_timeout_s, headers)
            if "fofoca-starting" not in response.fields or not can_resend:
                return connection, response, address
            try:
                sock, address = self._open(self._addresses_after(address))
            except NoAgent, PermissionDenied:
                return connection, response, address
            connection.close()

    def _addresses_after(self, address: AgentAddress) -> Sequence[AgentAddress]:
        """Return the addresses that follow the last occurrence of `address`."""
        last = max(index for index, candidate in enumerate(self.addresses) if candidate == address)
        return self.addresses[last + 1 :]

    def _send_to(
        self,
        sock: socket.socket,
        address: AgentAddress,
        request: tuple[str, str, Any],
        read_timeout_s: float,
        headers: dict[str, str],
    ) -> tuple[Connection, Response]:
        sock.settimeout(read_timeout_s)
        connection = Connection(sock)
        headers = {**headers, **self.authorization}
        if address.host:
            headers = {"Host": address.host_field, **headers}
        if _has_tls(sock):
            headers["Connection"] = "keep-alive"
        method, _, _ = request
        try:
            connection.request(*request, headers)
            return connection, connection.read_response()
        except TimeoutError as error:
            connection.close()
            raise AgentUnreachable(address.label, f"no response within {read_timeout_s:g} s", method) from error
        except (OSError, BadResponse) as error:
            connection.close()
            reason = f"the connection was lost ({_describe_error(error)})"
            raise AgentUnreachable(address.label, reason, method) from error
        except BaseException:
            connection.close()
            raise

    def _open(self, addresses: Iterable[AgentAddress]) -> tuple[socket.socket, AgentAddress]:
        failure: OSError | None = None
        denial: PermissionDenied | None = None
        for address in addresses:
            verifier = self.verifiers.get(self._key(address))
            idle = verifier.idle.take() if verifier else None
            try:
                return idle or _connect(address, self._secure), address
            except OSError as error:
                failure = error
            except PermissionDenied as error:  # The address may have passed to another cluster.
                denial = denial or error
        if denial is not None:
            raise denial
        labels = [address.label for address in self.addresses]
        tried = ", ".join(labels[:3])
        if len(labels) > 3:
            tried += ", ..."
        reason = _describe_error(failure) if failure else "no address is configured"
        if self._advice:
            reason = f"{reason.removesuffix('.')}. {self._advice}"
        raise NoAgent(tried, reason)


def iter_lines(chunks: Iterable[bytes]) -> Iterator[str]:
    """Yield the complete lines of a streamed response."""
    rest = b""
    for chunk in chunks:
        *lines, rest = (rest + chunk).split(b"\n")
        yield from (line.decode() for line in lines)


def problem_of(status: int, body: bytes) -> ApiProblem:
    try:
        document = json.loads(body)
    except ValueError:
        document = None
    if not isinstance(document, dict):
        document = {"title": _status_phrase(status)}
    return ApiProblem.of(status, document)


def _status_phrase(status: int) -> str:
    if status in set(HTTPStatus):
        return HTTPStatus(status).phrase
    return f"HTTP status {status}"


def _describe_error(error: Exception) -> str:
    """Describe a connection error. TLS errors are recognized by their attributes, because `ssl` is slow to import."""
    if isinstance(error, FileNotFoundError):
        return "no such socket"
    verify_message = getattr(error, "verify_message", "")
    if verify_message:
        return (
            f"its certificate is not trusted ({verify_message}). Set --ca-file or FOFOCA_CA_FILE to the CA certificate"
        )
    if getattr(error, "reason", "") == "WRONG_VERSION_NUMBER":
        return (
            "it does not use TLS, which protects your token. Ask an operator to upgrade the node to release 0.11. "
            "Until then, use a client of release 0.10, or an SSH tunnel with an address such as http://127.0.0.1:8642"
        )
    if getattr(error, "library", "") == "SSL":
        return f"TLS failed ({getattr(error, 'reason', '')}). Check that the address has the port of the agent's API"
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__

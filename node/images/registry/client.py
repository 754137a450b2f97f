"""A registry client for the OCI distribution protocol ("Pulling manifests" and "Pulling blobs").

The client handles connections, authentication, redirects and timeouts. It never contacts a host that an operator has
not allowed, and it does not interpret the content of images.
"""

import hashlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import aclosing, asynccontextmanager
from functools import partial
from math import inf

import msgspec
import trio
lazy import httpx

from fofoca.transport.trust import client_tls_context
from node.base import lab_hints, logs
from node.base.errors import first_message
from node.base.http import outbound
from node.base.plain_text import printable
from node.images.errors import FetchInterrupted, RegistryBusy
from node.images.reference import HUB, Origin, is_digest
from node.images.registry.allowed import AllowedRegistries, Registry
from node.images.registry.challenge import Challenge, basic, best_challenge
from node.images.registry.credential_helpers import Credentials, from_helper
from node.images.registry.errors import RegistryRefused, RegistryUnavailable

HUB_ADDRESS = "registry-1.docker.io"
MANIFEST_TYPES = (
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json,"
    " application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"
)
MANIFEST_BYTES_MAX = 4 << 20
ERROR_BYTES_MAX = 16 << 10
TOKEN_BYTES_MAX = 1 << 20
REDIRECTS_MAX = 10
PAUSE_S = 1.0
PAUSE_S_MAX = 60.0
TOKEN_LIFE_S = 60.0
TOKEN_LIFE_S_MAX = 3600.0
TOKEN_EXPIRY_MARGIN_S = 5.0
LOOKUP_TIMEOUT_S = 5.0
"""How long a host has to respond if a user waits, or if another endpoint can serve the request."""
UNREACHABLE_CACHE_S = 15.0
"""How long such requests skip a host after it was unreachable."""
HEAD_UNSUPPORTED_STATUSES = (400, 405, 501)

log = logs.get("registries")


class _RegistryEndpoint(msgspec.Struct, frozen=True):
    """An endpoint that serves a repository: the registry itself or one of its mirrors."""

    registry: Registry
    address: str
    repository: str
    timeout_s: float = inf
    """The time for each response to begin, if it is shorter than the usual timeouts."""

    def url(self, path: str) -> httpx.URL:
        scheme = "http" if self.registry.plain_http else "https"
        prefix = f"{self.repository}/" if self.repository else ""
        return httpx.URL(f"{scheme}://{self.address}/v2/{prefix}{path}")


class RegistryClient:
    def __init__(self, allowed: AllowedRegistries, node: str = "") -> None:
        """`node` is this node's name. Errors include it because other nodes may still be able to reach the registry."""
        self._allowed = allowed
        self.node_suffix = f" (from node {node})" if node else ""
        self.credential_helpers: Mapping[str, str] = {}
        """This node's credential helpers, by registry host."""
        self._clients: dict[tuple[str, str], tuple[Registry, httpx.AsyncClient]] = {}
        """The connection pools, by registry host and proxy."""
        self._tokens: dict[tuple[Registry, str], tuple[str, float]] = {}
        """The Authorization headers and their expiry times. A changed registry entry has none."""
        self._unreachable: dict[str, tuple[str, float]] = {}
        """The error and its time for each host whose latest request had no response."""

    async def close(self) -> None:
        for _, client in self._clients.values():
            await client.aclose()
        self._clients.clear()

    def is_allowed(self, origin: Origin) -> bool:
        return self._allowed.find(origin.host) is not None

    async def check(self, registry: Registry) -> None:
        """Verify that a registry accepts the credentials. Raises RegistryRefused or RegistryUnavailable."""
        endpoint = _RegistryEndpoint(registry, _address(registry), repository="")
        response = await retry_while_busy(partial(self._request, endpoint, "GET", path="", headers={}), 10.0)
        await response.aclose()

    async def digest(self, origin: Origin, tag: str) -> str:
        """Resolve a tag, with short timeouts."""
        headers = {"accept": MANIFEST_TYPES}
        async with self._open(origin, f"manifests/{tag}", headers, "HEAD", LOOKUP_TIMEOUT_S) as response:
            reported_digest = str(response.headers.get("docker-content-digest", ""))
            if is_digest(reported_digest):
                return reported_digest
        return "sha256:" + hashlib.sha256(await self.manifest(origin, tag)).hexdigest()

    async def manifest(self, origin: Origin, reference: str) -> bytes:
        """Return a manifest by tag or digest, unverified."""
        headers = {"accept": MANIFEST_TYPES}
        async with self._open(origin, f"manifests/{reference}", headers, "GET") as response:
            return await _read(response, MANIFEST_BYTES_MAX)

    async def blob(self, origin: Origin, digest: str, offset: int) -> AsyncIterator[bytes]:
        """Yield a blob from `offset` onward, unverified."""
        headers = {"accept-encoding": "identity"}
        if offset:
            headers["range"] = f"bytes={offset}-"
        async with self._open(origin, f"blobs/{digest}", headers, "GET") as response:
            # A registry that ignores the range sends the whole blob.
            bytes_to_skip = 0 if response.status_code == httpx.codes.PARTIAL_CONTENT else offset
            try:
                async for chunk in response.aiter_raw():
                    if len(chunk) > bytes_to_skip:
                        yield chunk[bytes_to_skip:]
                    bytes_to_skip = max(0, bytes_to_skip - len(chunk))
            except httpx.HTTPError as error:
                raise RegistryUnavailable(
                    f"The download from registry {origin.host} failed: {first_message(error)}."
                ) from error

    # --- requests

    @asynccontextmanager
    async def _open(
        self, origin: Origin, path: str, headers: Mapping[str, str], method: str, timeout_s: float = inf
    ) -> AsyncIterator[httpx.Response]:
        """Send a request to each mirror in turn, and then to the registry. Only the registry's error is raised."""
        *mirrors, registry = self._endpoints(origin, timeout_s)

        async def from_mirrors(endpoints: Iterable[_RegistryEndpoint]) -> httpx.Response | None:
            for endpoint in endpoints:
                try:
                    return await self._request(endpoint, method, path, headers)
                except (RegistryRefused, FetchInterrupted) as error:
                    log.info("request to a mirror failed", mirror=endpoint.address, what=path, why=str(error))
            return None

        response = await from_mirrors(self._with_mirror_timeout(mirror, path) for mirror in mirrors)
        try:
            response = response or await self._request(registry, method, path, headers)
        except RegistryUnavailable:
            # A slow mirror is the only source in a network that cannot reach the registry.
            if registry.address in self._unreachable:
                response = await from_mirrors(mirror for mirror in mirrors if mirror.address in self._unreachable)
            if response is None:
                raise
        try:
            yield response
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await response.aclose()

    def _with_mirror_timeout(self, mirror: _RegistryEndpoint, path: str) -> _RegistryEndpoint:
        if path.startswith("blobs/") and mirror.address not in self._unreachable:
            return mirror  # A caching mirror may download the whole layer before it responds.
        return msgspec.structs.replace(mirror, timeout_s=LOOKUP_TIMEOUT_S)

    def _endpoints(self, origin: Origin, timeout_s: float) -> Iterator[_RegistryEndpoint]:
        registry = self._allowed.find(origin.host)
        if registry is None:
            raise RegistryRefused(
                f"Registry {origin.host} is not allowed. An operator can run `fofoca registry allow {origin.host}`."
            )
        for mirror in registry.mirrors:
            host, slash, path = mirror.partition("/")
            repository = path + slash + origin.repository
            yield _RegistryEndpoint(self._allowed.find(host) or Registry(host), host, repository, timeout_s)
        yield _RegistryEndpoint(registry, _address(registry), origin.repository, timeout_s)

    async def _request(
        self, endpoint: _RegistryEndpoint, method: str, path: str, headers: Mapping[str, str]
    ) -> httpx.Response:
        """Send a request with authentication and redirects. Return the response with its body unread."""
        url = endpoint.url(path)
        response = await self._follow(endpoint, method, url, headers, self._token(endpoint))
        if response.status_code == httpx.codes.UNAUTHORIZED and response.url.netloc == url.netloc:
            async with aclosing(response):
                authorization = await self._authorize(endpoint, response)
            response = await self._follow(endpoint, method, url, headers, authorization)
        if response.is_success:
            return response
        async with aclosing(response):
            if method != "HEAD" or response.status_code not in HEAD_UNSUPPORTED_STATUSES:
                raise await self._refusal(endpoint, path, response)
        return await self._request(endpoint, "GET", path, headers)

    async def _follow(
        self,
        endpoint: _RegistryEndpoint,
        method: str,
        url: httpx.URL,
        headers: Mapping[str, str],
        authorization: str,
        form: dict[str, str] | None = None,
    ) -> httpx.Response:
        """Follow redirects. Only the first host receives `authorization` and `form`. Can raise RegistryBusy."""
        first_host = url.netloc
        credentials = {"authorization": authorization} if authorization else {}
        for _ in range(REDIRECTS_MAX):
            if url.netloc == first_host:
                response = await self._send(endpoint, method, url, {**headers, **credentials}, form)
            else:
                response = await self._send(endpoint, method, url, headers, None)
            delay_s = outbound.requested_delay_s(response)
            if delay_s is None and not response.has_redirect_location:
                return response
            await response.aclose()
            if delay_s is not None:
                reason = f"status {response.status_code} ({httpx.codes.get_reason_phrase(response.status_code)})"
                when = f"in {delay_s:.0f} s" if delay_s else "later"
                raise RegistryBusy(f"Registry {endpoint.address} is unavailable: {reason}. Try again {when}.", delay_s)
            url = url.join(response.headers["location"])
            _require_allowed(endpoint, url)
        raise RegistryUnavailable(f"Registry {endpoint.address} redirects more than {REDIRECTS_MAX} times.")

    async def _send(
        self,
        endpoint: _RegistryEndpoint,
        method: str,
        url: httpx.URL,
        headers: Mapping[str, str],
        form: dict[str, str] | None,
    ) -> httpx.Response:
        """Send one request. If the endpoint has a timeout, fail at once for a host that was just unreachable."""
        failure, failed_s = self._unreachable.get(endpoint.address, ("", -inf))
        if endpoint.timeout_s < inf and trio.current_time() < failed_s + UNREACHABLE_CACHE_S:
            raise RegistryUnavailable(failure)
        client = await self._client(endpoint.registry, outbound.proxy_for(url.scheme, url.host, url.port, os.environ))
        host = endpoint.registry.host
        failure = f"Registry {host} did not respond within {endpoint.timeout_s:g} s{self.node_suffix}."
        try:
            with trio.move_on_after(endpoint.timeout_s):
                response = await client.send(client.build_request(method, url, headers=headers, data=form), stream=True)
                self._unreachable.pop(endpoint.address, None)
                return response
        except httpx.HTTPError as error:
            reason = first_message(error)
            if "CERTIFICATE_VERIFY_FAILED" in reason:
                hint = f"To trust a private CA, run `fofoca registry allow {host} --registry-ca FILE`."
                raise RegistryRefused(f"Cannot verify the certificate of registry {host}: {reason}. {hint}") from error
            if "SSL" in reason:
                reason += f". If the registry uses plain HTTP, run `fofoca registry allow {host} --plain-http`"
            hint = "" if "SSL" in reason else lab_hints.connection_hint(url.host)
            failure = f"Cannot reach registry {host}{self.node_suffix}: {reason}.{hint}"
        if endpoint.timeout_s < inf or url.netloc == endpoint.url("").netloc:  # Lookups do not need a layer's host.
            self._unreachable[endpoint.address] = failure, trio.current_time()
        raise RegistryUnavailable(failure)

    async def _client(self, registry: Registry, proxy: str) -> httpx.AsyncClient:
        cached_registry, cached_client = self._clients.get((registry.host, proxy), (None, None))
        if cached_client is not None and cached_registry == registry:
            return cached_client
        context = client_tls_context()
        if registry.authorities:
            context.load_verify_locations(cadata=registry.certificates)
        try:
            client = outbound.open_client(context, proxy)
        except outbound.InvalidProxy as error:
            raise RegistryRefused(f"Cannot reach registry {registry.host}{self.node_suffix}: {error}.") from None
        self._clients[registry.host, proxy] = registry, client
        if cached_client is not None:
            await cached_client.aclose()
        return client

    # --- authentication

    def _token(self, endpoint: _RegistryEndpoint) -> str:
        token, until_s = self._tokens.get((endpoint.registry, endpoint.repository), ("", 0.0))
        return token if until_s > trio.current_time() else ""

    async def _authorize(self, endpoint: _RegistryEndpoint, response: httpx.Response) -> str:
        challenge = best_challenge(response.headers.get_list("www-authenticate"))
        if challenge is None:
            raise await self._refusal(endpoint, endpoint.repository, response)
        credentials = await self._credentials(endpoint)
        if challenge.scheme == "bearer":
            authorization, life_s = await self._bearer(endpoint, challenge, credentials)
        elif credentials is not None:
            authorization = basic(credentials.username, credentials.secret)
            life_s = TOKEN_LIFE_S_MAX
        else:
            raise await self._refusal(endpoint, endpoint.repository, response)
        now_s = trio.current_time()
        self._tokens = {key: (token, until_s) for key, (token, until_s) in self._tokens.items() if until_s > now_s}
        self._tokens[endpoint.registry, endpoint.repository] = authorization, now_s + life_s
        return authorization

    def _helper(self, endpoint: _RegistryEndpoint) -> str:
        """Return the credential helper for a request, or "". `check` has no repository, and tests the stored login."""
        if not endpoint.repository:
            return ""
        return self.credential_helpers.get(endpoint.registry.host, "")

    async def _credentials(self, endpoint: _RegistryEndpoint) -> Credentials | None:
        """Return the credentials from this node's helper, or else the cluster's stored login."""
        registry = endpoint.registry
        helper = self._helper(endpoint)
        if helper:
            credentials = await from_helper(helper, registry.host, self.node_suffix)
            if credentials is not None:
                return credentials
        if not registry.user:
            return None
        password = self._allowed.password(registry)
        if password is None:
            raise RegistryRefused(
                f"Cannot decrypt the password of {registry.user} for registry {registry.host}: its key is no "
                f"longer available. Run `fofoca registry login {registry.host}` again."
            )
        return Credentials(registry.user, password)

    async def _refusal(self, endpoint: _RegistryEndpoint, path: str, response: httpx.Response) -> RegistryRefused:
        return await _build_refusal(endpoint, path, response, self._helper(endpoint))

    async def _bearer(
        self, endpoint: _RegistryEndpoint, challenge: Challenge, credentials: Credentials | None
    ) -> tuple[str, float]:
        """Request a token from the challenge's realm, which must be an allowed host."""
        realm = httpx.URL(challenge.parameters.get("realm", ""))
        _require_allowed(endpoint, realm)
        # Some registries use their own scope names and require them in the token request.
        scopes = [challenge.parameters.get("scope", "")]
        if endpoint.repository:
            scopes.append(f"repository:{endpoint.repository}:pull")
        parameters = {"service": [challenge.parameters.get("service", "")], "scope": list(dict.fromkeys(scopes))}
        parameters = {key: list(filter(None, values)) for key, values in parameters.items()}
        if credentials is not None and credentials.is_identity_token:
            form = {key: " ".join(values) for key, values in parameters.items()}
            form |= {"grant_type": "refresh_token", "refresh_token": credentials.secret, "client_id": "fofoca"}
            response = await self._follow(endpoint, "POST", realm, {}, "", form)
        else:
            authorization = basic(credentials.username, credentials.secret) if credentials else ""
            response = await self._follow(endpoint, "GET", realm.copy_merge_params(parameters), {}, authorization)
        try:
            if not response.is_success:
                raise await self._refusal(endpoint, endpoint.repository, response)
            token = msgspec.json.decode(await _read(response, TOKEN_BYTES_MAX), type=_Token)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise RegistryRefused(
                f"Registry {endpoint.address}: {realm.host} did not return a valid token: {error}."
            ) from None
        finally:
            await response.aclose()
        life_s = max(0.0, min(token.expires_in or TOKEN_LIFE_S, TOKEN_LIFE_S_MAX) - TOKEN_EXPIRY_MARGIN_S)
        return f"Bearer {token.token or token.access_token or ''}", life_s


class _Token(msgspec.Struct):
    token: str | None = None
    access_token: str | None = None
    expires_in: float | None = None


class _RegistryErrorDetail(msgspec.Struct):
    message: str = ""
    code: str = ""


class _Errors(msgspec.Struct):
    errors: list[_RegistryErrorDetail]


def _address(registry: Registry) -> str:
    return HUB_ADDRESS if registry.host == HUB else registry.host


async def retry_while_busy[T](
    operation: Callable[[], Awaitable[T]], wait_s_max: float, progress: Callable[[], object] = lambda: None
) -> T:
    """Repeat an operation with backoff. Raises RegistryBusy if it would wait `wait_s_max` without `progress`."""
    waited_s = 0.0
    while True:
        previous_progress = progress()
        try:
            return await operation()
        except RegistryBusy as error:
            if progress() != previous_progress:
                waited_s = 0.0
            delay_s = max(min(PAUSE_S + waited_s, PAUSE_S_MAX), error.delay_s)
            waited_s += delay_s
            if waited_s > wait_s_max:
                raise
            log.info("waiting before retrying a registry request", why=str(error), delay_s=delay_s)
            await trio.sleep(delay_s)


def _require_allowed(endpoint: _RegistryEndpoint, target: httpx.URL) -> None:
    """Raise RegistryRefused unless the registry may redirect to `target`."""
    address = target.netloc.decode("ascii", "replace")
    base_url = endpoint.url("")
    secure = target.scheme == "https" or (endpoint.registry.plain_http and target.scheme == "http")
    if secure and (target.netloc == base_url.netloc or endpoint.registry.may_redirect_to(address)):
        return
    where = f"{target.scheme}://{address}"[:200]
    if not secure:
        raise RegistryRefused(
            f"Registry {endpoint.registry.host} redirects to {where}, which is not allowed because it does not use "
            "HTTPS."
        )
    raise RegistryRefused(
        f"Registry {endpoint.registry.host} redirects to {where}, which is not allowed. "
        f"An operator can run `fofoca registry allow {endpoint.registry.host} --beside {address[:200]}`."
    )


async def _build_refusal(
    endpoint: _RegistryEndpoint, path: str, response: httpx.Response, helper: str
) -> RegistryRefused:
    """Build the error for a rejected request, including the registry's own message if it has one."""
    host = endpoint.registry.host
    status = response.status_code
    try:
        errors = msgspec.json.decode(await _read(response, ERROR_BYTES_MAX), type=_Errors).errors
        detail = "; ".join(error.message or error.code for error in errors)[:300]
    except msgspec.DecodeError, UnicodeDecodeError, RegistryRefused, RegistryUnavailable:
        detail = ""
    detail = printable(detail) or f"status {status}"
    if status in (httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN):
        if helper:
            return RegistryRefused(f"Registry {host} denied access ({detail}). Check the credential helper {helper}.")
        login = f"as {endpoint.registry.user}" if endpoint.registry.user else "without credentials"
        return RegistryRefused(f"Registry {host} denied access {login} ({detail}). Run `fofoca registry login {host}`.")
    if status == httpx.codes.NOT_FOUND:
        _, _, tag_or_digest = path.rpartition("/")
        separator = "@" if ":" in tag_or_digest else ":"
        return RegistryRefused(f"Image {endpoint.repository}{separator}{tag_or_digest} not found in registry {host}.")
    return RegistryRefused(f"Registry {host} rejected the request for {endpoint.repository}/{path}: {detail}.")


async def _read(response: httpx.Response, bytes_max: int) -> bytes:
    content = bytearray()
    try:
        async for chunk in response.aiter_bytes():
            content += chunk
            if len(content) > bytes_max:
                raise RegistryRefused(f"The response from registry {response.url.host} exceeds {bytes_max} bytes.")
    except httpx.HTTPError as error:
        raise RegistryUnavailable(
            f"Cannot read the response from registry {response.url.host}: {first_message(error)}."
        ) from error
    return bytes(content)

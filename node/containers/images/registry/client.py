"""A client for registries, by the OCI distribution protocol ("Pulling manifests", "Pulling blobs").

Owns the connections, logins, redirects and time limits. Never calls a host that no operator allowed. Does not know what
is in an image.
"""

from __future__ import annotations

import hashlib
from collections.abc import AsyncIterator, Iterator, Mapping
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING

import msgspec
import trio

from node.base import logs
from node.base.http.trust import trusting
from node.base.lazy_module import lazy_module
from node.base.plain_text import printable
from node.containers.images.reference import HUB, Origin, is_digest
from node.containers.images.registry.allowed import AllowedRegistries, Registry
from node.containers.images.registry.challenge import Challenge, basic, best_challenge, retry_after_s
from node.containers.images.registry.errors import RegistryRefused, RegistryUnavailable

if TYPE_CHECKING:
    import httpx
else:
    httpx = lazy_module("httpx")

HUB_ADDRESS = "registry-1.docker.io"
MANIFEST_TYPES = (
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json,"
    " application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json"
)
MANIFEST_BYTES_MAX = 4 << 20
ERROR_BYTES_MAX = 16 << 10
STEPS_MAX = 12
"""The most intermediate answers to one request: logins, redirects, pauses."""
PAUSE_S, TOKEN_LIFE_S = 1.0, 60.0
TIMEOUT_S, READ_TIMEOUT_S = 10.0, 60.0
TOO_MANY, LATER = 429, (408, 429, 500, 502, 503, 504)

log = logs.get("registries")


class _Place(msgspec.Struct, frozen=True):
    """Where a repository can be read: the registry itself or a mirror of it."""

    registry: Registry
    address: str
    repository: str

    def url(self, path: str) -> httpx.URL:
        scheme = "http" if self.registry.plain_http else "https"
        return httpx.URL(f"{scheme}://{self.address}/v2/{f'{self.repository}/' if self.repository else ''}{path}")


class RegistryClient:
    def __init__(self, allowed: AllowedRegistries, node: str = "") -> None:
        """`node`: this node's name, for errors about registries that other nodes may still reach."""
        self._allowed = allowed
        self.asker = f" (from node {node})" if node else ""
        self._clients: dict[str, tuple[Registry, httpx.AsyncClient]] = {}
        self._tokens: dict[tuple[str, str], tuple[str, float]] = {}

    async def close(self) -> None:
        for _, client in self._clients.values():
            await client.aclose()
        self._clients.clear()

    def is_allowed(self, origin: Origin) -> bool:
        return self._allowed.find(origin.host) is not None

    async def check(self, registry: Registry) -> None:
        """Check that a registry accepts our login; RegistryRefused, RegistryUnavailable."""
        response = await self._ask(_Place(registry, _address(registry), ""), "GET", "", {}, patience_s=10.0)
        await response.aclose()

    async def digest(self, origin: Origin, tag: str, patience_s: float) -> str:
        async with self._opened(origin, f"manifests/{tag}", {"accept": MANIFEST_TYPES}, "HEAD", patience_s) as answer:
            told = str(answer.headers.get("docker-content-digest", ""))
            if is_digest(told):
                return told
        return "sha256:" + hashlib.sha256(await self.manifest(origin, tag, patience_s)).hexdigest()

    async def manifest(self, origin: Origin, reference: str, patience_s: float) -> bytes:
        """Return a manifest by tag or digest, not checked yet."""
        headers = {"accept": MANIFEST_TYPES}
        async with self._opened(origin, f"manifests/{reference}", headers, "GET", patience_s) as answer:
            return await _read(answer, MANIFEST_BYTES_MAX)

    async def blob(self, origin: Origin, digest: str, offset: int, patience_s: float) -> AsyncIterator[bytes]:
        """Yield a blob from an offset on, not checked yet."""
        headers = {"accept-encoding": "identity"} | ({"range": f"bytes={offset}-"} if offset else {})
        async with self._opened(origin, f"blobs/{digest}", headers, "GET", patience_s) as answer:
            skipped = 0 if answer.status_code == httpx.codes.PARTIAL_CONTENT else offset
            try:
                async for chunk in answer.aiter_raw():
                    if len(chunk) > skipped:
                        yield chunk[skipped:]
                    skipped = max(0, skipped - len(chunk))
            except httpx.HTTPError as error:
                raise RegistryUnavailable(f"The download from registry {origin.host} failed: {_why(error)}.") from error

    # --- one question

    @asynccontextmanager
    async def _opened(
        self, origin: Origin, path: str, headers: Mapping[str, str], method: str, patience_s: float
    ) -> AsyncIterator[httpx.Response]:
        """Ask the mirrors, then the registry itself, whose word is the last."""
        *mirrors, last = self._places(origin)
        response = None
        for place in mirrors:
            try:
                response = await self._ask(place, method, path, headers, patience_s=PAUSE_S)
                break
            except (RegistryRefused, RegistryUnavailable) as error:
                log.info("request to a mirror failed", mirror=place.address, what=path, why=str(error))
        response = response or await self._ask(last, method, path, headers, patience_s)
        try:
            yield response
        finally:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + 1):
                await response.aclose()

    def _places(self, origin: Origin) -> Iterator[_Place]:
        registry = self._allowed.find(origin.host)
        if registry is None:
            raise RegistryRefused(
                f"Registry {origin.host} is not allowed. An operator can run `fofoca registry allow {origin.host}`."
            )
        for mirror in registry.mirrors:
            host, slash, path = mirror.partition("/")
            yield _Place(self._allowed.find(host) or Registry(host), host, path + slash + origin.repository)
        yield _Place(registry, _address(registry), origin.repository)

    async def _ask(
        self, place: _Place, method: str, path: str, headers: Mapping[str, str], patience_s: float
    ) -> httpx.Response:
        """Return the answer, its body not read yet: after a login, behind redirects, and as soon as it has time."""
        url, until_s = place.url(path), trio.current_time() + patience_s
        authorization = self._token(place)
        asked = False
        for step in range(STEPS_MAX):
            own = url.netloc == place.url("").netloc
            sent = {**headers, "authorization": authorization} if authorization and own else dict(headers)
            response = await self._send(place.registry, method, url, sent)
            if response.is_success:
                return response
            try:
                if response.status_code == httpx.codes.UNAUTHORIZED and own and not asked:
                    asked, authorization = True, await self._authorize(place, response)
                elif response.has_redirect_location:
                    url = _followed(place, url, response)
                elif response.status_code in LATER:
                    await _pause(place, response, step, until_s)
                else:
                    raise await _refusal(place, path, response)
            finally:
                await response.aclose()
        raise RegistryUnavailable(f"Registry {place.address} sent no final response after {STEPS_MAX} requests.")

    async def _send(self, registry: Registry, method: str, url: httpx.URL, headers: dict[str, str]) -> httpx.Response:
        client = await self._client(registry)
        try:
            return await client.send(client.build_request(method, url, headers=headers), stream=True)
        except httpx.HTTPError as error:
            why, host = _why(error), registry.host
            if "CERTIFICATE_VERIFY_FAILED" in why:
                hint = f"To trust a private CA, run `fofoca registry allow {host} --registry-ca FILE`."
                raise RegistryRefused(f"Cannot verify the certificate of registry {host}: {why}. {hint}") from error
            if "SSL" in why:
                why += f". If the registry uses plain HTTP, run `fofoca registry allow {host} --plain-http`"
            raise RegistryUnavailable(f"Cannot reach registry {host}{self.asker}: {why}.") from error

    async def _client(self, registry: Registry) -> httpx.AsyncClient:
        known = self._clients.get(registry.host)
        if known is not None and known[0] == registry:
            return known[1]
        context = trusting()
        if registry.authorities:
            context.load_verify_locations(cadata=registry.certificates)
        client = httpx.AsyncClient(verify=context, timeout=httpx.Timeout(TIMEOUT_S, read=READ_TIMEOUT_S))
        self._clients[registry.host] = registry, client
        self._tokens = {key: token for key, token in self._tokens.items() if key[0] != _address(registry)}
        if known is not None:
            await known[1].aclose()
        return client

    # --- authentication

    def _token(self, place: _Place) -> str:
        token, until_s = self._tokens.get((place.address, place.repository), ("", 0.0))
        return token if until_s > trio.current_time() else ""

    async def _authorize(self, place: _Place, response: httpx.Response) -> str:
        challenge = best_challenge(response.headers.get_list("www-authenticate"))
        if challenge is None:
            raise await _refusal(place, place.repository, response)
        registry, life_s = place.registry, 3600.0
        login = ""
        if registry.user:
            password = self._allowed.password(registry)
            if password is None:
                raise RegistryRefused(
                    f"Cannot decrypt the password of {registry.user} for registry {registry.host}: its key is no "
                    f"longer available. Run `fofoca registry login {registry.host}` again."
                )
            login = basic(registry.user, password)
        if challenge.scheme == "bearer":
            login, life_s = await self._bearer(place, challenge, login)
        elif not login:
            raise await _refusal(place, place.repository, response)
        self._tokens[place.address, place.repository] = login, trio.current_time() + life_s
        return login

    async def _bearer(self, place: _Place, challenge: Challenge, login: str) -> tuple[str, float]:
        """Get a token from where the registry says, if it may say so."""
        realm = httpx.URL(challenge.parameters.get("realm", ""))
        _require_allowed(place, realm)
        # Some registries have a word of their own for what may be done, and want it back.
        scopes = [challenge.parameters.get("scope", ""), place.repository and f"repository:{place.repository}:pull"]
        asked = {"service": [challenge.parameters.get("service", "")], "scope": list(dict.fromkeys(scopes))}
        url = realm.copy_merge_params({key: list(filter(None, values)) for key, values in asked.items()})
        response = await self._send(place.registry, "GET", url, {"authorization": login} if login else {})
        try:
            if response.status_code in LATER:
                raise RegistryUnavailable(
                    f"Registry {place.address} is temporarily unable to issue a token (status {response.status_code})."
                )
            if not response.is_success:
                raise await _refusal(place, place.repository, response)
            token = msgspec.json.decode(await _read(response, ERROR_BYTES_MAX), type=_Token)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise RegistryRefused(
                f"Registry {place.address}: {realm.host} did not return a valid token: {error}."
            ) from None
        finally:
            await response.aclose()
        return f"Bearer {token.token or token.access_token}", max(0.0, min(token.expires_in, 3600.0) - 5.0)


class _Token(msgspec.Struct):
    token: str = ""
    access_token: str = ""
    expires_in: float = TOKEN_LIFE_S


class _Trouble(msgspec.Struct):
    message: str = ""
    code: str = ""


class _Errors(msgspec.Struct):
    errors: list[_Trouble]


def _address(registry: Registry) -> str:
    return HUB_ADDRESS if registry.host == HUB else registry.host


def _followed(place: _Place, url: httpx.URL, response: httpx.Response) -> httpx.URL:
    target = url.join(response.headers["location"])
    _require_allowed(place, target)
    return target


def _require_allowed(place: _Place, target: httpx.URL) -> None:
    """Raise RegistryRefused unless the registry may send us there."""
    address = target.netloc.decode("ascii", "replace")
    own = place.url("")
    secure = target.scheme == "https" or (place.registry.plain_http and target.scheme == "http")
    if secure and (target.netloc == own.netloc or place.registry.may_send_to(address)):
        return
    where = f"{target.scheme}://{address}"[:200]
    raise RegistryRefused(
        f"Registry {place.registry.host} redirects to {where}, which is not allowed. "
        f"An operator can run `fofoca registry allow {place.registry.host} --beside {address[:200]}`."
    )


async def _pause(place: _Place, response: httpx.Response, step: int, until_s: float) -> None:
    """Wait as long as the registry says; RegistryUnavailable where that is longer than we would."""
    told_s = retry_after_s(response.headers.get("retry-after", ""), response.headers.get("date", ""))
    pause_s = PAUSE_S * 2**step if told_s is None else told_s
    why = "too many requests" if response.status_code == TOO_MANY else f"status {response.status_code}"
    if trio.current_time() + pause_s > until_s:
        raise RegistryUnavailable(f"Registry {place.address} is unavailable: {why}. Try again in {pause_s:.0f} s.")
    log.info("waiting before retrying a registry request", registry=place.address, why=why, pause_s=pause_s)
    await trio.sleep(pause_s)


async def _refusal(place: _Place, path: str, response: httpx.Response) -> RegistryRefused:
    """Return the registry's own words, if it has any."""
    host, status = place.registry.host, response.status_code
    try:
        errors = msgspec.json.decode(await _read(response, ERROR_BYTES_MAX), type=_Errors).errors
        told = "; ".join(each.message or each.code for each in errors)[:300]
    except (msgspec.DecodeError, UnicodeDecodeError, RegistryRefused, RegistryUnavailable):
        told = ""
    told = printable(told) or f"status {status}"
    if status in (httpx.codes.UNAUTHORIZED, httpx.codes.FORBIDDEN):
        login = f"as {place.registry.user}" if place.registry.user else "without credentials"
        return RegistryRefused(f"Registry {host} denied access {login} ({told}). Run `fofoca registry login {host}`.")
    if status == httpx.codes.NOT_FOUND:
        _, _, wanted = path.rpartition("/")
        return RegistryRefused(
            f"Image {place.repository}{'@' if ':' in wanted else ':'}{wanted} not found in registry {host}."
        )
    return RegistryRefused(f"Registry {host} rejected the request for {place.repository}/{path}: {told}.")


async def _read(response: httpx.Response, bytes_max: int) -> bytes:
    content = bytearray()
    try:
        async for chunk in response.aiter_bytes():
            content += chunk
            if len(content) > bytes_max:
                raise RegistryRefused(f"The response from registry {response.url.host} exceeds {bytes_max} bytes.")
    except httpx.HTTPError as error:
        raise RegistryUnavailable(
            f"Cannot read the response from registry {response.url.host}: {_why(error)}."
        ) from error
    return bytes(content)


def _why(error: BaseException) -> str:
    """Return the first message in a chain of errors, because errors of TLS hide their causes."""
    cause: BaseException | None = error
    while cause is not None and not str(cause):
        cause = cause.__cause__ or cause.__context__
    return str(cause or type(error).__name__)

"""Authentication of requests: by a token, by the account of a local user, or, on a node without a cluster's key, as the
local administrator.

The kernel tells which account opened a connection to a local socket. The caller is that user, unless the request has a
token.

Without a key the node listens on loopback and its local socket only. Even there a web page in the user's browser could
send requests, so what a browser adds (a foreign `Origin`, a rebound `Host`) is refused.
"""

from __future__ import annotations

import ipaddress
import os
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace

import trio

from cluster import KeyRing
from node.base.aligned_sleep import aligned_sleep
from node.base.errors import BadToken, InvalidValue, MalformedToken, NotPermitted, RevokedToken, UserSuspended
from node.base.security.tokens import Claims, Principal, Role, Tokens, check_user_name
from node.peers.suspensions import Suspensions
from node.peers.token_registry import TokenRegistry
from scheduler.model.spec.user import HostUser

ACCOUNT, LOCAL_UID = "account", "uid"
"""Keys for a local connection's account (None if it may not use this node) and uid."""
LOCAL_ADMIN = Principal("admin", Role.ADMIN)
CACHE_ENTRIES_MAX = 1_024
CACHE_S = 10.0
RECHECK_INTERVAL_S = 2.0
"""How long an answer may go on after its token has ended."""


class Authenticator:
    """Finds the principal of a request by its headers (names in small letters). Raises BadToken, NotPermitted."""

    def __init__(
        self,
        key_ring: KeyRing | None,
        register: TokenRegistry | None = None,
        first_seen: Callable[[Claims], None] = lambda claims: None,
        suspensions: Suspensions | None = None,
    ) -> None:
        """`register`: which tokens are revoked, and which were shown; `first_seen`: called with each new one."""
        self._ring = key_ring
        self._register = register
        self._first_seen = first_seen
        self._suspensions = suspensions
        self._revision = 0
        self._keys: tuple[bytes, ...] = ()
        self._tokens = Tokens()
        # A token's check is remembered for a moment: front ends send the same one thousands of times.
        self._cache: OrderedDict[str, tuple[float, Principal]] = OrderedDict()
        self._active_requests: dict[trio.CancelScope, str] = {}

    def principal(self, headers: Mapping[str, str], state: Mapping[str, object]) -> Principal:
        """Return the caller; `state`: what is known of the connection."""
        if self._ring is None:
            check_local(headers)
            return LOCAL_ADMIN
        account = state.get(ACCOUNT)
        assert account is None or isinstance(account, HostUser)
        if "authorization" not in headers and LOCAL_UID in state:
            return _local_principal(account, state[LOCAL_UID])
        principal = self.verify(_bearer(headers))
        is_same_user = account is not None and account.name == principal.name
        return replace(principal, account=account) if is_same_user else principal

    def verify(self, token: str) -> Principal:
        """Return the principal of a token. Raises BadToken, on a node without keys for every token."""
        if self._ring is None:
            raise MalformedToken("This node has no cluster key, so it cannot verify tokens.")
        self._refresh(self._ring)
        principal = self._verify(token)
        self.check_not_suspended(principal)
        return principal

    def check_not_suspended(self, principal: Principal) -> None:
        """Raise UserSuspended for a suspended user. Administrators are exempt, so that nobody can lock them out."""
        if self._suspensions is not None and not principal.admin and self._suspensions.get(principal.name):
            raise UserSuspended(
                f"user {principal.name} is suspended; ask an operator to run `fofoca user resume {principal.name}`"
            )

    @contextmanager
    def while_token_valid(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Cancel the block when the request's token is no longer good, and raise BadToken with the reason."""
        if self._ring is None or "authorization" not in headers:
            yield
            return
        token = _bearer(headers)
        with trio.CancelScope() as scope:
            self._active_requests[scope] = token
            try:
                yield
            finally:
                del self._active_requests[scope]
        if scope.cancelled_caught:
            self.verify(token)
            raise RevokedToken("The token was temporarily invalid. Retry the request.")

    async def watch(self) -> None:
        """Check the tokens of long answers until cancelled: a token may be revoked, expire or lose its key."""
        while True:
            await aligned_sleep(RECHECK_INTERVAL_S)
            invalid = {token for token in set(self._active_requests.values()) if not self._is_valid(token)}
            for scope, token in list(self._active_requests.items()) if invalid else ():
                if token in invalid:
                    scope.cancel()

    def _is_valid(self, token: str) -> bool:
        try:
            self.verify(token)
        except BadToken:
            return False
        return True

    def check_node(self, headers: Mapping[str, str]) -> None:
        """Check what can be checked before a call's seal is opened; without a key there is no seal."""
        if self._ring is None:
            check_local(headers)

    def _refresh(self, ring: KeyRing) -> None:
        """Forget all checked tokens when the cluster's keys or the revoked tokens have changed."""
        revision = self._register.revision if self._register is not None else 0
        if ring.keys != self._keys or revision != self._revision:
            self._revision = revision
            self._keys = ring.keys
            self._tokens = Tokens(*ring.keys)
            self._cache.clear()

    def _verify(self, token: str) -> Principal:
        now = time.time()
        cached = self._cache.get(token)
        if cached is not None and 0 <= now - cached[0] < CACHE_S:
            return cached[1]
        self._cache.pop(token, None)
        claims = self._tokens.read(token, now)
        if self._register is not None:
            if self._register.is_revoked(claims.id):
                raise RevokedToken(f"Token {claims.id} has been revoked. Ask an administrator for a new token.")
            if self._register.record_use(claims):
                self._first_seen(claims)
        principal = Principal(claims.name, claims.role, token=claims.id)
        self._cache[token] = (now, principal)
        if len(self._cache) > CACHE_ENTRIES_MAX:
            self._cache.popitem(last=False)
        return principal


def _bearer(headers: Mapping[str, str]) -> str:
    scheme, _, token = headers.get("authorization", "").partition(" ")
    if scheme.lower() != "bearer" or not token:
        raise MalformedToken(
            "The request has no `Authorization: Bearer TOKEN` header. Create a token with `fofoca token create NAME`."
        )
    return token.strip()


def _local_principal(account: HostUser | None, uid: object) -> Principal:
    if account is None:
        raise NotPermitted(
            f"The account with UID {uid} needs a token to use this node. "
            "An operator can allow the account in host.users."
        )
    try:
        name = check_user_name(account.name)
    except InvalidValue as error:
        raise NotPermitted(f"This account cannot be a user of the cluster: {error}") from None
    return Principal(name, Role.ADMIN if account.uid in (0, os.geteuid()) else Role.USER, account)


def check_local(headers: Mapping[str, str]) -> None:
    """Refuse what a browser sends on behalf of a foreign page."""
    host = headers.get("host", "")
    origin = headers.get("origin")
    if origin is not None and origin.partition("://")[2] != host:
        raise NotPermitted("Cross-origin requests are not allowed.")
    if not _is_local_name(host):
        raise NotPermitted("A node without a cluster key accepts requests only for localhost or an IP address.")


def _is_local_name(host: str) -> bool:
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host
    name = name.removeprefix("[").removesuffix("]").lower()
    if "." not in name or name.endswith(".localhost"):
        return True
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True

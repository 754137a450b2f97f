"""Authenticate requests.

A caller is identified by a bearer token or by a local account. For a Unix socket, the kernel reports the account that
opened the connection. A token takes precedence over the account.
"""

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
from node.security.tokens import TASK_PREFIX, Claims, Principal, Role, Tokens, check_user_name
from node.store.suspensions import Suspensions
from node.store.token_registry import TokenRegistry
from scheduler.model.spec.user import HostUser

ACCOUNT = "account"
LOCAL_UID = "uid"
"""The connection state keys for a local caller's account and UID. The account is None if it may not use this node."""
FROM_TASK = "task"
"""The connection state key that marks the socket for tasks, which accepts only their tokens."""
FROM_SANDBOX = "sandbox"
"""The connection state key for whether a local caller runs in a sandboxed job."""
FROM_CONTAINER = "container"
"""The connection state key for whether a local caller runs in a container, as every job of a host account does."""
CACHE_ENTRIES_MAX = 1_024
CACHE_S = 10.0
RECHECK_INTERVAL_S = 2.0
"""The interval between token checks, which bounds how long a response continues after its token becomes invalid."""


class Authenticator:
    """Identifies the principal of a request from its headers, whose names must be lowercase.

    Its methods raise BadToken or NotPermitted.
    """

    def __init__(
        self,
        key_ring: KeyRing,
        register: TokenRegistry | None = None,
        first_seen: Callable[[Claims], None] = lambda claims: None,
        suspensions: Suspensions | None = None,
        task_owner: Callable[[str], str | None] = lambda token: None,
    ) -> None:
        """`register` records revoked and used tokens. `first_seen` is called the first time each token is used."""
        self._ring = key_ring
        self._register = register
        self._first_seen = first_seen
        self._suspensions = suspensions
        self._task_owner = task_owner
        self._revision = 0
        self._keys: tuple[bytes, ...] = ()
        self._tokens = Tokens()
        # Verified tokens are cached briefly, because reverse proxies send the same token thousands of times.
        self._cache: OrderedDict[str, tuple[float, Principal]] = OrderedDict()
        self._active_requests: dict[trio.CancelScope, str] = {}

    def principal(self, headers: Mapping[str, str], state: Mapping[str, object]) -> Principal:
        """Return the caller of a request. `state` holds the connection's local account and UID, if any."""
        if FROM_TASK in state:
            return self._verify_task(_bearer(headers))
        account = state.get(ACCOUNT)
        assert account is None or isinstance(account, HostUser)
        is_sandboxed = bool(state.get(FROM_SANDBOX))
        if "authorization" not in headers and LOCAL_UID in state:
            return replace(_local_principal(account, state[LOCAL_UID]), is_sandboxed=is_sandboxed)
        principal = self.verify(_bearer(headers))
        is_same_user = account is not None and account.name == principal.name
        if not is_same_user:
            return principal
        return replace(principal, account=account, is_sandboxed=is_sandboxed)

    def verify(self, token: str) -> Principal:
        """Return the principal of a token. Raises BadToken if the token is invalid."""
        if token.startswith(TASK_PREFIX):
            return self._verify_task(token)
        self._refresh(self._ring)
        principal = self._verify(token)
        self.check_not_suspended(principal)
        return principal

    def _verify_task(self, token: str) -> Principal:
        owner = self._task_owner(token)
        if owner is None:
            raise RevokedToken("The token belongs to no running task of this node. Use the task's own FOFOCA_TOKEN.")
        principal = Principal(owner, Role.USER, is_task=True)
        self.check_not_suspended(principal)
        return principal

    def check_not_suspended(self, principal: Principal) -> None:
        """Raise UserSuspended for a suspended user. Administrators are exempt, so that nobody can lock them out."""
        if self._suspensions is not None and not principal.admin and self._suspensions.get(principal.name):
            raise UserSuspended(
                f"User {principal.name} is suspended. Ask an operator to run `fofoca user resume {principal.name}`."
            )

    @contextmanager
    def while_token_valid(self, headers: Mapping[str, str]) -> Iterator[None]:
        """Cancel the block and raise BadToken if the request's token becomes invalid."""
        if "authorization" not in headers:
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
        """Periodically cancel long-running requests whose token was revoked, has expired or has lost its key.

        Runs until cancelled.
        """
        while True:
            await aligned_sleep(RECHECK_INTERVAL_S)
            invalid = {token for token in set(self._active_requests.values()) if not self._is_valid(token)}
            if invalid:
                for scope, token in list(self._active_requests.items()):
                    if token in invalid:
                        scope.cancel()

    def _is_valid(self, token: str) -> bool:
        try:
            self.verify(token)
        except BadToken:
            return False
        return True

    def _refresh(self, ring: KeyRing) -> None:
        """Clear the token cache if the cluster keys or the revocation list have changed."""
        revision = self._register.revision if self._register is not None else 0
        if ring.keys != self._keys or revision != self._revision:
            self._revision = revision
            self._keys = ring.keys
            self._tokens = Tokens(*ring.keys)
            self._cache.clear()

    def _verify(self, token: str) -> Principal:
        now = time.time()
        cached = self._cache.get(token)
        if cached is not None:
            verified_unix_s, principal = cached
            if 0 <= now - verified_unix_s < CACHE_S:
                return principal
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
    role = Role.ADMIN if account.uid in (0, os.geteuid()) else Role.USER
    return Principal(name, role, account)

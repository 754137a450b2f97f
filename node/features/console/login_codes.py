"""Single-use codes, which a browser exchanges for the token of a console session.

A code exists only in the memory of the agent that issued it, so no other node or later agent can accept it again.
"""

import secrets
import time
from typing import NamedTuple

import msgspec
import trio

from cluster import KeyRing
from node.base.errors import ExpiredToken, NotPermitted
from node.security.tokens import Principal, Tokens, id_of
from node.store.token_registry import IssuedToken

CODE_LIFETIME_S = 300
UNUSED_CODES_PER_USER_MAX = 10
SESSIONS_PER_USER_MAX = 100
"""Every node stores a record of each session."""


class _Grant(NamedTuple):
    principal: Principal
    expires_s: float


class LoginCodes:
    """The unused codes of one agent."""

    def __init__(self, key_ring: KeyRing, *, session_s: float, uses_tls: bool) -> None:
        self._ring = key_ring
        self.session_s = session_s
        self.scheme = "https" if uses_tls else "http"
        self._grants: dict[str, _Grant] = {}
        self._sessions: dict[str, _Grant] = {}
        """The unexpired sessions by token ID."""

    def issue(self, principal: Principal) -> str:
        """Return a new code. Raises NotPermitted if the user has too many sessions."""
        now_s = trio.current_time()
        self._grants = {code: grant for code, grant in self._grants.items() if grant.expires_s > now_s}
        self._sessions = {id_: session for id_, session in self._sessions.items() if session.expires_s > now_s}
        session_count = sum(session.principal.name == principal.name for session in self._sessions.values())
        if session_count >= SESSIONS_PER_USER_MAX:
            raise NotPermitted(
                f"Cannot create a login link: you have opened {SESSIONS_PER_USER_MAX} console sessions on this node. "
                "Use one of them, or wait until one expires."
            )
        unused = [code for code, grant in self._grants.items() if grant.principal.name == principal.name]
        if len(unused) >= UNUSED_CODES_PER_USER_MAX:
            del self._grants[unused[0]]
        code = secrets.token_urlsafe(24)
        self._grants[code] = _Grant(Principal(principal.name, principal.role), now_s + CODE_LIFETIME_S)
        return code

    def redeem(self, code: str) -> Principal:
        """Invalidate a code, and return its user. Raises ExpiredToken."""
        grant = self._grants.pop(code, None)
        if grant is None or grant.expires_s <= trio.current_time():
            raise ExpiredToken(
                "This login link was already used, has expired or belongs to another node. "
                "Run `fofoca console` for a new one."
            )
        return grant.principal

    def open_session(self, principal: Principal) -> tuple[str, IssuedToken]:
        """Return an ordinary token, and the record with which it can be listed and revoked."""
        tokens = Tokens(*self._ring.keys)
        issued_unix_s = time.time()
        while True:
            token = tokens.create(principal.name, principal.role, issued_unix_s, self.session_s)
            if id_of(token) not in self._sessions:
                break
            issued_unix_s -= 1  # Tokens of the same second can be equal, and would be revoked together.
        self._sessions[id_of(token)] = _Grant(principal, trio.current_time() + self.session_s)
        claims = msgspec.structs.asdict(tokens.read(token, issued_unix_s))
        return token, IssuedToken(**claims, key_id=self._ring.primary.hex())

"""Access tokens: signed with the cluster's key, so that any node can check them by itself.

A token is `fof1.PAYLOAD.MAC`: the payload is msgpack [name, role, issued, expires] (unix seconds), the MAC is
HMAC-SHA256 under a key derived from the cluster's for this purpose alone; both as url-safe base64 without padding.
Its id is a digest of that, so that every token has one, those of the first release too. A token ends when it expires,
when it is revoked (node/peers/token_registry.py), or when its key is removed from the cluster's ring.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from cluster.encryption import derive_key
from node.base.errors import ExpiredToken, ForgedToken, InvalidValue, MalformedToken
from node.base.plain_text import TOKEN_PREFIX
from scheduler.model.spec.user import HostUser

PREFIX = TOKEN_PREFIX
TOKEN_LENGTH_MAX = 512
LIFETIME_S_DEFAULT = 365 * 86_400
LIFETIME_S_MAX = 10 * 365 * 86_400
CLOCK_SKEW_S_MAX = 300
ID_BYTES = 6
ID = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}", re.ASCII)
USER_NAME = re.compile(r"[a-z0-9_][a-z0-9._-]{0,31}", re.ASCII)


class Role(StrEnum):
    """What a caller may do: a user with their own jobs, an operator with all jobs, nodes and the cluster's settings, an
    admin with everything, the door with the door.
    """

    USER = "user"
    OPERATOR = "operator"
    ADMIN = "admin"
    DOOR = "door"


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a request. `token`: the id of the caller's token, "" if there was none."""

    name: str
    role: Role
    account: HostUser | None = None
    """The principal's account on this host, if the kernel confirms it."""
    token: str = field(default="", compare=False)

    @property
    def admin(self) -> bool:
        """Whether the principal may see and change everything."""
        return self.role is Role.ADMIN

    @property
    def operator(self) -> bool:
        """Whether the principal may see and change all jobs, all nodes and the cluster's settings."""
        return self.role in (Role.OPERATOR, Role.ADMIN)


class _Payload(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    name: str
    role: Role
    issued_unix_s: int
    expires_unix_s: int


class Claims(msgspec.Struct, frozen=True):
    """The content of a valid token."""

    id: str
    name: str
    role: Role
    issued_unix_s: int
    expires_unix_s: int


_decode_payload = msgspec.msgpack.Decoder(_Payload).decode


class Tokens:
    """Makes and checks the tokens of one cluster: signed with its first key, valid with any of them."""

    def __init__(self, *cluster_keys: bytes) -> None:
        self._keys = [derive_key(each, "tokens") for each in cluster_keys]

    def create(self, name: str, role: str, now_unix_s: float, lifetime_s: float = LIFETIME_S_DEFAULT) -> str:
        """Return a token. Raises InvalidValue, which names the name, role or lifetime that is wrong."""
        if not 1 <= lifetime_s <= LIFETIME_S_MAX:
            raise InvalidValue("lifetime", lifetime_s, "The lifetime must be from one second to ten years.")
        issued, duration_s = int(now_unix_s), int(lifetime_s)
        # Two that a user gets in the same second would be one, and revoked together: some end a little sooner.
        expires = issued + duration_s - secrets.randbelow(duration_s // 1000 + 1)
        payload = msgspec.msgpack.encode(_Payload(check_user_name(name), check_role(role), issued, expires))
        return f"{PREFIX}.{_encode_base64(payload)}.{_encode_base64(mac_of(self._keys[0], payload))}"

    def read(self, token: str, now_unix_s: float) -> Claims:
        """Return the claims of a token. Raises MalformedToken, ForgedToken, ExpiredToken."""
        payload, mac = _split(token)
        if not any(hmac.compare_digest(mac, mac_of(key, payload)) for key in self._keys):
            raise ForgedToken("The token was not signed with this cluster's key. Ask an administrator for a new token.")
        try:
            claims = _decode_payload(payload)
        except msgspec.DecodeError:
            raise MalformedToken("This node does not support the token's format version.") from None
        if claims.expires_unix_s <= now_unix_s:
            raise ExpiredToken("The token has expired. Ask an administrator for a new token.")
        if claims.issued_unix_s > now_unix_s + CLOCK_SKEW_S_MAX:
            raise ExpiredToken(
                "The token's issue time is in the future. Check the clocks of this node and of the node that issued it."
            )
        return Claims(id_of(token), claims.name, claims.role, claims.issued_unix_s, claims.expires_unix_s)


def id_of(token: str) -> str:
    """Return a token's id, without checking its signature. Raises MalformedToken."""
    payload, mac = _split(token)
    return hashlib.blake2b(payload + mac, digest_size=ID_BYTES).hexdigest()


def check_user_name(name: str) -> str:
    """Return the name if it is valid for a user: it also names directories and ranges of ids."""
    if not isinstance(name, str) or USER_NAME.fullmatch(name) is None:
        raise InvalidValue(
            "user",
            name,
            "Use 1 to 32 lowercase letters, digits, periods, underscores or hyphens. "
            "Do not start with a period or hyphen.",
        )
    return name


def check_role(role: str) -> Role:
    """Return the role with this name."""
    try:
        return Role(role)
    except ValueError:
        raise InvalidValue("role", role, f"Use one of these roles: {', '.join(Role)}.") from None


def mac_of(key: bytes, payload: bytes) -> bytes:
    return hmac.digest(key, payload, hashlib.sha256)


def _split(token: str) -> tuple[bytes, bytes]:
    parts = token.split(".") if len(token) <= TOKEN_LENGTH_MAX else []
    if len(parts) != 3 or parts[0] != PREFIX:
        raise MalformedToken(
            f"The token is malformed: it must have three parts and start with {PREFIX!r}. "
            "Create a token with `fofoca token create`."
        )
    try:
        return _decode_base64(parts[1]), _decode_base64(parts[2])
    except (binascii.Error, UnicodeEncodeError):
        raise MalformedToken("The token is corrupt. Copy the whole token again.") from None


def _encode_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode("ascii")


def _decode_base64(text: str) -> bytes:
    return base64.b64decode(text.encode("ascii") + b"=" * (-len(text) % 4), altchars=b"-_", validate=True)

"""Access tokens, signed with the cluster's key so that any node can verify them locally.

A token has the form `fof1.PAYLOAD.MAC`. The payload is the msgpack array [name, role, issued, expires], with times in
Unix seconds. The MAC is HMAC-SHA256 with a key derived from the cluster's key for this purpose only. Both parts are in
URL-safe base64 without padding.

A token's id is a digest of these parts, so every token has an id, including tokens from the first release. A token
becomes invalid when it expires, when it is revoked (see node/store/token_registry.py), or when its key is removed from
the cluster's key ring.
"""

import base64
import binascii
import hashlib
import hmac
import re
import secrets
from dataclasses import dataclass, field
from enum import StrEnum

import msgspec

from cluster.gossip.encryption import derive_key
from node.base.errors import ExpiredToken, ForgedToken, InvalidValue, MalformedToken
from node.base.plain_text import TOKEN_PREFIX
from scheduler.model.spec.user import HostUser
from scheduler.model.user_names import USER_NAME, USER_NAME_EXPECTED

PREFIX = TOKEN_PREFIX
TASK_PREFIX = f"{PREFIX}.task."
"""The start of a task's token, which is not signed (see node/containers/allocations/task_credentials.py)."""
TOKEN_LENGTH_MAX = 512
LIFETIME_S_DEFAULT = 365 * 86_400
LIFETIME_S_MAX = 10 * 365 * 86_400
CLOCK_SKEW_S_MAX = 300
ID_BYTES = 6
ID = re.compile(rf"[0-9a-f]{{{2 * ID_BYTES}}}", re.ASCII)


class Role(StrEnum):
    """The permissions of a caller.

    A user manages their own jobs. An operator manages all jobs, the nodes and the cluster's settings. An admin can do
    everything. The `door` role can use only the gateway.
    """

    USER = "user"
    OPERATOR = "operator"
    ADMIN = "admin"
    DOOR = "door"


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated caller of a request. `token` is the id of the caller's token, or "" if none was used."""

    name: str
    role: Role
    account: HostUser | None = None
    """The principal's account on this host, if the kernel verified it."""
    token: str = field(default="", compare=False)
    is_task: bool = False
    """Whether the caller is a task that uses the token of `--api-access`."""
    is_sandboxed: bool = False
    """Whether the process whose `account` the kernel verified runs in a sandboxed job."""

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
    """Creates and verifies a cluster's tokens. The first key signs new tokens, and any key can verify them."""

    def __init__(self, *cluster_keys: bytes) -> None:
        self._keys = [derive_key(key, "tokens") for key in cluster_keys]

    def create(self, name: str, role: str, now_unix_s: float, lifetime_s: float = LIFETIME_S_DEFAULT) -> str:
        """Return a new token. Raises InvalidValue if the name, role or lifetime is invalid."""
        if not 1 <= lifetime_s <= LIFETIME_S_MAX:
            raise InvalidValue("lifetime", lifetime_s, "The lifetime must be from one second to ten years.")
        issued = int(now_unix_s)
        duration_s = int(lifetime_s)
        # Shorten the lifetime by a small random amount. Otherwise two tokens that a user gets in the same second would
        # be identical, and would be revoked together.
        expires = issued + duration_s - secrets.randbelow(duration_s // 1000 + 1)
        payload = msgspec.msgpack.encode(_Payload(check_user_name(name), check_role(role), issued, expires))
        return f"{PREFIX}.{_encode_base64(payload)}.{_encode_base64(mac_of(self._keys[0], payload))}"

    def macs_for(self, payload: str) -> list[str]:
        """Return the last part of the token with this middle part for each key, or [] if the text is malformed."""
        try:
            content = _decode_base64(payload)
        except binascii.Error, UnicodeEncodeError:
            return []
        return [_encode_base64(mac_of(key, content)) for key in self._keys]

    def read(self, token: str, now_unix_s: float) -> Claims:
        """Verify a token and return its claims. Raises MalformedToken, ForgedToken or ExpiredToken."""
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
    """Return a user name if it is valid, or raise InvalidValue. User names also name directories and id ranges."""
    if not isinstance(name, str) or USER_NAME.fullmatch(name) is None:
        raise InvalidValue("user", name, USER_NAME_EXPECTED)
    return name


def check_role(role: str) -> Role:
    """Return the role with this name. Raises InvalidValue if there is none."""
    try:
        return Role.DOOR if role == "gateway" else Role(role)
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
    _prefix, payload, mac = parts
    try:
        return _decode_base64(payload), _decode_base64(mac)
    except binascii.Error, UnicodeEncodeError:
        raise MalformedToken("The token is corrupt. Copy the whole token again.") from None


def _encode_base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode("ascii")


def _decode_base64(text: str) -> bytes:
    padding = b"=" * (-len(text) % 4)
    return base64.b64decode(text.encode("ascii") + padding, altchars=b"-_", validate=True)

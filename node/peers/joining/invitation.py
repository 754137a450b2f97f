"""The invitation of a new host: the sealed messages between it and a node before both share the cluster's key.

An invitation is a short text that an administrator carries from one to the other. Its first bytes name it. The others
are a secret that seals the host's question and the answer with the cluster's keys. The secret itself is never sent, so
an eavesdropper learns nothing.
"""

from __future__ import annotations

import base64
import binascii
import os
import secrets
from typing import Annotated, TypeVar

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from node.base.errors import InvalidValue

ID_BYTES = 9
SECRET_BYTES = 24
NONCE_BYTES = 12
PATH = "/v1/cluster/join"

Text = Annotated[str, msgspec.Meta(max_length=253)]


class Newcomer(msgspec.Struct, frozen=True):
    """The host that asks; `networks` are those it has already, for its containers to keep clear of."""

    name: Text
    address: Text
    networks: Annotated[tuple[Text, ...], msgspec.Meta(max_length=1_000)] = ()


class Welcome(msgspec.Struct, frozen=True):
    """What the new host's agent needs to know. `keys` is the text of the cluster's key file."""

    cluster: str
    keys: str
    seeds: tuple[str, ...]
    gossip_port: int
    api_port: int
    address_pool: str
    routed: bool


Message = TypeVar("Message", Newcomer, Welcome)


class Invitation(msgspec.Struct, frozen=True):
    """One invitation, as both sides have it."""

    id: bytes
    secret: bytes

    @classmethod
    def new(cls) -> Invitation:
        """Draw one."""
        return cls(secrets.token_bytes(ID_BYTES), secrets.token_bytes(SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Read one as somebody typed it; InvalidValue."""
        try:
            content = base64.b64decode(text.strip(), altchars=b"-_", validate=True)
        except (binascii.Error, ValueError):
            content = b""
        if len(content) != ID_BYTES + SECRET_BYTES:
            raise InvalidValue(
                "token", "(not shown)", "Use the 44-character token that `fofoca cluster invite` prints."
            )
        return cls(content[:ID_BYTES], content[ID_BYTES:])

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(self.id + self.secret).decode()

    def encrypt(self, message: Newcomer | Welcome) -> bytes:
        """Return a message as only the other side can read it, after the invitation's id."""
        nonce = os.urandom(NONCE_BYTES)
        encrypted = AESGCM(self.secret).encrypt(nonce, msgspec.msgpack.encode(message), type(message).__name__.encode())
        return self.id + nonce + encrypted

    def decrypt(self, encrypted: bytes, kind: type[Message]) -> Message:
        """Return the other side's message; InvalidValue where it is not sealed under this invitation."""
        nonce, ciphertext = encrypted[ID_BYTES : ID_BYTES + NONCE_BYTES], encrypted[ID_BYTES + NONCE_BYTES :]
        try:
            return msgspec.msgpack.decode(
                AESGCM(self.secret).decrypt(nonce, ciphertext, kind.__name__.encode()), type=kind
            )
        except (InvalidTag, ValueError, msgspec.MsgspecError):
            raise InvalidValue("body", "(not shown)", "The message must be encrypted with this invitation.") from None

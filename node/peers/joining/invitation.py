"""The encrypted exchange between a joining host and a node, before the host has the cluster's key.

An invitation is a short string that an administrator copies from the node to the new host. It consists of an id and a
secret. The secret encrypts the host's request and the node's response, which contains the cluster's keys. The secret
itself is never sent, so an eavesdropper cannot read the exchange.
"""

import base64
import binascii
import os
import secrets
from typing import Annotated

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
    """The request of a joining host. `networks` lists its existing networks, which its container pool must avoid."""

    name: Text
    address: Text
    networks: Annotated[tuple[Text, ...], msgspec.Meta(max_length=1_000)] = ()


class Welcome(msgspec.Struct, frozen=True):
    """The settings that the agent of a joining host needs. `keys` is the content of the cluster's key file."""

    cluster: str
    keys: str
    seeds: tuple[str, ...]
    gossip_port: int
    api_port: int
    address_pool: str
    routed: bool
    dedicated_cores: bool = False
    login_profile: bool = False
    address_pool_range: str | None = None
    """If this is set, the host derives its pool from its address, and `address_pool` gives only the size."""


class Invitation(msgspec.Struct, frozen=True):
    """The id and secret that a node and a joining host share."""

    id: bytes
    secret: bytes

    @classmethod
    def new(cls) -> Invitation:
        return cls(secrets.token_bytes(ID_BYTES), secrets.token_bytes(SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Parse an invitation that a user entered. Raises InvalidValue if it is malformed."""
        try:
            content = base64.b64decode(text.strip(), altchars=b"-_", validate=True)
        except binascii.Error, ValueError:
            content = b""
        if len(content) != ID_BYTES + SECRET_BYTES:
            raise InvalidValue(
                "token", "(not shown)", "Use the 44-character token that `fofoca cluster invite` prints."
            )
        return cls(content[:ID_BYTES], content[ID_BYTES:])

    def __str__(self) -> str:
        return base64.urlsafe_b64encode(self.id + self.secret).decode()

    def encrypt(self, message: Newcomer | Welcome) -> bytes:
        """Encrypt a message with the invitation's secret, and prefix it with the invitation's id."""
        nonce = os.urandom(NONCE_BYTES)
        encrypted = AESGCM(self.secret).encrypt(nonce, msgspec.msgpack.encode(message), type(message).__name__.encode())
        return self.id + nonce + encrypted

    def decrypt[Message: (Newcomer, Welcome)](self, encrypted: bytes, kind: type[Message]) -> Message:
        """Decrypt a message. Raises InvalidValue if it was not encrypted with this invitation."""
        nonce = encrypted[ID_BYTES : ID_BYTES + NONCE_BYTES]
        ciphertext = encrypted[ID_BYTES + NONCE_BYTES :]
        try:
            return msgspec.msgpack.decode(
                AESGCM(self.secret).decrypt(nonce, ciphertext, kind.__name__.encode()), type=kind
            )
        except InvalidTag, ValueError, msgspec.MsgspecError:
            raise InvalidValue("body", "(not shown)", "The message must be encrypted with this invitation.") from None

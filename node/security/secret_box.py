"""Encrypt small secrets for storage, using a purpose-specific key that is derived from the cluster's keys.

The cipher is AES-256-GCM. The output is a random 12-byte nonce, followed by the ciphertext and the tag. The secret's
owner is part of the authenticated data, so a user cannot have another user's secret decrypted as their own.

Encryption uses the first key of the key ring, and decryption tries every key. That includes the keys that were
removed since the agent started, because a task that is starting or a delayed message can still hold an old ciphertext.
"""

import hmac
import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.gossip.encryption import KeyRing, derive_key

NONCE_BYTES = 12


class SecretBox:
    """Encrypts and decrypts secrets for one purpose."""

    def __init__(self, ring: KeyRing, purpose: str) -> None:
        self._ring = ring
        self._purpose = purpose

    def encrypt(self, content: bytes, context: str) -> bytes:
        """Encrypt `content` and bind it to `context`, which identifies its owner."""
        return self._encrypt(self._ring.keys[0], os.urandom(NONCE_BYTES), content, context)

    def decrypt(self, encrypted: bytes, context: str) -> bytes | None:
        """Return the plaintext, or None if no key decrypts it with this `context`."""
        return self._decrypt((*self._ring.keys, *self._ring.removed), encrypted, context)

    def reencrypt(self, encrypted: bytes, context: str) -> bytes | None:
        """Return the secret encrypted with the primary key, or None if it already is or if no key decrypts it.

        The nonce is derived from the key, the context and the plaintext, as in AES-SIV. All nodes therefore compute the
        same result for all copies of a secret, and a nonce is never used for two different messages.
        """
        primary, *others = self._ring.keys
        content = self._decrypt((*others, *self._ring.removed), encrypted, context)
        if content is None:
            return None
        message = b"%d:%b%b" % (len(context.encode()), context.encode(), content)
        nonce = hmac.digest(derive_key(primary, f"{self._purpose} nonces"), message, "sha256")[:NONCE_BYTES]
        return self._encrypt(primary, nonce, content, context)

    def _encrypt(self, key: bytes, nonce: bytes, content: bytes, context: str) -> bytes:
        return nonce + self._cipher(key).encrypt(nonce, content, context.encode())

    def _decrypt(self, keys: tuple[bytes, ...], encrypted: bytes, context: str) -> bytes | None:
        nonce = encrypted[:NONCE_BYTES]
        ciphertext = encrypted[NONCE_BYTES:]
        for key in keys:
            try:
                return self._cipher(key).decrypt(nonce, ciphertext, context.encode())
            except InvalidTag, ValueError:
                continue
        return None

    def _cipher(self, key: bytes) -> AESGCM:
        return AESGCM(derive_key(key, self._purpose))

"""Encrypt small secrets for storage, using a purpose-specific key that is derived from the cluster's keys.

The cipher is AES-256-GCM. The output is a random 12-byte nonce, followed by the ciphertext and the tag. The secret's
owner is part of the authenticated data, so a user cannot have another user's secret decrypted as their own.

Encryption uses the first key of the key ring, and decryption tries every key. A secret is lost when its key is removed.
"""

from __future__ import annotations

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.encryption import KeyRing, derive_key

NONCE_BYTES = 12


class SecretBox:
    """Encrypts and decrypts secrets for one purpose. If `ring` is None, the node has no key and can do neither."""

    def __init__(self, ring: KeyRing | None, purpose: str) -> None:
        self._ring = ring
        self._purpose = purpose

    @property
    def has_key(self) -> bool:
        """Whether a key is available for encryption."""
        return self._ring is not None

    def encrypt(self, content: bytes, context: str) -> bytes:
        """Encrypt `content` and bind it to `context`, which identifies its owner."""
        assert self._ring is not None, "the caller checks `has_key` first"
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher(self._ring.keys[0]).encrypt(nonce, content, context.encode())

    def decrypt(self, encrypted: bytes, context: str) -> bytes | None:
        """Return the plaintext, or None if no key decrypts it with this `context`."""
        nonce, ciphertext = encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:]
        for key in self._ring.keys if self._ring else ():
            try:
                return self._cipher(key).decrypt(nonce, ciphertext, context.encode())
            except (InvalidTag, ValueError):
                continue
        return None

    def _cipher(self, key: bytes) -> AESGCM:
        return AESGCM(derive_key(key, self._purpose))

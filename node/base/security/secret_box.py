"""Encrypts small secrets for storage, with a key derived from the cluster's keys for one purpose.

AES-256-GCM. The owner of a secret is part of what is authenticated, so nobody can have another's secret opened as their
own. Layout: 12 random bytes, then ciphertext and tag. Secrets are sealed with the first key of the ring and opened with
any of them. A secret is lost when its key is removed.
"""

from __future__ import annotations

import os

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.encryption import KeyRing, derive_key

NONCE_BYTES = 12


class SecretBox:
    """Seals and opens secrets for one purpose. A ring of None: a node without a key, which can do neither."""

    def __init__(self, ring: KeyRing | None, purpose: str) -> None:
        self._ring = ring
        self._purpose = purpose

    @property
    def has_key(self) -> bool:
        """Whether there is a key to seal with."""
        return self._ring is not None

    def encrypt(self, content: bytes, context: str) -> bytes:
        """Return the content as only this cluster can read it."""
        assert self._ring is not None, "the caller checks `has_key` first"
        nonce = os.urandom(NONCE_BYTES)
        return nonce + self._cipher(self._ring.keys[0]).encrypt(nonce, content, context.encode())

    def decrypt(self, encrypted: bytes, context: str) -> bytes | None:
        """Return the content; None if no key opens it for this owner."""
        nonce, ciphertext = encrypted[:NONCE_BYTES], encrypted[NONCE_BYTES:]
        for key in self._ring.keys if self._ring else ():
            try:
                return self._cipher(key).decrypt(nonce, ciphertext, context.encode())
            except (InvalidTag, ValueError):
                continue
        return None

    def _cipher(self, key: bytes) -> AESGCM:
        return AESGCM(derive_key(key, self._purpose))

"""Encrypt and authenticate packets, so that they cannot be read, modified, replayed or forged without the key.

This module manages the key ring, subkeys, nonces and replay windows. It does not interpret payloads or use sockets. The
cipher is AES-256-GCM, keys are derived with HKDF-SHA256 (RFC 5869), and replay windows work as in IPsec (RFC 4303,
3.4.3).

Each sender picks a random 8-byte session ID at every boot. A packet's key is derived from the cluster key, the purpose
and that session, and its nonce is a counter. No nonce is therefore reused with a key, even if a node loses its state on
restart.

Packet layout, with sizes in bytes:

     1  marker and version (0xF0 + version, or 0xE0 + version if unencrypted)
     2  key ID
     8  session
     5  counter
     n  ciphertext
    16  tag
"""

import hashlib
import hmac
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from cluster.gossip.errors import BadPacket, InvalidKey

KEY_BYTES: Final = 32
KEY_ID_BYTES: Final = 2
SESSION_BYTES: Final = 8
COUNTER_BYTES: Final = 5
HEADER_BYTES: Final = 1 + KEY_ID_BYTES + SESSION_BYTES + COUNTER_BYTES
TAG_BYTES: Final = 16
ENCRYPTION_OVERHEAD_BYTES: Final = HEADER_BYTES + TAG_BYTES
WINDOW_PACKETS: Final = 1024
SESSIONS_MAX: Final = 16_384  # Cached senders; the least recently seen is evicted.
KEYS_MAX: Final = 8
BODY_LIFETIME_S: Final = 30.0

_ENCRYPTED: Final = 0xF0
_KEY_SLICE: Final = slice(1, 1 + KEY_ID_BYTES)
_SESSION_SLICE: Final = slice(1 + KEY_ID_BYTES, 1 + KEY_ID_BYTES + SESSION_BYTES)
_COUNTER_SLICE: Final = slice(1 + KEY_ID_BYTES + SESSION_BYTES, HEADER_BYTES)
_COUNTER_MAX: Final = (1 << (8 * COUNTER_BYTES)) - 1
_NONCE_PADDING: Final = bytes(12 - COUNTER_BYTES)
_WINDOW_MASK: Final = (1 << WINDOW_PACKETS) - 1
# A body's plaintext starts with a timestamp, one byte for the length of the sender's name, and that name.
_BODY_VERSION: Final = 1
_TIMESTAMP_BYTES: Final = 8
_NAME_START: Final = _TIMESTAMP_BYTES + 1


def derive_key(cluster_key: bytes, purpose: str) -> bytes:
    """Derive the 32-byte subkey for one purpose. Subkeys for different purposes are independent.

    This is HKDF-SHA256 with a fixed salt and one output block. Raises InvalidKey if the cluster key has the wrong
    length.
    """
    if len(cluster_key) != KEY_BYTES:
        raise InvalidKey(f"The cluster key has {len(cluster_key)} bytes, but must have {KEY_BYTES}.")
    pseudo_random = hmac.digest(b"fofoca cluster key", cluster_key, hashlib.sha256)
    return hmac.digest(pseudo_random, purpose.encode() + b"\x01", hashlib.sha256)


class KeyRing:
    """The cluster's keys. The primary key encrypts, and every key can decrypt.

    The ring holds at most `KEYS_MAX` keys, each identified by four hexadecimal digits.
    """

    def __init__(self, cluster_key: bytes, *others: bytes, label: str = "fofoca") -> None:
        self.label = label
        self.removed: tuple[bytes, ...] = ()
        """The keys that `replace` has dropped most recently. They never authenticate a packet or a token."""
        self._keys: dict[bytes, bytes] = {}
        self._ciphers: OrderedDict[tuple[bytes, bytes, str], AESGCM] = OrderedDict()
        self.primary = bytes.fromhex(self.add(cluster_key))
        """The ID of the key that is used for encryption."""
        for key in others:
            self.add(key)

    def add(self, cluster_key: bytes) -> str:
        """Add a key for decryption and return its ID. Adding a key that is already present has no effect."""
        key_id = derive_key(cluster_key, "key id")[:KEY_ID_BYTES]
        existing_key = self._keys.get(key_id)
        if existing_key is not None and not hmac.compare_digest(existing_key, cluster_key):
            raise InvalidKey(
                f"Cannot add the cluster key: another key has the same ID {key_id.hex()}. Generate a new key."
            )
        if existing_key is None and len(self._keys) >= KEYS_MAX:
            raise InvalidKey(
                f"Cannot add the cluster key: the key ring holds at most {KEYS_MAX} keys. Remove one first."
            )
        self._keys[key_id] = cluster_key
        return key_id.hex()

    def use(self, key_id: str) -> None:
        """Make a key the primary key."""
        self.primary = self._find(key_id)

    def remove(self, key_id: str) -> None:
        """Remove a key. Raises InvalidKey if it is the primary key."""
        raw_id = self._find(key_id)
        if raw_id == self.primary:
            raise InvalidKey(f"Cannot remove key {key_id}: it is the primary key. Switch to another key first.")
        del self._keys[raw_id]
        self._ciphers = OrderedDict((name, cipher) for name, cipher in self._ciphers.items() if name[0] != raw_id)

    def replace(self, cluster_key: bytes, *others: bytes) -> None:
        """Replace all keys, making the first one primary. If this raises InvalidKey, nothing has changed."""
        new_ring = KeyRing(cluster_key, *others, label=self.label)
        unchanged_ids = {key_id for key_id, key in new_ring._keys.items() if self._keys.get(key_id) == key}
        self.removed = tuple(key for key in (*self.keys, *self.removed) if key not in new_ring.keys)[:KEYS_MAX]
        self._keys = new_ring._keys
        self.primary = new_ring.primary
        self._ciphers = OrderedDict(
            (name, cipher) for name, cipher in self._ciphers.items() if name[0] in unchanged_ids
        )

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The keys, with the primary key first."""
        primary = self._keys[self.primary]
        return primary, *(key for key in self._keys.values() if key != primary)

    def list(self) -> tuple[tuple[str, bool], ...]:
        """Return (ID, is primary) for every key, in the order of addition."""
        return tuple((key_id.hex(), key_id == self.primary) for key_id in self._keys)

    def __contains__(self, key_id: bytes) -> bool:
        return key_id in self._keys

    def cached_cipher(self, key_id: bytes, session: bytes, purpose: str) -> AESGCM | None:
        """Return the cached cipher for a sender's session, or None."""
        return self._ciphers.get((key_id, session, purpose))

    def make_cipher(self, key_id: bytes, session: bytes, purpose: str) -> AESGCM:
        """Create the cipher for a sender's session and purpose. Raises BadPacket if the key is unknown."""
        cluster_key = self._keys.get(key_id)
        if cluster_key is None:
            raise BadPacket("key", key_id.hex())
        return AESGCM(derive_key(cluster_key, f"{purpose}\0{self.label}\0{session.hex()}"))

    def cache_cipher(self, key_id: bytes, session: bytes, purpose: str, cipher: AESGCM) -> None:
        """Cache a sender's cipher.

        Call this only after authentication, so that forged sessions cannot evict real ones.
        """
        self._ciphers[key_id, session, purpose] = cipher
        if len(self._ciphers) > SESSIONS_MAX:
            self._ciphers.popitem(last=False)

    def _find(self, key_id: str) -> bytes:
        try:
            raw_id = bytes.fromhex(key_id)
        except ValueError:
            raw_id = b""
        if raw_id not in self._keys:
            key_ids = ", ".join(key.hex() for key in self._keys)
            raise InvalidKey(f"Key {key_id!r} is not in the key ring. The available keys are {key_ids}.")
        return raw_id


class Encryptor:
    """Encrypts one sender's packets, with a counter as the nonce."""

    def __init__(self, key_ring: KeyRing, session: bytes, purpose: str) -> None:
        if len(session) != SESSION_BYTES:
            raise InvalidKey(f"The session ID has {len(session)} bytes, but must have {SESSION_BYTES}.")
        self._ring = key_ring
        self._session = session
        self._purpose = purpose
        self._counter = 0

    def encrypt(self, version: int, data: bytes, request: bytes = b"") -> bytes:
        """Return `data` as an encrypted and authenticated packet.

        For a reply, `request` is the header of the request. It is authenticated but not sent, so the receiver must
        supply the same value. A reply uses its request's key, so that a node that missed a key rotation can read it.
        """
        self._counter += 1
        if self._counter > _COUNTER_MAX:
            raise InvalidKey("The session's packet counter is exhausted. Restart the agent to begin a new session.")
        counter = self._counter.to_bytes(COUNTER_BYTES, "big")
        ring = self._ring
        request_key_id = request[_KEY_SLICE]
        key_id = request_key_id if request_key_id in ring else ring.primary
        cipher = ring.cached_cipher(key_id, self._session, self._purpose)
        if cipher is None:
            cipher = ring.make_cipher(key_id, self._session, self._purpose)
            ring.cache_cipher(key_id, self._session, self._purpose, cipher)
        header = b"%c%b%b%b" % (_ENCRYPTED | version, key_id, self._session, counter)
        return header + cipher.encrypt(_NONCE_PADDING + counter, data, header + request)


class Decryptor:
    """Decrypts packets of one purpose from any sender, and rejects replays."""

    def __init__(self, key_ring: KeyRing, purpose: str) -> None:
        self._ring = key_ring
        self._purpose = purpose
        self._windows: OrderedDict[bytes, tuple[int, int]] = OrderedDict()
        """Each session's highest counter, and a bitmap in which bit N is set if `highest - N` was received."""

    def decrypt(self, packet: bytes, context: bytes = b"") -> tuple[int, bytes, bytes]:
        """Return the version, the sender's session and the plaintext. If this raises BadPacket, nothing has changed."""
        marker = packet[0] & 0xF0 if packet else 0
        if len(packet) < ENCRYPTION_OVERHEAD_BYTES:
            raise BadPacket("short", f"{len(packet)} bytes")
        if marker != _ENCRYPTED:
            raise BadPacket("version", f"marker {packet[0]:#x}")
        session = bytes(packet[_SESSION_SLICE])
        counter_bytes = packet[_COUNTER_SLICE]
        counter = int.from_bytes(counter_bytes, "big")
        window = self._windows.get(session, (0, 0))
        if self._is_replay(window, counter):
            raise BadPacket("replayed", f"counter {counter}")
        ciphertext = memoryview(packet)[HEADER_BYTES:]  # A slice would copy a large body.
        key_id = bytes(packet[_KEY_SLICE])
        cached = self._ring.cached_cipher(key_id, session, self._purpose)
        cipher = cached or self._ring.make_cipher(key_id, session, self._purpose)
        try:
            data = cipher.decrypt(_NONCE_PADDING + counter_bytes, ciphertext, packet[:HEADER_BYTES] + context)
        except InvalidTag:
            raise BadPacket("forged", "authentication failed") from None
        if cached is None:
            self._ring.cache_cipher(key_id, session, self._purpose, cipher)
        self._remember(session, window, counter)
        return packet[0] & 0x0F, session, data

    @staticmethod
    def _is_replay(window: tuple[int, int], counter: int) -> bool:
        highest, bits = window
        if counter > highest:
            return False
        age = highest - counter
        return age >= WINDOW_PACKETS or bool(bits >> age & 1)

    def _remember(self, session: bytes, window: tuple[int, int], counter: int) -> None:
        highest, bits = window
        if counter > highest:
            step = counter - highest
            bits = ((bits << step) & _WINDOW_MASK) | 1 if step < WINDOW_PACKETS else 1
            highest = counter
        else:
            bits |= 1 << (highest - counter)
        self._windows[session] = (highest, bits)
        self._windows.move_to_end(session)
        if len(self._windows) > SESSIONS_MAX:
            self._windows.popitem(last=False)


class BodyCipher:
    """Encrypts and decrypts the bodies of requests and replies between nodes. Each node has one instance.

    A body carries its sender's name and a timestamp. It is rejected if it is older than `lifetime_s` or is a replay. To
    bind a reply to its request, pass the request's `nonce_of` to both `encrypt` and `decrypt`.

    `clock` returns wall-clock seconds, so the lifetime must cover the clock skew between nodes.
    """

    def __init__(
        self,
        key_ring: KeyRing,
        sender: str,
        session: bytes,
        clock: Callable[[], float],
        lifetime_s: float = BODY_LIFETIME_S,
    ) -> None:
        name = sender.encode()
        if not 0 < len(name) < 256:
            raise InvalidKey(f"sender: {sender!r} is not valid. Use a name of 1 to 255 bytes.")
        self._prefix = bytes([len(name)]) + name
        self._clock = clock
        self._lifetime_s = lifetime_s
        self._encryptor = Encryptor(key_ring, session, "body")
        self._decryptor = Decryptor(key_ring, "body")

    def encrypt(self, body: bytes, reply_to: bytes = b"") -> bytes:
        """Return the encrypted body. For a reply, `reply_to` is the nonce of the request."""
        sent_ms = int(self._clock() * 1000).to_bytes(_TIMESTAMP_BYTES, "big")
        return self._encryptor.encrypt(_BODY_VERSION, sent_ms + self._prefix + body, reply_to)

    def decrypt(self, encrypted: bytes, reply_to: bytes = b"") -> tuple[str, bytes]:
        """Return the sender's name and the decrypted body. Raises BadPacket if the body is invalid."""
        version, _, data = self._decryptor.decrypt(encrypted, reply_to)
        if version != _BODY_VERSION:
            raise BadPacket("version", f"body version {version}")
        if len(data) <= _NAME_START or len(data) < _NAME_START + data[_TIMESTAMP_BYTES]:
            raise BadPacket("malformed", "the body has no sender")
        age_s = self._clock() - int.from_bytes(data[:_TIMESTAMP_BYTES], "big") / 1000
        if abs(age_s) > self._lifetime_s:
            raise BadPacket(
                "expired",
                f"the sender's timestamp is {abs(age_s):.1f} s {'behind' if age_s > 0 else 'ahead of'} the receiver's "
                f"clock, and the limit is {self._lifetime_s:.0f} s; unless an agent was paused, "
                "synchronize the clocks of the nodes",
            )
        name_end = _NAME_START + data[_TIMESTAMP_BYTES]
        try:
            return data[_NAME_START:name_end].decode(), data[name_end:]
        except UnicodeDecodeError:
            raise BadPacket("malformed", "the sender's name is not valid UTF-8") from None

    @staticmethod
    def nonce_of(encrypted: bytes) -> bytes:
        """Return the bytes that identify an encrypted request, for binding its reply."""
        return encrypted[:HEADER_BYTES]

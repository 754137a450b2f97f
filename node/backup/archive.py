"""The format of a cluster backup, and its encryption.

A file consists of `MAGIC`, a salt, a one-time X25519 public key, and the compressed `ClusterBackup` encrypted with
AES-256-GCM. The operator's X25519 key is derived from the passphrase and the salt with scrypt. The agent receives only
the public half, so neither the passphrase nor the cluster key crosses the network in plaintext.

A cluster with archived jobs has a larger backup, which is streamed. It starts with `STREAM_MAGIC`, and has several
messages with a length before each: the `ClusterBackup`, each segment of the archive, and an empty message. The nonce
counts the messages, so none can be dropped or reordered.
"""

from __future__ import annotations

import hashlib
import itertools
import secrets
import zlib
from collections import deque
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from cluster.store.replica import Record
from node.base.errors import NodeError

MAGIC = b"fofoca cluster backup 1\n"
STREAM_MAGIC = b"fofoca cluster backup 2\n"
LENGTH_BYTES = 4
SALT_BYTES = 16
KEY_BYTES = 32
_NONCE_BYTES = 12
_DAMAGED = "The passphrase is wrong, or the file is damaged or incomplete."


class BackupError(NodeError):
    """A backup cannot be read or restored. The message states the reason and the next step."""


class ClusterBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a backup.

    `keys`: the content of the cluster's key file, or "" if the cluster has no key.
    `ha_disabled`: whether an operator has turned high availability off.
    `ledgers`: the rows of each home node, as table, key and value.
    `files`: the replicated files of the data directory, by name.
    `missing`: the home nodes whose ledgers could not be read.
    `images`: the names of the imported images, whose content is not included.
    `image_digests`: the digests of all named images, or None in a backup of an earlier release.
    `objects`: the cluster objects. Earlier releases stored them in `files`.
    `archived_jobs`: the number of jobs in the segments that follow.
    `missing_archived_jobs`: the number of archived jobs that could not be read.
    """

    cluster: str
    unix_s: float
    keys: str
    gossip_port: int
    api_port: int
    routed: bool
    ha_disabled: bool
    ledgers: dict[str, dict[str, dict[str, bytes]]]
    files: dict[str, bytes]
    missing: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    image_digests: tuple[str, ...] | None = None
    objects: tuple[Record, ...] = ()
    archived_jobs: int = 0
    missing_archived_jobs: int = 0


class Recipient(msgspec.Struct, frozen=True):
    """The public key for which a backup is encrypted, and the salt with which it was derived."""

    salt: bytes
    public_key: bytes


def new_recipient(passphrase: str) -> Recipient:
    """Derive a public key from a passphrase and a new salt."""
    salt = secrets.token_bytes(SALT_BYTES)
    return Recipient(salt, _private_key(passphrase, salt).public_key().public_bytes_raw())


class Writer:
    """Encrypts the messages of one backup. Calls block. The constructor raises ValueError for an invalid key."""

    def __init__(self, recipient: Recipient, *, has_segments: bool) -> None:
        one_time_key = X25519PrivateKey.generate()
        magic = STREAM_MAGIC if has_segments else MAGIC
        self._header = magic + recipient.salt + one_time_key.public_key().public_bytes_raw()
        secret = one_time_key.exchange(X25519PublicKey.from_public_bytes(recipient.public_key))
        self._cipher = _cipher(secret, self._header)
        self._has_segments = has_segments
        self._count = 0

    def start(self, backup: ClusterBackup) -> bytes:
        return self._header + self.message(zlib.compress(msgspec.msgpack.encode(backup), 3))

    def message(self, plaintext: bytes) -> bytes:
        encrypted = self._cipher.encrypt(self._count.to_bytes(_NONCE_BYTES), plaintext, self._header)
        self._count += 1
        return len(encrypted).to_bytes(LENGTH_BYTES) + encrypted if self._has_segments else encrypted


def encrypt(backup: ClusterBackup, recipient: Recipient) -> bytes:
    """Return the content of a backup file without segments. See `Writer`."""
    return Writer(recipient, has_segments=False).start(backup)


def require_backup(content: bytes) -> None:
    """Raise BackupError unless `content` starts like a backup that this version can read."""
    if content.startswith(b"SQLite format"):
        raise BackupError("It is the backup of a single node. Use `fofoca node restore`.")
    if not content.startswith((MAGIC, STREAM_MAGIC)):
        if content.startswith(MAGIC[:-2]):
            raise BackupError("It was written by a newer version of Fofoca. Install that version.")
        raise BackupError("It is not a cluster backup. Use a file written by `fofoca cluster backup`.")


def _messages(file: BinaryIO, passphrase: str) -> Iterator[bytes]:
    key_start = len(MAGIC) + SALT_BYTES
    header = file.read(key_start + KEY_BYTES)
    require_backup(header)
    try:
        one_time_key = X25519PublicKey.from_public_bytes(header[key_start:])
        cipher = _cipher(_private_key(passphrase, header[len(MAGIC) : key_start]).exchange(one_time_key), header)
        if header.startswith(MAGIC):
            yield cipher.decrypt(bytes(_NONCE_BYTES), file.read(), header)
            return
        for number in itertools.count():
            encrypted = file.read(int.from_bytes(file.read(LENGTH_BYTES)))
            plaintext = cipher.decrypt(number.to_bytes(_NONCE_BYTES), encrypted, header)
            if not plaintext:
                return
            yield plaintext
    except (InvalidTag, ValueError, OverflowError, MemoryError):  # The last two come from a damaged length.
        raise BackupError(_DAMAGED) from None


def decrypt(file: BinaryIO, passphrase: str) -> ClusterBackup:
    """Verify a whole file and return its backup. Raises BackupError if it is damaged or the passphrase is wrong."""
    messages = _messages(file, passphrase)
    compressed = next(messages)
    deque(messages, maxlen=0)
    return msgspec.msgpack.decode(zlib.decompress(compressed), type=ClusterBackup)


def read_segments(path: Path, passphrase: str) -> Iterator[bytes]:
    """Yield the segments of the job archive in a backup. Raises BackupError or OSError."""
    with path.open("rb") as file:
        yield from itertools.islice(_messages(file, passphrase), 1, None)


def _private_key(passphrase: str, salt: bytes) -> X25519PrivateKey:
    secret = passphrase.encode(errors="surrogateescape")
    seed = hashlib.scrypt(secret, salt=salt, n=1 << 16, r=8, p=1, maxmem=1 << 27, dklen=KEY_BYTES)
    return X25519PrivateKey.from_private_bytes(seed)


def _cipher(secret: bytes, header: bytes) -> AESGCM:
    return AESGCM(HKDF(SHA256(), KEY_BYTES, salt=None, info=header).derive(secret))

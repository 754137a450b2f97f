"""The format of a cluster backup, and its encryption.

A file starts with `STREAM_MAGIC`, a salt and a one-time X25519 public key. The operator's X25519 key is derived from
the passphrase and the salt with scrypt. The agent receives only the public half, so neither the passphrase nor the
cluster key crosses the network in plaintext.

Messages follow, each encrypted with AES-256-GCM and preceded by its length: the compressed `ClusterBackup`, each
segment of the job archive, and an empty message. The nonce counts the messages, so none can be dropped or reordered.

Releases up to 0.10 also wrote format 1, which starts with `MAGIC` and has a single message. In its plaintext, the
segments follow the compressed data, with a length before each.

A client attaches images and users' files by rewriting the agent's file. The attachments are further
messages after the empty one, where release 0.10 stops reading, and they end with another empty message.

An automatic snapshot has no passphrase. Its X25519 key is derived from the cluster key, and its salt names that key.
"""

import hashlib
import hmac
import itertools
import secrets
import zlib
from collections import deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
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
_TAG_BYTES = 16
_CHUNK_BYTES = 1 << 20
_DAMAGED = "The passphrase is wrong, or the file is damaged or incomplete."
_SNAPSHOT_SALT = b"snapshot"
# The first byte of an attachment's messages. An attachment without an end could not be read completely.
_START, _DATA, _END = b"S", b"D", b"E"
HEADER_BYTES = len(MAGIC) + SALT_BYTES + KEY_BYTES

Secret = str | bytes
"""A passphrase, or the key of a snapshot."""


class BackupError(NodeError):
    """A backup cannot be read or restored. The message states the reason and the next step."""


class Archive(NamedTuple):
    """An upload, the artifacts of a task, or an image, which has no owner. `digest` is the hash of its tar."""

    owner: str
    digest: str

    @classmethod
    def of_image(cls, digest: str) -> Archive:
        return cls("", digest)

    @property
    def is_image(self) -> bool:
        return not self.owner


class WorkloadNeeds(msgspec.Struct, frozen=True, kw_only=True):
    """The data outside the backup that one workload needs.

    `label`: the workload's name in messages.
    `is_instance`: whether it is the job of a service's instance.
    `unnamed_images`: the digests of its images that have neither a name nor a registry, from release 0.11.
    """

    label: str
    is_instance: bool
    uploads: list[Archive]
    artifacts: list[Archive]
    has_unnamed_image: bool
    unnamed_images: list[str] = []


class BackupSummary(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a client needs from the rows. Clients of other releases decode it, so only add optional fields.

    `counts`: the number of jobs, services, schedules, sites and settings.
    `parts`: the number of hosts on which the backup must be restored.
    """

    counts: dict[str, int]
    parts: int
    volumes: list[str]
    needs: list[WorkloadNeeds]


class ClusterBackup(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of a backup.

    `keys`: the content of the cluster's key file, or "" if the cluster had none, which releases up to 0.10 allowed.
    `ha_disabled`: whether an operator has turned high availability off.
    `ledgers`: the rows of each home node, as table, key and value.
    `files`: the replicated files of the data directory, by name.
    `missing`: the home nodes whose ledgers could not be read.
    `images`: the names of the imported images.
    `image_digests`: the digests of the imported images, or None in a backup of an earlier release.
    `objects`: the cluster objects. Earlier releases stored them in `files`.
    `archived_jobs`: the number of jobs in the segments that follow.
    `missing_archived_jobs`: the number of archived jobs that could not be read.
    `summary`: the agent's summary, or None before release 0.8.
    `original_rows`: the home node, table, key and value of each row that a release up to 0.10 reduced in `ledgers`.
    `original_files`: the real `files`, if any row is reduced. `decrypt` puts the original rows and files back.
    `dedicated_cores` and `login_profile`: settings of the host that made the backup, or None before release 0.11.
    `image_names`: the records of the imported images' names, or None before release 0.11.
    `attached`: the archives that follow the segments, or None. The file has an empty list, which `decrypt` fills in.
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
    summary: BackupSummary | None = None
    original_rows: tuple[tuple[str, str, str, bytes], ...] = ()
    original_files: dict[str, bytes] | None = None
    dedicated_cores: bool | None = None
    login_profile: bool | None = None
    image_names: tuple[Record, ...] | None = None
    attached: tuple[Archive, ...] | None = None


class Recipient(msgspec.Struct, frozen=True):
    """The public key for which a backup is encrypted, and the salt with which it was derived."""

    salt: bytes
    public_key: bytes


def new_recipient(passphrase: str) -> Recipient:
    """Derive a public key from a passphrase and a new salt."""
    salt = secrets.token_bytes(SALT_BYTES)
    return Recipient(salt, _private_key(passphrase, salt).public_key().public_bytes_raw())


def snapshot_key(cluster_key: bytes) -> bytes:
    """Return the key of a cluster's snapshots. It does not reveal the cluster key."""
    return hmac.digest(cluster_key, b"fofoca cluster snapshots", "sha256")


def snapshot_recipient(key: bytes) -> Recipient:
    public_key = X25519PrivateKey.from_private_bytes(key).public_key().public_bytes_raw()
    return Recipient((_SNAPSHOT_SALT + hashlib.sha256(public_key).digest())[:SALT_BYTES], public_key)


def is_snapshot(header: bytes) -> bool:
    return header.startswith(_SNAPSHOT_SALT, len(MAGIC))


def is_key_of(header: bytes, key: bytes) -> bool:
    """Return whether a key opens the snapshot that starts with `header`."""
    return len(key) == KEY_BYTES and header.startswith(snapshot_recipient(key).salt, len(MAGIC))


class Writer:
    """Encrypts a backup. Calls block. The constructor raises ValueError for an invalid key."""

    def __init__(self, recipient: Recipient) -> None:
        one_time_key = X25519PrivateKey.generate()
        self._header = STREAM_MAGIC + recipient.salt + one_time_key.public_key().public_bytes_raw()
        secret = one_time_key.exchange(X25519PublicKey.from_public_bytes(recipient.public_key))
        self._cipher = AESGCM(_file_key(secret, self._header))
        self._numbers = itertools.count()

    def start(self, backup: ClusterBackup | Mapping[str, object]) -> bytes:
        return self._header + self.add(_compress(backup))

    def add(self, plaintext: bytes) -> bytes:
        nonce = next(self._numbers).to_bytes(_NONCE_BYTES)
        return _with_length(self._cipher.encrypt(nonce, plaintext, self._header))

    def finish(self) -> bytes:
        return self.add(b"")

    def rewrite(self, file: BinaryIO, passphrase: str, fields: Mapping[str, object]) -> Iterator[bytes]:
        """Yield a copy of a backup with some new fields. Continue it with `attach`, and end it with `finish`."""
        sections = _sections(file, passphrase)
        # A `ClusterBackup` would lose the fields of a later release.
        yield self.start({**msgspec.msgpack.decode(next(sections) or b""), **fields, "attached": ()})
        yield from map(self.add, _until_end(sections))
        yield self.finish()

    def attach(self, archive: Archive, chunks: Iterable[bytes]) -> Iterator[bytes]:
        """Yield an attachment. Raises BackupError for wrong content. After any error, the file is valid without it."""
        checksum = hashlib.sha256()
        yield self.add(_START + msgspec.msgpack.encode(archive))
        for chunk in chunks:
            checksum.update(chunk)
            yield self.add(_DATA + zlib.compress(chunk, level=1))
        if f"sha256:{checksum.hexdigest()}" != archive.digest:
            raise BackupError("The cluster's copy is damaged.")
        yield self.add(_END)


def _compress(backup: ClusterBackup | Mapping[str, object]) -> bytes:
    return zlib.compress(msgspec.msgpack.encode(backup), level=3)


def _with_length(data: bytes) -> bytes:
    return len(data).to_bytes(LENGTH_BYTES) + data


def require_backup(content: bytes) -> None:
    """Raise BackupError unless `content` starts like a backup that this version can read."""
    if content.startswith(b"SQLite format"):
        raise BackupError("It is the backup of a single node. Use `fofoca node restore`.")
    if not content.startswith((MAGIC, STREAM_MAGIC)):
        if content.startswith(MAGIC.removesuffix(b"1\n")):
            raise BackupError("It was written by a newer version of Fofoca. Install that version.")
        raise BackupError("It is not a cluster backup. Use a file written by `fofoca cluster backup`.")


def _sections(file: BinaryIO, secret: Secret) -> Iterator[bytes | None]:
    """Yield the encoded `ClusterBackup`, and then each segment. The file is verified only when the iteration ends.

    Format 2 instead marks the end of the segments with None, and then that of the attachments, if it has any.
    """
    key_start = len(MAGIC) + SALT_BYTES
    header = file.read(HEADER_BYTES)
    require_backup(header)
    try:
        one_time_key = X25519PublicKey.from_public_bytes(header[key_start:])
        private_key = _private_key(secret, header[len(MAGIC) : key_start])
        key = _file_key(private_key.exchange(one_time_key), header)
        if header.startswith(MAGIC):
            yield from _split_plaintext(_decrypt_in_chunks(file, key, header))
        else:
            yield from _decrypt_messages(file, key, header)
    except InvalidTag, ValueError, zlib.error, OverflowError, MemoryError:  # A damaged length causes the last two.
        raise BackupError(_DAMAGED) from None


def _until_end(sections: Iterator[bytes | None]) -> Iterator[bytes]:
    while (section := next(sections, None)) is not None:
        yield section


def _decrypt_in_chunks(file: BinaryIO, key: bytes, header: bytes) -> Iterator[bytes]:
    decryptor = _single_message_cipher(key).decryptor()
    decryptor.authenticate_additional_data(header)
    tail = b""  # Withheld from each chunk, because the file ends with the authentication tag.
    while chunk := file.read(_CHUNK_BYTES):
        data = tail + chunk
        tail = data[-_TAG_BYTES:]
        yield decryptor.update(data[:-_TAG_BYTES])
    decryptor.finalize_with_tag(tail)


def _split_plaintext(chunks: Iterator[bytes]) -> Iterator[bytes]:
    decompressor = zlib.decompressobj()
    pieces = []
    for chunk in chunks:
        pieces.append(decompressor.decompress(chunk))
        if decompressor.eof:
            break
    yield b"".join(pieces)
    buffer = bytearray()
    for chunk in itertools.chain([decompressor.unused_data], chunks):
        buffer += chunk
        while True:
            end = LENGTH_BYTES + int.from_bytes(buffer[:LENGTH_BYTES])
            if end > len(buffer):
                break
            yield bytes(buffer[LENGTH_BYTES:end])
            del buffer[:end]


def _decrypt_messages(file: BinaryIO, key: bytes, header: bytes) -> Iterator[bytes | None]:
    cipher = AESGCM(key)
    for number in itertools.count():
        length = int.from_bytes(file.read(LENGTH_BYTES))
        encrypted = file.read(length)
        plaintext = cipher.decrypt(number.to_bytes(_NONCE_BYTES), encrypted, header)
        yield zlib.decompress(plaintext) if number == 0 else plaintext or None


def _skip_segments(sections: Iterator[bytes | None]) -> bytes:
    """Return the encoded `ClusterBackup`. Also read the segments, because the file is verified only at their end."""
    encoded = next(sections) or b""
    deque(_until_end(sections), maxlen=0)
    return encoded


def decrypt(file: BinaryIO, secret: Secret) -> ClusterBackup:
    """Verify a whole file and return its backup. Raises BackupError if it is damaged or the passphrase is wrong."""
    sections = _sections(file, secret)
    backup = msgspec.msgpack.decode(_skip_segments(sections), type=ClusterBackup)
    if backup.attached is not None:
        attached = tuple(archive for archive, message in _attachment_messages(sections) if message == _END)
        backup = msgspec.structs.replace(backup, attached=attached)
    for home, table, key, row in backup.original_rows:
        backup.ledgers[home][table][key] = row
    files = backup.files if backup.original_files is None else backup.original_files
    return msgspec.structs.replace(backup, files=files, original_rows=(), original_files=None)


def read_segments(path: Path, secret: Secret) -> Iterator[bytes]:
    """Yield the segments of the job archive in a backup that `decrypt` has verified. Raises BackupError or OSError."""
    with path.open("rb") as file:
        yield from itertools.islice(_until_end(_sections(file, secret)), 1, None)


def read_attachments(
    path: Path, secret: Secret, wanted: Collection[Archive]
) -> Iterator[tuple[Archive, Iterator[bytes]]]:
    """Yield some of the archives in a backup's `attached`, each with its chunks. Raises BackupError or OSError."""
    with path.open("rb") as file:
        sections = _sections(file, secret)
        _skip_segments(sections)
        for archive, messages in itertools.groupby(_attachment_messages(sections), key=lambda pair: pair[0]):
            if archive in wanted:
                yield archive, (zlib.decompress(message[1:]) for _, message in messages if message != _END)


def _attachment_messages(sections: Iterator[bytes | None]) -> Iterator[tuple[Archive, bytes]]:
    """Yield each message with data and each end, together with its archive."""
    archive = Archive("", "")
    for message in _until_end(sections):
        if message[:1] == _START:
            archive = msgspec.msgpack.decode(message[1:], type=Archive)
        else:
            yield archive, message


def _private_key(passphrase: Secret, salt: bytes) -> X25519PrivateKey:
    if isinstance(passphrase, bytes):
        return X25519PrivateKey.from_private_bytes(passphrase)
    secret = passphrase.encode(errors="surrogateescape")
    seed = hashlib.scrypt(secret, salt=salt, n=1 << 16, r=8, p=1, maxmem=1 << 27, dklen=KEY_BYTES)
    return X25519PrivateKey.from_private_bytes(seed)


def _file_key(secret: bytes, header: bytes) -> bytes:
    return HKDF(SHA256(), KEY_BYTES, salt=None, info=header).derive(secret)


def _single_message_cipher(key: bytes) -> Cipher[modes.GCM]:
    """Return the cipher of format 1. A constant nonce is safe, because each key encrypts only one message."""
    return Cipher(algorithms.AES(key), modes.GCM(bytes(_NONCE_BYTES)))

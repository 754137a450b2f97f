"""Read and write the cluster's key file, which only its owner may read.

Each line holds one key: 32 random bytes in base64. The first key is used for encryption. A line `# version N` counts
the changes to the cluster's keys, so the file with the higher version is newer. A file without that line has version 0.
"""

import base64
import binascii
import fcntl
import os
import re
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Annotated

import msgspec

from cluster.gossip.encryption import KEY_BYTES, KEYS_MAX
from node.base.errors import InvalidConfig
from node.host.durable_file import closing_fd, write_durably
from scheduler.text_encoding import decode_text

FILE_BYTES_MAX = 4_096
VERSION_LINE = re.compile(rb"# version (\d{1,18})")
CONFIG_FIELD = "cluster.key_file"
PLACEHOLDER = b"# Fofoca generates a key here at its first use.\n"
"""The key file that the package installs, so that an operating system image contains no key."""

Key = Annotated[bytes, msgspec.Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]


class ClusterKeys(msgspec.Struct, frozen=True, array_like=True, order=True, forbid_unknown_fields=True):
    """One version of the cluster's keys, with the primary key first. When two nodes differ, the greater value wins."""

    version: Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]
    keys: Annotated[tuple[Key, ...], msgspec.Meta(min_length=1, max_length=KEYS_MAX)]

    def __repr__(self) -> str:
        return f"ClusterKeys(version={self.version}, {len(self.keys)} keys)"

    @property
    def primary(self) -> bytes:
        """The key that is used for encryption."""
        return self.keys[0]


def create_key(path: Path) -> None:
    """Create a key file that only its owner can read. Raises FileExistsError if the file exists."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(base64.b64encode(secrets.token_bytes(KEY_BYTES)) + b"\n")
        file.flush()
        os.fsync(file.fileno())


def is_placeholder(path: Path) -> bool:
    """Return whether a key file has yet to get its key. `read_keys` reports a file that cannot be read."""
    try:
        with path.open("rb") as file:
            return file.read(FILE_BYTES_MAX) == PLACEHOLDER
    except OSError:
        return False


def generate_key(path: Path) -> None:
    """Generate a key if the file is missing or is a placeholder. Raises InvalidConfig."""
    try:
        with _locked(path.parent):
            if not path.exists() or is_placeholder(path):  # Another process may have been faster.
                write_durably(path, base64.b64encode(secrets.token_bytes(KEY_BYTES)) + b"\n", mode=0o600)
    except OSError as error:
        reason = f"The file has no key yet, and cannot be written: {error.strerror}. Install the cluster's key there."
        raise InvalidConfig(CONFIG_FIELD, str(path), reason) from None


@contextmanager
def _locked(directory: Path) -> Iterator[None]:
    """Serialize the writes to a key file, which agents on the same host may share."""
    with closing_fd(os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield


def read_keys(path: Path) -> ClusterKeys:
    """Read a key file, and first generate its key if it is a placeholder.

    Raises InvalidConfig if it is missing, malformed or accessible to other users.
    """
    try:
        with path.open("rb") as file:
            if os.fstat(file.fileno()).st_mode & 0o077:
                raise InvalidConfig(
                    CONFIG_FIELD, str(path), f"Only the file's owner may have access to it. Run `chmod 600 {path}`."
                )
            content = file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise InvalidConfig(CONFIG_FIELD, str(path), f"The file cannot be read: {error.strerror}.") from None
    if content == PLACEHOLDER:
        generate_key(path)
        return read_keys(path)
    try:
        return _parse(decode_text(content).encode())
    except binascii.Error, ValueError:
        raise InvalidConfig(
            CONFIG_FIELD, str(path), f"The file must have 1 to {KEYS_MAX} lines, each with 32 random bytes in base64."
        ) from None


def write_keys(path: Path, keys: ClusterKeys) -> None:
    """Replace a key file atomically, and block until the change is durable.

    If writing fails, this raises OSError and leaves the old file in place.
    """
    lines = [b"# version %d" % keys.version, *(base64.b64encode(key) for key in keys.keys)]
    with _locked(path.parent):
        write_durably(path, b"\n".join(lines) + b"\n", mode=0o600)


def parse_key(text: str | bytes) -> bytes:
    """Decode a base64 key. Raises ValueError if it is not a valid key."""
    key = base64.b64decode(text, validate=True)
    if len(key) != KEY_BYTES:
        raise ValueError(f"a key has {KEY_BYTES} bytes, not {len(key)}")
    return key


def _parse(content: bytes) -> ClusterKeys:
    version = 0
    keys = list[bytes]()
    for line in content.split(b"\n"):
        line = line.strip()
        if match := VERSION_LINE.fullmatch(line):
            version = int(match[1])
        elif line:
            keys.append(parse_key(line))
    if not 1 <= len(keys) <= KEYS_MAX or len(set(keys)) != len(keys):
        raise ValueError(f"wrong number of keys ({len(keys)}) or a duplicate key")
    return ClusterKeys(version, tuple(keys))

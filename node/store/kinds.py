"""The declaration of a kind of cluster object: its encoding, its encrypted fields and the data that it references.

Key rotation, pruning and backups read these declarations (see `maintenance.py`), so they need no list of kinds.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import msgspec

from cluster.store.replica import TOMBSTONE_TTL_S, Record, encode, next_version, successor
from node.security.secret_box import SecretBox
from scheduler.queries.dependencies import DataKind

VERSION_MAX = 1 << 53


class Reference(NamedTuple):
    """Data that an object needs. `scheduler/queries/dependencies.py` defines the identifiers."""

    kind: DataKind
    identifier: str
    label: str


@dataclass(frozen=True)
class OwnVersion[V]:
    """The encoding of structs that contain their name and a field `version`, and that represent their own removal.

    Nodes compare such entries outside the store too, for example when they move a volume. A new kind does not need it.
    """

    name_of: Callable[[V], str]
    decode_list: Callable[[bytes], list[V]]
    """Parses the output of `encode_list`, and drops invalid entries. Raises ValueError for anything else."""
    lifetime_s: Callable[[V], float]
    """Returns how long after its version an entry expires, or 0 if it is permanent."""
    revision: Callable[[V], int] = lambda entry: 0
    """Orders the entries of one version."""


@dataclass(frozen=True, eq=False)
class Kind[V]:
    """A kind of object. `name` has no slash, and is part of the stored format. msgspec must support `type`."""

    name: str
    type: type[V]
    own_version: OwnVersion[V] | None = None
    encrypted: Mapping[str, Callable[[V], str]] = field(default_factory=dict)
    """The fields that a `SecretBox` has encrypted, each with a function that returns the encryption's context."""
    references: Callable[[V], Iterable[Reference]] | None = None
    """Returns the data that must not be pruned or expire while the object exists."""
    is_backed_up: bool = True
    """False if the objects would be wrong on the new hosts of a restored cluster."""
    upgrade: Callable[[V], V] = lambda value: value
    """Converts an object of an earlier release, which any node's replica or a backup can still bring."""

    @cached_property
    def _decoder(self) -> msgspec.msgpack.Decoder[V]:
        return msgspec.msgpack.Decoder(self.type)

    def key(self, name: str) -> str:
        return f"{self.name}/{name}"

    def decode(self, record: Record) -> V | None:
        """Return a record's object, or None if it was removed. Raises ValueError if the record is invalid."""
        if not record.value:
            return None
        if self.own_version is None:
            return self.upgrade(self._decoder.decode(record.value))
        entries = self.own_version.decode_list(record.value)
        if len(entries) != 1:
            raise ValueError("the record does not contain exactly one valid entry")
        return entries[0]

    def successor(self, name: str, current: Record | None, value: V | None, unix_s: float) -> Record:
        """Return the record that replaces `current`. An entry keeps its own version only if that is higher."""
        if self.own_version is None:
            encoded = b"" if value is None else encode(value)
            return successor(self.key(name), current, encoded, unix_s)
        assert value is not None, "an entry with its own version represents its removal itself"
        if version_of(value) <= version_of(current):
            value = with_fields(value, version=next_version(version_of(current), unix_s))
        return self.record(value)

    def amendment(self, current: Record, value: V) -> Record:
        """Return a record that replaces `current`, but loses against any concurrent change."""
        if self.own_version is None:
            return with_fields(current, version=current.version + 1, value=encode(value))
        return self.record(with_fields(value, version=current.version + 1))

    def record(self, entry: V) -> Record:
        """Return the record of an entry that has its own version."""
        assert self.own_version is not None
        key = self.key(self.own_version.name_of(entry))
        version = version_of(entry)
        lifetime_s = self.own_version.lifetime_s(entry)
        expires_unix_s = version / 1000 + lifetime_s if lifetime_s else 0.0
        return Record(key, version, self.own_version.revision(entry), encode_list([entry]), expires_unix_s)

    def read_list(self, data: bytes) -> list[Record]:
        """Return the records of the output of `encode_list`. Raises ValueError if it is malformed."""
        assert self.own_version is not None
        return [self.record(entry) for entry in self.own_version.decode_list(data)]

    def has_ciphertext(self, value: V) -> bool:
        return any(getattr(value, name) for name in self.encrypted)

    def reencrypted(self, value: V, box: SecretBox | None) -> V:
        """Return an object with its fields encrypted by the primary key. If they already are, return `value` itself."""
        for name, context_of in self.encrypted.items():
            assert box is not None
            ciphertext = box.reencrypt(getattr(value, name), context_of(value))
            if ciphertext is not None:
                value = with_fields(value, **{name: ciphertext})
        return value


def encode_list(entries: Iterable[object]) -> bytes:
    return encode(list(entries))


def version_of(entry: Any) -> int:
    """Return the version of an entry or a record, or 0 for None."""
    return entry.version if entry is not None else 0


def tombstone_lifetime_s(*, is_tombstone: bool) -> float:
    return TOMBSTONE_TTL_S if is_tombstone else 0.0


def with_fields[V](value: V, /, **fields: object) -> V:
    """Return a copy of a struct in which some fields are replaced."""
    assert isinstance(value, msgspec.Struct)
    return msgspec.structs.replace(value, **fields)

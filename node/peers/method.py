"""Declare the calls between nodes. The caller and the handler share one `Method`, so mypy checks both against it."""

from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, overload

import msgspec


@dataclass(frozen=True)
class Codec[T]:
    """The form of a value on the wire. `decode` raises ValueError or msgspec.DecodeError for malformed input."""

    encode: Callable[[T], bytes]
    decode: Callable[[bytes], T]


@dataclass(frozen=True)
class Method[Request, Response]:
    """A call between nodes. The previous release depends on its name and on the bytes that its codecs produce."""

    name: str
    request: Codec[Request]
    response: Codec[Response]
    is_change: bool = False
    """Whether the call expires with its timeout, and a lost response leaves its outcome unknown. See `changes.py`."""


@overload
def msgpack[T](kind: type[T]) -> Codec[T]: ...
@overload
def msgpack(kind: object) -> Codec[Any]: ...
def msgpack(kind: Any) -> Codec[Any]:
    """Return the MessagePack codec of a type. mypy cannot infer a union, so annotate a `Method` that has one."""

    @cache  # Most methods are rarely called, so building every decoder at import would only delay the agent's start.
    def decoder() -> msgspec.msgpack.Decoder[Any]:
        return msgspec.msgpack.Decoder(kind)

    return Codec(msgspec.msgpack.encode, lambda data: decoder().decode(data))


def optional[T](codec: Codec[T]) -> Codec[T | None]:
    """Extend a codec that never produces empty bytes, so that empty bytes stand for None."""

    def encode(value: T | None) -> bytes:
        return b"" if value is None else codec.encode(value)

    def decode(data: bytes) -> T | None:
        return codec.decode(data) if data else None

    return Codec(encode, decode)


def flag(true: bytes) -> Codec[bool]:
    """Return a codec that encodes True as the given bytes, and False as empty bytes."""
    return Codec(lambda value: true if value else b"", bool)


NOTHING: Codec[None] = Codec(lambda _: b"", lambda _: None)
TEXT: Codec[str] = Codec(str.encode, bytes.decode)
DECIMAL: Codec[int] = Codec(lambda number: b"%d" % number, int)
BYTES: Codec[bytes] = Codec(bytes, bytes)
"""Opaque data, such as a chunk of a file."""

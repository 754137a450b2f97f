"""Encode the items of `messages.py` into size-limited messages between nodes, and decode them."""

from collections.abc import Iterable, Iterator, Set
from functools import reduce
from operator import or_
from typing import Annotated

import msgspec

from scheduler.model.encoding import UNCONVERTED, Encoder
from scheduler.model.errors import BadMessage
from scheduler.model.messages import Admit, BindRange, Item

MESSAGE_BYTES_MAX = 1_048_576
"""The maximum size of a message with several items."""
ITEM_BYTES_MAX = 8 << 20
"""The maximum size of a message with a single item, which can contain the largest job spec."""
ITEMS_MAX = 4096
_HEADER_BYTES_MAX = 8
"""An upper bound on the size of a MessagePack array's header."""

_any_item = reduce(or_, Item.__subclasses__())  # the union of all item types
_decoder = msgspec.msgpack.Decoder(Annotated[tuple[_any_item, ...], msgspec.Meta(max_length=ITEMS_MAX)])  # type: ignore[valid-type]


def encode(items: Iterable[Item], size_max: int = MESSAGE_BYTES_MAX, encoder: Encoder = UNCONVERTED) -> Iterator[bytes]:
    """Yield messages that together contain all items, in order.

    A message exceeds `size_max` bytes only if it consists of a single item that does.
    """
    if isinstance(items, list) and 0 < len(items) <= ITEMS_MAX:
        message = encoder.encode(items)
        if len(message) <= size_max or len(items) == 1:
            yield message
            return
    batch: list[msgspec.Raw] = []
    size = _HEADER_BYTES_MAX
    for item in items:
        raw = encoder.encode(item)
        if batch and (size + len(raw) > size_max or len(batch) == ITEMS_MAX):
            yield encoder.encode(batch)
            batch = []
            size = _HEADER_BYTES_MAX
        batch.append(msgspec.Raw(raw))
        size += len(raw)
    if batch:
        yield encoder.encode(batch)


def decode(message: bytes, size_max: int = ITEM_BYTES_MAX) -> tuple[Item, ...]:
    """Return the items of a message. Raises BadMessage if the message is too large or malformed."""
    if len(message) > size_max:
        raise BadMessage(f"The message has {len(message)} bytes, but the limit is {size_max}.")
    try:
        items: tuple[Item, ...] = _decoder.decode(message)
    except (msgspec.MsgspecError, RecursionError, UnicodeDecodeError) as error:
        raise BadMessage(f"Cannot decode the scheduler message: {error}.") from error
    return items


def split_items(message: bytes, types: tuple[type[Item], ...]) -> tuple[list[bytes], list[bytes]]:
    """Split a message into messages with the items of `types`, and messages with all other items."""
    tags = (UNCONVERTED.encode(item_type.__struct_config__.tag) for item_type in types)
    if not any(tag in message for tag in tags):  # This saves decoding most messages.
        return [], [message]
    items = decode(message, len(message))
    selected = [item for item in items if isinstance(item, types)]
    others = [item for item in items if not isinstance(item, types)]
    return list(encode(selected)), list(encode(others))


def drop_admit_requests(message: bytes, jobs: Set[int]) -> bytes | None:
    """Remove from a message the requests to start tasks of `jobs`. Return None if no items remain."""
    sent = decode(message, len(message))
    items = []
    for item in sent:
        request = item.request if isinstance(item, BindRange) else item
        if not (isinstance(request, Admit) and request.job in jobs):
            items.append(item)
    return next(encode(items, size_max=2 * len(message)), None)  # The items must stay in one message.

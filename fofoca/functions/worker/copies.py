"""Give each call of a batch its own arguments."""

import io
import pickle
lazy import copy
lazy from collections.abc import Iterator
lazy from typing import Any

lazy import cloudpickle

from .loading import stored


def isolated(calls: list[Any]) -> Iterator[Any]:
    """Yield a copy of each call's arguments, so that a call that modifies them does not affect the later calls.

    The client pickles a batch as a whole, so that an object that is passed to many calls is sent only once. The values
    of `put` are not copied.
    """
    put_values = {id(item): item for item in stored.values.values()}
    for call in calls[:-1]:
        try:
            if put_values:
                duplicate = _copy(pickle.Pickler, call, put_values)
            else:
                duplicate = pickle.loads(pickle.dumps(call, pickle.HIGHEST_PROTOCOL))  # noqa: S301
        except Exception:  # noqa: BLE001 (deepcopy is slower, but supports the classes that were sent with their code)
            duplicate = _deep_copy(call, put_values)
        yield duplicate
    yield from calls[-1:]  # The last call needs no copy.


def _copy(base: Any, value: object, put_values: dict[int, object]) -> object:
    class Pickler(base):  # type: ignore[misc]
        def persistent_id(self, item: object) -> int | None:
            return id(item) if id(item) in put_values else None

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, identity: int) -> object:
            return put_values[identity]

    file = io.BytesIO()
    Pickler(file, pickle.HIGHEST_PROTOCOL).dump(value)
    file.seek(0)
    return Unpickler(file).load()


def _deep_copy(value: object, put_values: dict[int, object]) -> object:
    try:
        return copy.deepcopy(value, dict(put_values))
    except Exception:  # noqa: BLE001 (only cloudpickle supports some objects, such as modules)
        return _copy(cloudpickle.Pickler, value, put_values)

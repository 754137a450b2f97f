"""A base class for records of the Python API that were released as named tuples and have gained fields since."""

import dataclasses
from collections.abc import Iterator
from typing import Any, ClassVar, Self


class _PositionalFields:
    def __get__(self, _record: object, owner: Any) -> tuple[str, ...]:
        return tuple(field.name for field in dataclasses.fields(owner) if not field.kw_only)


class Record:
    """The base of a dataclass that behaves like a named tuple of its positional fields.

    Programs may unpack a released record, so its length must not change. As in `os.stat_result`, further fields are
    available only by name. Declare them after `dataclasses.KW_ONLY`.
    """

    __dataclass_fields__: ClassVar[dict[str, Any]]
    _fields = _PositionalFields()

    def __iter__(self) -> Iterator[Any]:
        return (getattr(self, name) for name in self._fields)

    def __len__(self) -> int:
        return len(self._fields)

    def __getitem__(self, index: int | slice) -> Any:
        return tuple(self)[index]

    def count(self, value: object) -> int:
        return tuple(self).count(value)

    def index(self, value: object, *bounds: int) -> int:
        return tuple(self).index(value, *bounds)

    def _asdict(self) -> dict[str, Any]:
        return {name: getattr(self, name) for name in self.__dataclass_fields__}

    def _replace(self, **changes: Any) -> Self:
        return dataclasses.replace(self, **changes)

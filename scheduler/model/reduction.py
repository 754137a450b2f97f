"""Reduce an encoded record to the fields and values that this release accepts.

The parts of a spec and the settings reject unknown fields, and enums reject unknown values. That protects agents, but
it would stop a client that only summarizes or simulates the records of a newer release. Never run a reduced record.
"""

from contextlib import suppress
from functools import cache
from typing import Any

from msgspec import inspect

_type_info = cache(inspect.type_info)


class Unreadable(ValueError):
    """A value has no form that this release accepts, such as a new kind of setting."""


class Reducer:
    """Removes unknown names from values that were decoded without a type.

    An unknown value removes the nearest optional field or list element that contains it.
    """

    def __init__(self) -> None:
        self._fields: dict[type, dict[str, inspect.Field]] = {}
        self._omitted: set[str] = set()

    def reduce(self, value: object, kind: type) -> set[str]:
        """Reduce a value of this release's type `kind` in place, and return the omitted names. Raises Unreadable."""
        self._omitted = set()
        self._reduce(value, _type_info(kind))
        return self._omitted

    def _reduce(self, value: Any, kind: inspect.Type) -> None:
        if isinstance(value, dict):
            self._reduce_mapping(value, self._select_member(value, kind))
        elif isinstance(value, list):
            self._reduce_array(value, self._select_member(value, kind))
        elif isinstance(value, str):
            member = self._select_member(value, kind)
            if isinstance(member, inspect.EnumType) and value not in member.cls:
                raise self._unreadable(value)

    def _select_member(self, value: Any, kind: inspect.Type) -> inspect.Type:
        """Return the type of a value that is optional, or is one of several tagged structs."""
        if not isinstance(kind, inspect.UnionType):
            return kind
        members = [member for member in kind.types if not isinstance(member, inspect.NoneType)]
        structs = [member for member in members if isinstance(member, inspect.StructType)]
        if len(structs) < 2 or not isinstance(value, dict):
            return members[0]
        tag = value.get(structs[0].tag_field)
        for struct in structs:
            if struct.tag == tag:
                return struct
        raise self._unreadable(str(tag))

    def _reduce_mapping(self, value: dict[str, Any], kind: inspect.Type) -> None:
        if isinstance(kind, inspect.StructType):
            self._reduce_struct(value, kind)
        elif isinstance(kind, inspect.DictType):
            for element in value.values():
                self._reduce(element, kind.value_type)

    def _reduce_struct(self, value: dict[str, Any], kind: inspect.StructType) -> None:
        fields = self._known_fields(kind)
        for name in list(value):
            if name in fields:
                try:
                    self._reduce(value[name], fields[name].type)
                except Unreadable:
                    if fields[name].required:
                        raise
                    del value[name]
            elif kind.forbid_unknown_fields and name != kind.tag_field:
                self._omitted.add(name)
                del value[name]

    def _reduce_array(self, value: list[Any], kind: inspect.Type) -> None:
        if isinstance(kind, inspect.StructType):
            for element, field in zip(value, kind.fields, strict=False):
                self._reduce(element, field.type)
        elif isinstance(kind, inspect.TupleType):
            for element, element_kind in zip(value, kind.item_types, strict=False):
                self._reduce(element, element_kind)
        elif isinstance(kind, inspect.CollectionType):
            readable = []
            for element in value:
                with suppress(Unreadable):  # The cause is among the omitted names.
                    self._reduce(element, kind.item_type)
                    readable.append(element)
            value[:] = readable

    def _known_fields(self, kind: inspect.StructType) -> dict[str, inspect.Field]:
        if kind.cls not in self._fields:
            self._fields[kind.cls] = {field.encode_name: field for field in kind.fields}
        return self._fields[kind.cls]

    def _unreadable(self, name: str) -> Unreadable:
        self._omitted.add(name)
        return Unreadable(f"unknown value {name!r}")

"""Declare configuration sections. Each setting is parsed, validated and documented from a single declaration.

    @dataclass(frozen=True, kw_only=True)
    class Api(Section, name="api", about="..."):
        port: int = setting(8642, "TCP port of the HTTP API", low=1, high=65_535)

A setting's name determines its unit: `..._bytes` also accepts "64M", `..._s` accepts "5m", and `..._milli` accepts
"1.5" (cores). A section validates itself in its constructor, so a configuration that is built in Python gets the same
checks as one from a file.
"""

import dataclasses
import math
import re
import types
import typing
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self
lazy import difflib

from node.base.errors import InvalidConfig, InvalidValue
from node.base.notation.quantities import parse_cpu, parse_duration, parse_size
from node.config.migrations import EARLIER_NAMES

TEXT_LENGTH_MAX = 4_096
LIST_LENGTH_MAX = 1_000

_QUANTITIES: dict[str, Callable[[str, str], float]] = {
    "_bytes": parse_size,
    "_s": parse_duration,
    "_milli": parse_cpu,
}
_TYPE_NAMES = {int: "an integer", float: "a number", str: "a string", bool: "true or false"}


@dataclass(frozen=True, kw_only=True)
class Declaration:
    """The documentation and constraints of a setting, in addition to its name, type and default."""

    meaning: str
    trade_off: str = ""
    unset: str = ""
    """A description of the behaviour when the setting is not set."""
    low: float | None = None
    high: float | None = None
    choices: tuple[str, ...] = ()
    pattern: str = ""
    """The pattern for a string, for each item of a list, or for each key of a table."""
    values: str = ""
    """The pattern for each value of a table."""
    expected: str = ""
    """A noun phrase that describes the valid values, for error messages and the reference."""


PATH = {"pattern": r"/.*", "expected": "an absolute path"}
"""The `setting` arguments for an absolute path."""


def setting(default: Any, meaning: str, **declared: Any) -> Any:
    """Declare a setting. Keyword arguments set the other fields of its `Declaration`."""
    metadata = {"declaration": Declaration(meaning=meaning, **declared)}
    if callable(default):
        return dataclasses.field(default_factory=default, metadata=metadata)
    return dataclasses.field(default=default, metadata=metadata)


@dataclass(frozen=True, kw_only=True)
class Section:
    """The base class for an immutable configuration table. The constructor raises InvalidConfig for invalid values."""

    section: ClassVar[str] = ""
    about: ClassVar[str] = ""
    _given: ClassVar[frozenset[str]] = frozenset()
    """The settings that the file names. `read` sets it on the instance."""

    def __init_subclass__(cls, *, name: str = "", about: str = "", **rest: Any) -> None:
        super().__init_subclass__(**rest)
        cls.section = name
        cls.about = about

    def __post_init__(self) -> None:
        for field, kind in fields_of(type(self)):
            _check(f"{self.section}.{field.name}", getattr(self, field.name), kind, declaration_of(field))

    @classmethod
    def read(cls, table: object) -> Self:
        """Build a section from a TOML table.

        Raises InvalidConfig for unknown keys, wrong types and values out of range.
        """
        if not isinstance(table, dict):
            name = cls.section
            raise InvalidConfig(name, table, f"The section must be a TOML table, written as [{name}].")
        kinds = {field.name: kind for field, kind in fields_of(cls)}
        given = known_entries(table, kinds, cls.section)
        values = {key: _convert(f"{cls.section}.{key}", value, kinds[key]) for key, value in given.items()}
        section = cls(**values)
        object.__setattr__(section, "_given", frozenset(given))
        return section

    def is_given(self, name: str) -> bool:
        """Return whether a setting with a constant default was set, even to that default."""
        return name in self._given or getattr(self, name) != getattr(type(self), name)


def known_entries(table: Mapping[str, Any], known: Collection[str], *path: str) -> dict[str, Any]:
    """Return a table with the keys in `known`. Raises InvalidConfig for other keys, and for two names of one key."""
    entries = {}
    for spelling, value in table.items():
        key = spelling if spelling in known else EARLIER_NAMES.get(spelling, "")
        if key not in known:
            raise InvalidConfig(".".join((*path, spelling)), value, unknown_key(spelling, list(known)))
        if key != spelling and key in table:
            raise InvalidConfig(".".join((*path, key)), value, f"`{spelling}` is its former name. Use only `{key}`.")
        entries[key] = value
    return entries


def unknown_key(key: str, known: list[str]) -> str:
    suggestions = difflib.get_close_matches(key, known, n=1)
    if suggestions:
        return f"There is no such setting. Did you mean `{suggestions[0]}`?"
    return f"There is no such setting. The valid settings are: {', '.join(known)}."


def fields_of(cls: type[Section]) -> list[tuple[dataclasses.Field[Any], Any]]:
    hints = typing.get_type_hints(cls)
    return [(field, hints[field.name]) for field in dataclasses.fields(cls)]


def declaration_of(field: dataclasses.Field[Any]) -> Declaration:
    declaration: Declaration = field.metadata["declaration"]
    return declaration


def describe_type(name: str, kind: Any) -> str:
    """Return the name of a setting's type for the documentation."""
    kind, _ = _unwrap_optional(kind)
    if typing.get_origin(kind) is tuple:
        return "list of strings"
    if typing.get_origin(kind) is dict:
        return "table of strings"
    suffix = _quantity_suffix(name)
    type_name = _TYPE_NAMES[kind].removeprefix("a ").removeprefix("an ")
    quantity_names = {"_bytes": "size", "_s": "duration", "_milli": "cores"}
    return quantity_names.get(suffix, type_name)


def describe_bounds(declaration: Declaration) -> str:
    if declaration.choices:
        return "one of " + ", ".join(declaration.choices)
    low = declaration.low
    high = declaration.high
    if low is not None and high is not None:
        return f"from {low:,} to {high:,}"
    if low is not None:
        return f"{low:,} or more"
    return f"{high:,} or less" if high is not None else ""


def _unwrap_optional(kind: Any) -> tuple[Any, bool]:
    """Return (X, True) for the type `X | None`, and (X, False) for a plain type X."""
    if isinstance(kind, types.UnionType):
        return next(part for part in typing.get_args(kind) if part is not type(None)), True
    return kind, False


def _quantity_suffix(name: str) -> str:
    for suffix in _QUANTITIES:
        if name.removesuffix("_max").endswith(suffix):
            return suffix
    return ""


def _convert(name: str, value: Any, kind: Any) -> Any:
    kind, _ = _unwrap_optional(kind)
    suffix = _quantity_suffix(name)
    if suffix and isinstance(value, str):
        try:
            return _QUANTITIES[suffix](value, name)
        except InvalidValue as error:
            raise InvalidConfig(error.field, error.value, error.expected) from None
    if kind is float and isinstance(value, int) and not isinstance(value, bool):
        return float(value)
    if typing.get_origin(kind) is dict and isinstance(value, dict):
        return {key: _join_list(child) for key, child in value.items()}
    if typing.get_origin(kind) is tuple and isinstance(value, list):
        return tuple(value)
    return value


def _join_list(value: Any) -> Any:
    """Join a list of strings with spaces, because a table's value may be written as a list."""
    is_string_list = isinstance(value, list) and all(isinstance(element, str) and element for element in value)
    return " ".join(value) if is_string_list else value


def _check(name: str, value: Any, kind: Any, declaration: Declaration) -> None:
    kind, optional = _unwrap_optional(kind)
    if optional and value is None:
        return
    if typing.get_origin(kind) in (tuple, dict):
        _check_collection(name, value, typing.get_origin(kind), declaration)
    elif type(value) is not kind or (kind is float and not math.isfinite(value)):
        raise InvalidConfig(name, value, _expected(declaration, _TYPE_NAMES[kind]))
    elif kind is str:
        _check_text(name, value, declaration)
    else:
        is_too_low = declaration.low is not None and value < declaration.low
        is_too_high = declaration.high is not None and value > declaration.high
        if is_too_low or is_too_high:
            raise InvalidConfig(name, value, _expected(declaration, _TYPE_NAMES[kind]))


def _check_collection(name: str, value: Any, kind: Any, declaration: Declaration) -> None:
    if not isinstance(value, kind) or len(value) > LIST_LENGTH_MAX:
        description = "a list of strings" if kind is tuple else "a table of strings"
        raise InvalidConfig(
            name, value, _expected(declaration, f"{description} with at most {LIST_LENGTH_MAX} entries")
        )
    for item in value:
        _check_text(name, item, declaration)
    if isinstance(value, dict):
        for key, item in value.items():
            _check_text(f"{name}.{key}", item, dataclasses.replace(declaration, pattern=declaration.values))


def _check_text(name: str, value: Any, declaration: Declaration) -> None:
    valid = isinstance(value, str) and len(value) <= TEXT_LENGTH_MAX and "\0" not in value
    if valid and declaration.choices:
        valid = value in declaration.choices
    if valid and declaration.pattern:
        valid = re.fullmatch(declaration.pattern, value, re.ASCII) is not None
    if not valid:
        raise InvalidConfig(name, value, _expected(declaration, "a string"))


def _expected(declaration: Declaration, kind: str) -> str:
    if declaration.expected:
        return f"Use {declaration.expected}."
    bound = describe_bounds(declaration)
    if declaration.choices or not bound:
        return f"The value must be {bound or kind}."
    separator = " " if bound.startswith("from") else ", "
    return f"The value must be {kind}{separator}{bound}."

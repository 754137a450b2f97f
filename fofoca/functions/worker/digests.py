"""Compute digests of a module's variables, which are equal in two processes if the values are equal.

Loggers, locks, connections and most other objects of libraries belong to one process, so their state is left out.
"""

import opcode
import sys
import zlib
from collections import deque
from functools import lru_cache, partial
from itertools import islice
from types import CodeType, FunctionType, MemberDescriptorType, MethodType, ModuleType
lazy from collections.abc import Container, Iterator
lazy from typing import Any

ITEMS_MAX = 1_000
DEPTH_MAX = 8
BYTES_PER_ITEM = 64
_COMPARED_AS_TEXT = {"datetime", "decimal", "fractions", "pathlib"}
_COMPARED_BY_ATTRIBUTES = {"argparse.Namespace", "types.SimpleNamespace"}
_CALL_SETUP = ("CACHE", "EXTENDED_ARG", "LOAD_ATTR", "LOAD_METHOD", "NOP", "PUSH_NULL")
_IGNORED_OPCODES = bytes(number for name, number in opcode.opmap.items() if name in _CALL_SETUP and number < 256)
_OPERATORS = {opcode.opmap.get(name) for name in ("BINARY_OP", "COMPARE_OP", "CONTAINS_OP", "IS_OP", "LOAD_FAST")}


def digests_of(module: ModuleType, packages: Container[str], objects: list[Any]) -> dict[str, int]:
    """Return the digests of a module's variables and its classes' attributes. `packages` are the user's own.

    `objects` receives the values and their members, except for numbers and strings.
    """
    digests = {}
    for name, value in variables_of(module):
        try:
            digests[name] = _digest(value, packages, objects, ITEMS_MAX, depth=0)
        except Exception:  # noqa: BLE001 (an object that cannot be inspected must not fail the call)
            digests[name] = 0
    return digests


def digest_of(value: object, packages: Container[str]) -> int:
    return _digest(value, packages, [], ITEMS_MAX, depth=0)


def is_compared(kind: type, packages: Container[str]) -> bool:
    """Return whether the attributes of a type's instances are a part of their digest."""
    package = kind.__module__.partition(".")[0]
    return package in packages or package == "__main__" or f"{package}.{kind.__name__}" in _COMPARED_BY_ATTRIBUTES


def is_lazy_import(value: object) -> bool:
    return type(value).__name__ == "lazy_import"


def variables_of(module: ModuleType) -> Iterator[tuple[str, object]]:
    for name, value in list(vars(module).items()):
        if name.startswith("__") or type(value) is ModuleType or is_lazy_import(value):
            continue
        yield name, value
        if issubclass(type(value), type) and value.__module__ == module.__name__:
            for attribute, member in list(vars(value).items()):
                is_special = attribute.startswith("_") and attribute.endswith("_")
                # attrs generates a `__hash__` whose code differs between processes.
                if not is_special or (type(member) is FunctionType and attribute != "__hash__"):
                    yield f"{name}.{attribute}", member


def _digest(value: Any, packages: Container[str], objects: list[Any], items_max: int, depth: int) -> int:
    kind = type(value)  # `isinstance` would evaluate lazy proxies.
    if value is None or kind in (bool, int, float, complex, range):
        return _checksum(value)
    if issubclass(kind, (str, bytes, bytearray)):
        return _checksum((len(value), value[: items_max * BYTES_PER_ITEM]))
    objects.append(value)
    label, parts = _describe(value, packages, items_max)
    if depth == DEPTH_MAX or len(parts) > items_max:
        return _checksum(label)
    # Equal shares of the limit make the result independent of a set's order, which differs between processes.
    digests = [_digest(part, packages, objects, items_max // len(parts), depth + 1) for part in parts]
    if issubclass(kind, dict):  # Its parts alternate between keys and values.
        return _checksum((label, sorted(zip(digests[::2], digests[1::2], strict=True))))
    if issubclass(kind, (set, frozenset)):
        digests.sort()
    return _checksum((label, digests))


def _checksum(value: object) -> int:
    return zlib.crc32(ascii(value).replace("\\\\", "/").encode())  # The client's paths may be those of Windows.


def _describe(value: Any, packages: Container[str], items_max: int) -> tuple[object, list[Any]]:
    """Return a printable label of a value, and the values that it contains."""
    kind = type(value)
    if kind is FunctionType:
        if str(value.__globals__.get("__name__")).partition(".")[0] not in packages:
            return value.__name__, []
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        groups = (value.__defaults__ or (), (value.__kwdefaults__ or {}).values(), vars(value).values(), cells)
        parts = [tuple(member for member in group if not _is_memo(member, value)) for group in groups]
        return _code_digest(value.__code__), [part for part in parts if part]
    if issubclass(kind, dict):
        return len(value), [part for item in islice(dict.items(value), items_max // 2) for part in item]
    if issubclass(kind, (list, tuple, deque)):
        return len(value), list(islice(value, items_max))
    if issubclass(kind, (set, frozenset)):
        return len(value), list(islice(value, items_max + 1))
    if issubclass(kind, type):
        is_users_class = value.__module__.partition(".")[0] in packages
        return (value.__name__, is_users_class and _is_replaced(value)), []
    if kind in (staticmethod, classmethod, MethodType):
        return "method", [value.__func__]
    if kind is property:
        return "property", [value.fget]
    if kind is partial:
        return "partial", [value.func, value.args, value.keywords]
    return _describe_instance(value, packages, items_max)


def _is_memo(member: object, function: FunctionType) -> bool:
    """Return whether a member of a function is a dictionary to which no module variable refers."""
    return type(member) is dict and all(member is not value for value in list(function.__globals__.values()))


def _describe_instance(value: Any, packages: Container[str], items_max: int) -> tuple[object, list[Any]]:
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    name = f"{package}.{kind.__name__}"
    if is_compared(kind, packages):
        attributes = dict(getattr(value, "__dict__", {}))
        for base in kind.__mro__[:-1]:
            for slot, member in vars(base).items():
                if type(member) is MemberDescriptorType and not slot.startswith("__"):  # Those of C hold addresses.
                    attributes[slot] = getattr(value, slot, None)
        return name, [attributes]
    if package in _COMPARED_AS_TEXT or name == "re.Pattern":
        return str(value), []
    if package == "numpy" and hasattr(kind, "flat"):
        return value.shape, value.flat[:items_max].tolist()
    if name in ("builtins.builtin_function_or_method", "numpy.ufunc"):
        return value.__name__, []
    if name == "functools._lru_cache_wrapper":
        return name, [value.__wrapped__]
    return "mock" if package == "unittest" else "object", []


def _is_replaced(definition: type) -> bool:
    """Return whether a reload has replaced a class. IPython's autoreload also updates the old class."""
    namespace = getattr(sys.modules.get(definition.__module__), "__dict__", {})
    current = namespace.get(definition.__qualname__, definition)
    return current is not definition and "IPython.extensions.autoreload" not in sys.modules


@lru_cache(maxsize=1 << 14)
def _code_digest(code: CodeType) -> int:
    """Leave out positions and the setup of calls, which differ if autoreload has compiled a function on its own."""
    opcodes = code.co_code[::2]
    arguments = code.co_code[1::2]
    operators = [argument for number, argument in zip(opcodes, arguments, strict=True) if number in _OPERATORS]
    constants = [
        _code_digest(constant) if isinstance(constant, CodeType) else digest_of(constant, ())
        for constant in code.co_consts
    ]
    return _checksum((opcodes.translate(None, _IGNORED_OPCODES), operators, code.co_names, constants))

"""Generate JSON values from the types that the API declares."""

import random
from collections.abc import Sequence
from functools import cache
from typing import Any

from msgspec import inspect

from tests.simulation.workload.plan import NOW
from tests.simulation.workload.vocabulary import GIB, JOB, MIB, NODE, USER, VALUES

type_info = cache(inspect.type_info)
UNKNOWN_JOB = "999001"
_PYTHON_TYPES = {
    inspect.StrType: str,
    inspect.IntType: int,
    inspect.FloatType: int | float,
    inspect.StructType: dict,
}


def without_none(kind: inspect.Type) -> inspect.Type:
    if isinstance(kind, inspect.Metadata):
        return without_none(kind.type)
    if isinstance(kind, inspect.UnionType):
        return next(member for member in kind.types if not isinstance(member, inspect.NoneType))
    return kind


def _vocabulary(path: str, kind: inspect.Type) -> Sequence[Any]:
    """Return the values of the longest key that matches the path and suits the type."""
    while path:
        if path in VALUES:
            example = VALUES[path][0]
            if example == JOB or str(example).startswith(NOW) or isinstance(example, _PYTHON_TYPES.get(type(kind), ())):
                return VALUES[path]
        path = path.partition(".")[2]
    return ()


class Values:
    """A source of values that refer to the nodes, users and earlier jobs of one plan."""

    def __init__(self, rng: random.Random, nodes: Sequence[str], users: Sequence[str]) -> None:
        self.rng = rng
        self.nodes = nodes
        self.users = users
        self.jobs: list[str] = []

    def chance(self, probability: float) -> bool:
        return self.rng.random() < probability

    def choose(self, choices: Sequence[Any]) -> Any:
        value = self.rng.choice(choices)
        if value == JOB:
            return self.rng.choice(self.jobs[-4:] or [int(UNKNOWN_JOB)])
        if isinstance(value, str):
            return value.replace(NODE, self.rng.choice(self.nodes)).replace(USER, self.rng.choice(self.users))
        return value

    def of(self, kind: inspect.Type, path: str) -> Any:
        kind = without_none(kind)
        if isinstance(kind, inspect.CollectionType):
            return [self.of(kind.item_type, path)]
        if choices := _vocabulary(path, kind):
            return self.choose(choices)
        match kind:
            case inspect.StructType():
                return self.struct(kind, path, min(0.4, 1.5 / len(kind.fields)))
            case inspect.DictType():
                return {self.of(kind.key_type, path): self.of(kind.value_type, path)}
            case inspect.EnumType():
                return self.rng.choice(list(kind.cls)).value
            case inspect.LiteralType():
                return self.rng.choice(kind.values)
            case inspect.BoolType():
                return self.chance(0.5)
            case inspect.IntType() | inspect.FloatType():
                return self._number(path)
            case inspect.BytesType():
                return self.rng.choice(("b25l", "dHdv"))
        return self.rng.choice(("one", "two"))

    def field(self, field: inspect.Field, parent_path: str) -> Any:
        if isinstance(field.default, bool) and self.chance(0.6):
            return not field.default
        return self.of(field.type, f"{parent_path}.{field.encode_name}")

    def struct(self, kind: inspect.StructType, path: str, optional_share: float) -> dict[str, Any]:
        chosen = [field for field in kind.fields if field.required or self.chance(optional_share)]
        return {field.encode_name: self.field(field, path) for field in chosen}

    def set_field(self, body: dict[str, Any], kind: inspect.StructType, path: str, parent_path: str = "") -> None:
        """Set a nested field such as `life.health.tcp`, and the required fields of its parents."""
        name, _, rest = path.partition(".")
        field = next(field for field in kind.fields if field.encode_name == name)
        if not rest:
            body[name] = self.field(field, parent_path)
            return
        inner = without_none(field.type)
        inner_path = f"{parent_path}.{name}"
        if name not in body:
            body[name] = self.struct(inner, inner_path, 0)
        self.set_field(body[name], inner, rest, inner_path)

    def _number(self, path: str) -> Any:
        name = path.rpartition(".")[2]
        if name.endswith("unix_s"):
            return f"{NOW}{self.rng.choice((0, 5, 20))}"
        if name.endswith("_s"):
            return self.rng.choice((1, 3, 8, 20))
        if "bytes" in name:
            return self.rng.choice((64 * MIB, 256 * MIB, GIB, 3 * GIB))
        return self.rng.choice((1, 2, 3))

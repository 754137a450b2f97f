"""Translate the API's structs to the `TypedDict`s that describe their decoded JSON."""

import json
from collections.abc import Iterable
from typing import Any

from msgspec import NODEFAULT, inspect

from node.api.schema.job_schema import JobBody

ObjectType = inspect.StructType | inspect.TypedDictType

OPEN_BODY = "Mapping[str, Any]"
"""The type of a body that clients assemble from the table of job options or from the fields that a user names."""
DECODED_AS_STRUCTS = ("NodeSnapshot", "EndedPage")
"""The responses that contain the scheduler's model. Clients decode them with msgspec."""
RENAMED = {
    "cluster.problems.model.Problem": "ClusterProblemDocument",
    "node.api.cluster.users.UserDocument": "UserStatusDocument",
    "node.operations.restores.RestoreBody": "VolumeRestoreBody",
}
"""The names for structs whose own name is not unique."""
WITH_PARTIAL_FORM = ("NodeDocument", "ResultDocument", "TaskDocument")
"""The documents that also get a `Partial` type, for clients that use an empty dictionary in place of a missing one."""

_SCALARS: dict[type[inspect.Type], str] = {
    inspect.AnyType: "Any",
    inspect.BoolType: "bool",
    inspect.BytesType: "str",
    inspect.FloatType: "float",
    inspect.IntType: "int",
    inspect.NoneType: "None",
    inspect.StrType: "str",
}


def union(annotations: Iterable[str]) -> str:
    """Return the union of the annotations, without duplicates and with None last."""
    return " | ".join(sorted(dict.fromkeys(annotations), key=lambda annotation: annotation == "None"))


def literal(values: Iterable[object]) -> str:
    return f"Literal[{', '.join(json.dumps(value) for value in values)}]"


class TypedDicts:
    """Returns the annotations for types, and collects the definitions that the annotations refer to."""

    def __init__(self) -> None:
        self.definitions: dict[str, str] = {}
        self._names: dict[tuple[type, bool], str] = {}

    def add_alias(self, name: str, annotation: str) -> None:
        self.definitions[name] = f"type {name} = {annotation}\n"

    def add_object(self, struct: type) -> None:
        """Define the type of a struct that is sent as a JSON object, but is not part of any route's signature."""
        kind = inspect.type_info(struct)
        assert isinstance(kind, inspect.StructType)
        self._struct(kind, is_body=False)

    def annotation(self, kind: Any, *, is_body: bool = False) -> str:
        """Return the annotation for a type. As in a route, a tuple lists alternatives and a list means an array."""
        if isinstance(kind, tuple):
            return union(self.annotation(alternative, is_body=is_body) for alternative in kind)
        if isinstance(kind, list):
            return f"list[{self.annotation(kind[0], is_body=is_body)}]"
        return self._annotation(inspect.type_info(kind), is_body)

    def _annotation(self, kind: inspect.Type, is_body: bool) -> str:
        array = "Sequence" if is_body else "list"
        match kind:
            case inspect.Metadata():
                return self._annotation(kind.type, is_body)
            case inspect.UnionType():
                return union(self._annotation(member, is_body) for member in kind.types)
            case inspect.LiteralType():
                return literal(kind.values)
            case inspect.EnumType():
                return union(type(member.value).__name__ for member in kind.cls)
            case inspect.CollectionType():
                return f"{array}[{self._annotation(kind.item_type, is_body)}]"
            case inspect.TupleType():
                return f"{array}[{union(self._annotation(item, is_body) for item in kind.item_types)}]"
            case inspect.NamedTupleType() | inspect.StructType(array_like=True):
                return f"{array}[{union(self._annotation(field.type, is_body) for field in kind.fields)}]"
            case inspect.DictType():
                mapping = "Mapping" if is_body else "dict"
                return f"{mapping}[str, {self._annotation(kind.value_type, is_body)}]"
            case inspect.StructType() | inspect.TypedDictType():
                return self._struct(kind, is_body)
        return _SCALARS[type(kind)]

    def _struct(self, struct: ObjectType, is_body: bool) -> str:
        if issubclass(struct.cls, JobBody) or struct.cls.__name__ == "UpdateBody":
            return OPEN_BODY
        if struct.cls.__name__ in DECODED_AS_STRUCTS:
            return "object"
        if (struct.cls, is_body) not in self._names:
            name = self._new_name(struct.cls, is_body)
            self._names[struct.cls, is_body] = name
            self._define(name, struct, is_body)
        return self._names[struct.cls, is_body]

    def _new_name(self, struct: type, is_body: bool) -> str:
        """Return a name that ends in Body or Document. Raises ValueError if another struct has it."""
        suffix = "Body" if is_body else "Document"
        name = struct.__name__.removesuffix("Document").removesuffix("Body") + suffix
        name = RENAMED.get(f"{struct.__module__}.{struct.__name__}", name)
        if name in self._names.values():
            raise ValueError(f"Two structs of the API would be named {name}. Rename {struct}, or add it to RENAMED.")
        return name

    def _define(self, name: str, struct: ObjectType, is_body: bool) -> None:
        lines = []
        partial_lines = []
        if isinstance(struct, inspect.StructType) and struct.tag_field is not None:
            lines.append(f"{struct.tag_field}: {literal([struct.tag])}")
        for field in struct.fields:
            annotation = self._annotation(field.type, is_body)
            partial_lines.append(f"{field.encode_name}: ReadOnly[{annotation}]")
            if _may_be_absent(struct, field, is_body):
                annotation = f"NotRequired[{annotation}]"
            lines.append(f"{field.encode_name}: {annotation}")
        self.definitions[name] = _class(f"{name}(TypedDict)", lines)
        if name in WITH_PARTIAL_FORM:
            self.definitions[f"Partial{name}"] = _class(f"Partial{name}(TypedDict, total=False)", partial_lines)


def _may_be_absent(struct: ObjectType, field: inspect.Field, is_body: bool) -> bool:
    if field.required:
        return False
    if isinstance(struct, inspect.TypedDictType):
        return True
    defaults_to_unset = field.default is NODEFAULT and field.default_factory is NODEFAULT
    return is_body or defaults_to_unset or struct.cls.__struct_config__.omit_defaults


def _class(head: str, lines: list[str]) -> str:
    if not lines:
        return f"class {head}: ...\n"
    return f"class {head}:\n" + "".join(f"    {line}\n" for line in lines)

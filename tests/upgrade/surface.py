"""Print the public interface of the code on the import path as JSON, with one row of guaranteed properties per name.

This script runs with both the released and the current code, so it supports both module layouts.
"""

import dataclasses
import gc
import inspect
import json
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from itertools import chain
from typing import Any

import click
import msgspec
from msgspec import inspect as types

Rows = Iterator[tuple[str, dict[str, Any]]]


def import_first(*modules: str) -> Any:
    """Import the first of these modules that exists. List the released name first."""
    for name in modules[:-1]:
        with suppress(ImportError):
            return import_module(name)
    return import_module(modules[-1])


def commands(command: click.Command, path: str = "fofoca") -> Rows:
    """Yield each command's options under all their names, and its arguments by position."""
    context = click.Context(command)
    position = 0
    for param in command.params:
        argument = isinstance(param, click.Argument)
        facts = {
            "takes": "nothing" if isinstance(param, click.Option) and param.is_flag else "a value",
            "choices": list(map(str, getattr(param.type, "choices", []))),
            "many": param.multiple if isinstance(param, click.Option) else param.nargs == -1,
            "needed": param.required,
        }
        for name in [f"argument {position}"] if argument else [*param.opts, *param.secondary_opts]:
            yield f"{path} {name}", facts
        position += argument
    if isinstance(command, click.Group):
        for name in import_first("node.cli.command_tree", "fofoca_cli.command_tree").spellings(command):
            inner = command.get_command(context, name)
            assert inner is not None
            yield f"{path} {name}", {}
            if f"{path} {name}" == "fofoca job" and isinstance(inner, click.Group):  # `show` is its default verb.
                yield from commands(inner.get_command(context, "show"), "fofoca job")
            yield from commands(inner, f"{path} {name}")


def requests() -> Rows:
    """Yield each method of each API path."""
    for path, methods in import_module("node.api.app").ROUTES.items():
        for method in methods:
            yield f"{method} {re.sub('{[^}]*}', '{}', path)}", {}


def documents() -> Rows:
    """Yield the fields of API requests and responses."""
    yield from struct(import_module("node.api.schema.job_schema").JobBody, "sent job")
    modules = ("cluster.keys", "workloads.sites", "schema.documents", "schema.image_documents")
    modules += tuple(
        name for name in ("schema.step_documents", "schema.node_documents") if find_spec(f"node.api.{name}")
    )
    documents = {name: kind for module in modules for name, kind in vars(import_module(f"node.api.{module}")).items()}
    for name, kind in documents.items():
        if inspect.isclass(kind) and issubclass(kind, msgspec.Struct) and name.endswith("Document"):
            yield from struct(kind, f"answered {name}")


def file_formats() -> Rows:
    """Yield the fields of user-written files and of the cluster's settings."""
    catalogue = import_first("node.features.gateway.proxy.catalogue", "node.gateway.proxy.catalogue")
    yield from struct(catalogue.App, "written application")
    yield from struct(import_module("sim.traces.mapping_file").Mapping, "written mapping")
    yield from struct(import_module("sim.planning.cluster").NodeType, "written node")
    for name, kind in import_module("scheduler.model.settings").KINDS.items():
        yield from struct(kind, f"written {name}")


def struct(kind: type[msgspec.Struct], path: str) -> Rows:
    """Yield a row for a struct and for each of its fields."""
    yield path, {}
    yield from fields(types.type_info(kind), path, ())


def fields(kind: types.Type, path: str, above: tuple[type, ...]) -> Rows:
    """Yield the fields of a struct and of its nested structs."""
    parts = kind.types if isinstance(kind, types.UnionType) else (kind,)
    for part in parts:
        if isinstance(part, types.ListType | types.VarTupleType):
            yield from fields(part.item_type, f"{path}[]", above)
        elif isinstance(part, types.DictType):
            yield from fields(part.value_type, f"{path}{{}}", above)
        elif isinstance(part, types.StructType) and part.cls not in above:
            for field in part.fields:
                inside = f"{path}.{field.encode_name}"
                omitted = part.cls.__struct_config__.omit_defaults and not field.required
                yield inside, {"kinds": sorted(kinds(field.type)), "needed": field.required, "there": not omitted}
                yield from fields(field.type, inside, (*above, part.cls))


def kinds(kind: types.Type) -> Iterator[str]:
    """Yield the JSON types or values that a field may have."""
    if isinstance(kind, types.UnionType):
        for alternative in kind.types:
            yield from kinds(alternative)
    elif isinstance(kind, types.EnumType):
        yield from (f"{member.value!r}" for member in kind.cls)
    elif isinstance(kind, types.LiteralType):
        yield from map(repr, kind.values)
    else:
        name = type(kind).__name__.removesuffix("Type")
        yield {"VarTuple": "List", "Tuple": "List", "FrozenSet": "List", "TypedDict": "Dict"}.get(name, name)


def settings() -> Rows:
    """Yield each setting with valid sample values, taken from its default, bounds and choices."""
    config = import_module("node.config.agent")
    declared = import_module("node.config.section")
    for section in config.all_sections():
        for field, _ in declared.fields_of(section):
            declaration = declared.declaration_of(field)
            default = field.default if field.default is not dataclasses.MISSING else None
            values = [default, declaration.low, declaration.high, *declaration.choices]
            yield (
                f"setting {section.section}.{field.name}",
                {"sound": [value for value in values if value is not None and accepts(section, {field.name: value})]},
            )


def accepts(section: Any, table: dict[str, Any]) -> bool:
    """Return whether the table is valid for this configuration section."""
    try:
        section.read(table)
    except import_module("node.base.errors").InvalidConfig:
        return False
    return True


def library() -> Rows:
    """Yield the exports of `sim`, with their parameters' names and order, and their members."""
    sim = import_module("sim")
    for name in sim.__all__:
        exported = getattr(sim, name)
        try:
            parameters = list(inspect.signature(exported).parameters.values())
        except ValueError:  # an exception without its own signature
            parameters = []
        called = [
            {"name": parameter.name, "kind": parameter.kind.name, "needed": parameter.default is parameter.empty}
            for parameter in parameters
        ]
        yield f"sim.{name}", {"called": called}
        for member in (member for member in dir(exported) if inspect.isclass(exported) and member[0] != "_"):
            yield f"sim.{name}.{member}", {}


if __name__ == "__main__":
    gc.disable()  # The process is short, and its imports create little garbage.
    program = import_first("node.cli.program", "fofoca_cli.program").program
    everything = chain(commands(program), requests(), documents(), file_formats(), settings(), library())
    sys.stdout.write(json.dumps(dict(everything)))

"""The text of a Docker Compose file as tables, with the files that it includes and what its services take over from
others by `extends`, and several files as one.

All values stay the texts that are in the file: no port becomes a number to the base of 60, no `no` false. Paths in
another file are from its own folder; here they are as the first file would say them.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import yaml

from node.cli.exit_codes import CommandError
from node.cli.options.compose_values import Table, list_of
from node.notation.toml_files import read_text

WHOLE = frozenset({"command", "entrypoint", "test"})
"""Of these lists a service has its own or the other's."""
NAMED = frozenset({"annotations", "depends_on", "environment", "extra_hosts", "labels", "networks", "sysctls"})
"""Tables that may be written as lists, of NAME=VALUE."""
VARIABLES = "x-files-of-variables"
"""Where a file's own `.env` and those of the files that it includes are kept."""
PARTS = ("configs", "secrets", "volumes", "networks")
"""What a file has beside services, each by its name."""


RESET, OVERRIDE = "!reset", "!override"


class _Table(dict[Any, Any]):
    """`instead`: names whose values in another file or service don't count, by their tags."""

    instead: frozenset[str] = frozenset()


class _Texts(yaml.SafeLoader):
    """Reads every plain word as a text, and no name twice in one table."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Any, Any]:
        names: set[str] = set()
        for name in (key.value for key, _ in node.value if isinstance(key, yaml.ScalarNode) and key.value != "<<"):
            if name in names:
                raise yaml.constructor.ConstructorError(None, None, f"{name!r} is there twice", node.start_mark)
            names.add(name)
        table = _Table(super().construct_mapping(node, deep))
        tags = {key.value: value.tag for key, value in node.value if value.tag in (RESET, OVERRIDE)}
        table.instead = frozenset(tags)
        for name in (name for name, tag in tags.items() if tag == RESET):
            table.pop(name, None)
        return table

    def construct_plain(self, node: yaml.Node) -> Any:
        if isinstance(node, yaml.MappingNode):
            return self.construct_mapping(node, deep=True)
        return self.construct_sequence(node, deep=True) if isinstance(node, yaml.SequenceNode) else node.value


for _tag in (_Texts.DEFAULT_MAPPING_TAG, RESET, OVERRIDE):
    _Texts.add_constructor(_tag, _Texts.construct_plain)
_Texts.yaml_implicit_resolvers = {
    first: [(tag, pattern) for tag, pattern in known if tag.endswith((":merge", ":null"))]
    for first, known in yaml.SafeLoader.yaml_implicit_resolvers.items()
}


def read_documents(path: str, overrides: Sequence[str]) -> tuple[Any, Table]:
    """Return what a file says with what later ones change, and its services. Their paths are from its folder, too."""
    document = read_document(path)
    services = services_of(path, document)
    for there in overrides:
        other = read_document(there)
        services = _joined("", services, services_of(there, other))
        first = {VARIABLES: [str(Path(path).with_name(".env"))], **document}
        document = _joined("", first, other)
    return document, services


def read_document(path: str, before: tuple[str, ...] = ()) -> Any:
    """Return what a file says, with the files that it includes. Raises OSError, BadText and CommandError."""
    document = _read(path)
    if not isinstance(document, dict) or not document.get("include"):
        return document
    variables = [str(Path(path).with_name(".env"))]
    for there in _included(path, document.pop("include")):
        if there in (path, *before):
            raise CommandError(f"{path}: include: files include each other in a circle")
        other = read_document(there, (*before, path))
        folder = os.path.relpath(Path(there).parent, Path(path).parent)
        parts = {"services": services_of(there, other), **{name: other.get(name) or {} for name in PARTS}}
        moved = {name: {key: _from(folder, each) for key, each in part.items()} for name, part in parts.items()}
        document = _joined("", moved, document)
        variables += other.get(VARIABLES) or [str(Path(there).with_name(".env"))]
    return {**document, VARIABLES: variables}


def _included(path: str, included: Any) -> Iterator[str]:
    for each in list_of(included):
        for name in list_of(each.get("path") if isinstance(each, dict) else each):
            yield os.path.normpath(Path(path).parent / str(name))


def _read(path: str) -> Any:
    try:
        return yaml.load(read_text(path), _Texts)  # noqa: S506 - it is a safe loader
    except yaml.YAMLError as error:
        place, problem = getattr(error, "problem_mark", None), getattr(error, "problem", None) or error
        raise CommandError(f"{path}: {f'line {place.line + 1}: ' if place else ''}{problem}") from None


def _from(folder: str, said: Any) -> Any:
    """Return a service, config or secret of a file in another folder as one of this folder says it."""
    if folder == "." or not isinstance(said, dict):
        return said
    moved = {name: _path_from(folder, said[name]) for name in ("file", "env_file") if said.get(name)}
    if said.get("volumes"):
        moved["volumes"] = [_mount_from(folder, each) for each in list_of(said["volumes"])]
    return said | moved


def _path_from(folder: str, path: Any) -> Any:
    if isinstance(path, list):
        return [_path_from(folder, each) for each in path]
    if isinstance(path, dict):
        return path | {"path": _path_from(folder, path.get("path"))}
    return os.path.join(folder, str(path))


def _mount_from(folder: str, mount: Any) -> Any:
    source = str(mount.get("source") if isinstance(mount, dict) else mount)
    if not source.startswith("."):
        return mount
    moved = f"./{os.path.join(folder, source)}"
    return mount | {"source": moved} if isinstance(mount, dict) else moved


def services_of(path: str, document: Any) -> Table:
    """Return the services of a file, each with what it extends. CommandError where it has none."""
    services = document.get("services") if isinstance(document, dict) else None
    if not isinstance(services, dict) or not services:
        other = "is for Kubernetes; " if isinstance(document, dict) and "apiVersion" in document else ""
        if other and document.get("kind") == "CronJob":
            times = (document.get("spec") or {}).get("schedule") or "day@03:00"
            raise CommandError(f"{path}: {other}for a CronJob there is `fofoca submit --every '{times}' -- COMMAND`")
        raise CommandError(f"{path}: {other}expected a Compose file, with `services`")
    return _like(services, {name: _extended(path, services, name, ()) for name in services})


def _like(written: Table, changed: Table) -> Table:
    table = _Table(changed)
    table.instead = getattr(written, "instead", table.instead)
    return table


def _extended(path: str, services: Table, name: str, before: tuple[tuple[str, str], ...]) -> Any:
    service = services.get(name)
    said = service.get("extends") if isinstance(service, dict) else None
    if not said:
        return service
    other = said if isinstance(said, dict) else {"service": said}
    there = str(Path(path).parent / other["file"]) if other.get("file") else path
    base = str(other.get("service"))
    if (there, base) in (*before, (path, name)):
        raise CommandError(f"{path}: services.{name}.extends: services extend each other in a circle")
    known = services if there == path else services_of(there, read_document(there))
    if not isinstance(known.get(base), dict):
        raise CommandError(f"{path}: services.{name}.extends: {there} has no service {base}")
    own = _like(service or {}, {key: value for key, value in (service or {}).items() if key != "extends"})
    folder = os.path.relpath(Path(there).parent, Path(path).parent)
    return _joined("", _from(folder, _extended(there, known, base, (*before, (path, name)))), own)


def _joined(name: str, base: Any, own: Any) -> Any:
    """Put two values of one field together as Compose does: the own one counts more."""
    if name in NAMED:
        base, own = _table(base), _table(own)
    if isinstance(base, dict) and isinstance(own, dict):
        base = {key: each for key, each in base.items() if key not in getattr(own, "instead", ())}
        return base | {key: _joined(key, base[key], each) if key in base else each for key, each in own.items()}
    if name == "volumes" and isinstance(base, list):
        return [*{_target(each): each for each in (*base, *list_of(own))}.values()]
    if isinstance(base, list) and name not in WHOLE:
        return base + [each for each in list_of(own) if each not in base]
    return base if own is None and isinstance(base, dict) else own


def _target(mount: Any) -> str:
    """Return where a volume is inside; colons in variables part nothing."""
    if isinstance(mount, dict):
        return str(mount.get("target"))
    return re.split(r":(?![^{]*\})", str(mount))[:2][-1]


def _table(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    pairs = (str(each).partition("=") for each in value)
    return {name: text if equals else None for name, equals, text in pairs}

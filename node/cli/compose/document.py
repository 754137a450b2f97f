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

from node.base.config.section import unknown_key
from node.base.notation.toml_files import read_text
from node.cli.compose.values import Table, list_of
from node.cli.compose.yaml_reader import Size, TaggedTable, parse_yaml, size_of
from node.cli.exit_codes import CommandError
from scheduler.text_encoding import BadText

WHOLE = frozenset({"command", "entrypoint", "test"})
"""Of these lists a service has its own or the other's."""
NAMED = frozenset({"annotations", "depends_on", "environment", "extra_hosts", "labels", "networks", "sysctls"})
"""Tables that may be written as lists, of NAME=VALUE."""
VARIABLES = "x-files-of-variables"
"""Where a file's own `.env` and those of the files that it includes are kept."""
PARTS = ("configs", "secrets", "volumes", "networks")
"""What a file has beside services, each by its name."""
TOP_LEVEL = ["services", *PARTS, "include", "name", "version"]
FILES_MAX = 100
"""The most Compose files of one deploy, and the most `env_file` entries of one service."""
CHAIN_MAX = 32
"""The most steps in a chain of `include` or of `extends`."""
SERVICES_MAX = 1_000


def read_documents(path: str, overrides: Sequence[str]) -> tuple[Any, Table]:
    """Return a file merged with its override files, and its services. Raises OSError and CommandError.

    Paths in override files are relative to the directory of the first file.
    """
    reader = _Reader()
    document = reader.document(path)
    services = reader.services(path, document)
    for there in overrides:
        other = reader.document(there)
        services = _joined("", services, reader.services(there, other, required=False))
        first = {VARIABLES: [str(Path(path).with_name(".env"))], **document}
        document = _joined("", first, other)
    if len(services) > SERVICES_MAX:
        raise CommandError(f"{path}: has {len(services):,} services, and the limit is {SERVICES_MAX:,}")
    return document, services


class _Reader:
    """Resolves `include` and `extends`. Everything that they copy counts towards one size limit."""

    def __init__(self) -> None:
        self._documents: dict[str, Table] = {}
        self._paths: set[str] = set()
        self._size = Size(0, 0)

    def document(self, path: str, before: tuple[str, ...] = ()) -> Table:
        """Return a file merged with the files that it includes. `before` is the chain of including files."""
        if path not in self._documents:
            self._documents[path] = self._with_includes(path, self._read(path), before)
        return self._documents[path]

    def _read(self, path: str) -> Table:
        self._paths.add(path)
        if len(self._paths) > FILES_MAX:
            raise CommandError(f"{path}: the deploy reads more than {FILES_MAX} Compose files, which is the limit")
        try:
            document, size = parse_yaml(read_text(path))
        except BadText as error:
            raise CommandError(f"{path}: {error}") from None
        self._count(path, size)
        return _checked(path, document)

    def _count(self, path: str, size: Size) -> None:
        self._size = self._size.plus(size)
        if excess := self._size.excess():
            raise CommandError(f"{path}: with `include` and `extends` resolved, the Compose files have {excess}")

    def _with_includes(self, path: str, written: Table, before: tuple[str, ...]) -> Table:
        if not written.get("include"):
            return written
        if len(before) >= CHAIN_MAX:
            raise CommandError(f"{before[0]}: include: the chain has more than {CHAIN_MAX} steps, which is the limit")
        document = _like(written, {key: each for key, each in written.items() if key != "include"})
        variables = [str(Path(path).with_name(".env"))]
        for there in dict.fromkeys(_included(path, written["include"])):
            if there in (path, *before):
                raise CommandError(f"{path}: include: The files include each other in a cycle.")
            if there in self._documents:
                self._count(path, size_of(self._documents[there]))
            other = self.document(there, (*before, path))
            folder = os.path.relpath(Path(there).parent, Path(path).parent)
            parts = {name: other.get(name) or {} for name in PARTS}
            parts["services"] = self.services(there, other, required=False)
            moved = {name: {key: _from(folder, each) for key, each in part.items()} for name, part in parts.items()}
            document = _joined("", moved, document)
            variables += other.get(VARIABLES) or [str(Path(there).with_name(".env"))]
        return {**document, VARIABLES: [*dict.fromkeys(variables)]}

    def services(self, path: str, document: Table, *, required: bool = True) -> Table:
        """Return the services of a file, each merged with the service that it extends."""
        services = document.get("services") or {}
        if required and not services:
            raise CommandError(f"{path}: expected a Compose file, with `services`")
        return _like(services, {name: self._extended(path, services, name, ()) for name in services})

    def _extended(self, path: str, services: Table, name: str, before: tuple[tuple[str, str], ...]) -> Any:
        service = services.get(name)
        if not isinstance(service, dict) or "extends" not in service:
            return service
        field, written = f"{path}: services.{name}.extends", service["extends"]
        other = written if isinstance(written, dict) else {"service": written}
        if other.keys() - {"file", "service"}:
            raise CommandError(f"{field}: {other!r} is not valid; expected only the keys `service` and `file`")
        there = os.path.normpath(Path(path).parent / str(other["file"])) if other.get("file") else path
        base = str(other.get("service"))
        if (there, base) in (*before, (path, name)):
            raise CommandError(f"{field}: services extend each other in a circle")
        if len(before) >= CHAIN_MAX:
            raise CommandError(f"{field}: the chain has more than {CHAIN_MAX} steps, which is the limit")
        known = services if there == path else self.document(there).get("services") or {}
        if not isinstance(known.get(base), dict):
            raise CommandError(f"{field}: {there} has no service {base}")
        self._count(path, size_of(known[base]))
        own = _like(service, {key: value for key, value in service.items() if key != "extends"})
        folder = os.path.relpath(Path(there).parent, Path(path).parent)
        return _joined("", _from(folder, self._extended(there, known, base, (*before, (path, name)))), own)


def _checked(path: str, document: Any) -> Table:
    """Return a document whose top-level keys are those of a Compose file. Raises CommandError for any other."""
    if isinstance(document, dict) and "apiVersion" in document:
        if document.get("kind") != "CronJob":
            raise CommandError(f"{path}: is for Kubernetes; expected a Compose file, with `services`")
        spec = document.get("spec")
        times = (isinstance(spec, dict) and spec.get("schedule")) or "day@03:00"
        raise CommandError(
            f"{path}: is for Kubernetes; for a CronJob there is `fofoca submit --every '{times}' -- COMMAND`"
        )
    if not isinstance(document, dict) or not any(key in TOP_LEVEL or str(key).startswith("x-") for key in document):
        raise CommandError(f"{path}: expected a Compose file, with `services`")
    for key, value in document.items():
        if key == VARIABLES or (key not in TOP_LEVEL and not str(key).startswith("x-")):
            raise CommandError(f"{path}: {key!r} is not valid; {unknown_key(str(key), TOP_LEVEL)}")
        if key in ("services", *PARTS) and not isinstance(value, dict | None):
            raise CommandError(f"{path}: {key} is not valid; expected a table with one entry for each name")
    return document


def _included(path: str, included: Any) -> Iterator[str]:
    for each in list_of(included):
        if isinstance(each, dict) and (others := [key for key in each if key != "path"]):
            raise CommandError(
                f"{path}: include: {others[0]} is not supported. An included file always uses its own directory and "
                "the .env file there."
            )
        for name in list_of(each.get("path") if isinstance(each, dict) else each):
            yield os.path.normpath(Path(path).parent / str(name))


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
    is_bind = isinstance(mount, dict) and mount.get("type") == "bind" and not source.startswith(("/", "~", "$"))
    if not source.startswith(".") and not is_bind:
        return mount
    moved = f"./{os.path.join(folder, source)}"
    return mount | {"source": moved} if isinstance(mount, dict) else moved


def _like(written: Table, changed: Table) -> Table:
    table = TaggedTable(changed)
    table.instead = getattr(written, "instead", table.instead)
    return table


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
        present = {_identity(each) for each in base}
        return base + [each for each in list_of(own) if _identity(each) not in present]
    return base if own is None and isinstance(base, dict) else own


def _identity(value: Any) -> str:
    """Return a hashable form of a list item, so that merging two lists takes linear time."""
    return repr(sorted(map(repr, value.items())) if isinstance(value, dict) else value)


def _target(mount: Any) -> str:
    """Return where a volume is inside; colons in variables part nothing."""
    if isinstance(mount, dict):
        return str(mount.get("target"))
    return re.split(r":(?![^{]*\})", str(mount), maxsplit=2)[:2][-1]


def _table(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    pairs = (str(each).partition("=") for each in value)
    return {name: text if equals else None for name, equals, text in pairs}

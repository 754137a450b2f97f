"""Load Docker Compose files, resolve `include` and `extends`, and merge override files.

Scalars stay strings, so YAML never turns a port mapping into a base-60 number or `no` into false. Relative paths in
other files are rewritten to be relative to the first file.
"""

import os
import re
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from fofoca_cli.compose.values import Table, list_of
from fofoca_cli.compose.yaml_reader import Size, TaggedTable, parse_yaml, size_of
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.toml_files import read_text
from node.config.section import unknown_key
from scheduler.text_encoding import BadText

REPLACED_LISTS = frozenset({"command", "entrypoint", "test"})
"""List fields that an override replaces instead of extending."""
MAPPING_FIELDS = frozenset({"annotations", "depends_on", "environment", "extra_hosts", "labels", "networks", "sysctls"})
"""Mapping fields that can also be written as lists of NAME=VALUE."""
VARIABLES = "x-files-of-variables"
"""The document key that lists the `.env` files of a file and its includes."""
SECTIONS = ("configs", "secrets", "volumes", "networks")
"""The top-level sections, other than `services`, that map names to definitions."""
TOP_LEVEL = ["services", *SECTIONS, "include", "name", "version"]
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
    for override_path in overrides:
        override = reader.document(override_path)
        services = _merge("", services, reader.services(override_path, override, required=False))
        first = {VARIABLES: [str(Path(path).with_name(".env"))], **document}
        document = _merge("", first, override)
    if len(services) > SERVICES_MAX:
        raise CommandError(f"{path}: The file has {len(services):,} services, and the limit is {SERVICES_MAX:,}.")
    return document, services


class _Reader:
    """Resolves `include` and `extends`. Everything that they copy counts towards one size limit."""

    def __init__(self) -> None:
        self._documents: dict[str, Table] = {}
        self._paths: set[str] = set()
        self._size = Size(values=0, characters=0)

    def document(self, path: str, ancestors: tuple[str, ...] = ()) -> Table:
        """Return a file merged with the files that it includes. `ancestors` is the chain of including files."""
        if path not in self._documents:
            self._documents[path] = self._with_includes(path, self._read(path), ancestors)
        return self._documents[path]

    def _read(self, path: str) -> Table:
        self._paths.add(path)
        if len(self._paths) > FILES_MAX:
            raise CommandError(f"{path}: The deploy reads more than {FILES_MAX} Compose files, which is the limit.")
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

    def _with_includes(self, path: str, original: Table, ancestors: tuple[str, ...]) -> Table:
        if not original.get("include"):
            return original
        if len(ancestors) >= CHAIN_MAX:
            raise CommandError(
                f"{ancestors[0]}: include: The chain has more than {CHAIN_MAX} steps, which is the limit."
            )
        document = _with_tags_of(original, {key: value for key, value in original.items() if key != "include"})
        variables = [str(Path(path).with_name(".env"))]
        for included_path in dict.fromkeys(_included(path, original["include"])):
            if included_path in (path, *ancestors):
                raise CommandError(f"{path}: include: The files include each other in a cycle.")
            if included_path in self._documents:
                self._count(path, size_of(self._documents[included_path]))
            included = self.document(included_path, (*ancestors, path))
            directory = os.path.relpath(Path(included_path).parent, Path(path).parent)
            parts = {name: included.get(name) or {} for name in SECTIONS}
            parts["services"] = self.services(included_path, included, required=False)
            rebased = {}
            for name, part in parts.items():
                rebased[name] = {key: _rebase_paths(directory, definition) for key, definition in part.items()}
            document = _merge("", rebased, document)
            variables += included.get(VARIABLES) or [str(Path(included_path).with_name(".env"))]
        return {**document, VARIABLES: [*dict.fromkeys(variables)]}

    def services(self, path: str, document: Table, *, required: bool = True) -> Table:
        """Return the services of a file, each merged with the service that it extends."""
        services = document.get("services") or {}
        if required and not services:
            raise CommandError(f"{path}: This is not a Compose file, because it defines no `services`.")
        return _with_tags_of(services, {name: self._resolve_extends(path, services, name, ()) for name in services})

    def _resolve_extends(self, path: str, services: Table, name: str, ancestors: tuple[tuple[str, str], ...]) -> Any:
        service = services.get(name)
        if not isinstance(service, dict) or "extends" not in service:
            return service
        field = f"{path}: services.{name}.extends"
        original = service["extends"]
        reference = original if isinstance(original, dict) else {"service": original}
        if reference.keys() - {"file", "service"}:
            raise CommandError(f"{field}: {reference!r} is not valid. Use only the keys `service` and `file`.")
        if reference.get("file"):
            base_path = os.path.normpath(Path(path).parent / str(reference["file"]))
        else:
            base_path = path
        base = str(reference.get("service"))
        if (base_path, base) in (*ancestors, (path, name)):
            raise CommandError(f"{field}: The services extend each other in a cycle.")
        if len(ancestors) >= CHAIN_MAX:
            raise CommandError(f"{field}: The chain has more than {CHAIN_MAX} steps, which is the limit.")
        base_services = services if base_path == path else self.document(base_path).get("services") or {}
        if not isinstance(base_services.get(base), dict):
            raise CommandError(f"{field}: {base_path} has no service {base}.")
        self._count(path, size_of(base_services[base]))
        override = _with_tags_of(service, {key: value for key, value in service.items() if key != "extends"})
        directory = os.path.relpath(Path(base_path).parent, Path(path).parent)
        resolved_base = self._resolve_extends(base_path, base_services, base, (*ancestors, (path, name)))
        return _merge("", _rebase_paths(directory, resolved_base), override)


def _checked(path: str, document: Any) -> Table:
    """Return a document whose top-level keys are those of a Compose file. Raises CommandError for any other."""
    if isinstance(document, dict) and "apiVersion" in document:
        if document.get("kind") != "CronJob":
            raise CommandError(f"{path}: This is a Kubernetes manifest. Use a Compose file with `services`.")
        spec = document.get("spec")
        times = "day@03:00"
        if isinstance(spec, dict) and spec.get("schedule"):
            times = spec["schedule"]
        raise CommandError(
            f"{path}: This is a Kubernetes manifest. For a CronJob, use `fofoca submit --every '{times}' -- COMMAND`."
        )
    if not isinstance(document, dict) or not any(key in TOP_LEVEL or str(key).startswith("x-") for key in document):
        raise CommandError(f"{path}: This is not a Compose file, because it defines no `services`.")
    for key, value in document.items():
        if key == VARIABLES or (key not in TOP_LEVEL and not str(key).startswith("x-")):
            raise CommandError(f"{path}: {key!r} is not valid. {unknown_key(str(key), TOP_LEVEL)}")
        if key in ("services", *SECTIONS) and not isinstance(value, dict | None):
            raise CommandError(f"{path}: {key} is not valid. Use a mapping with one entry for each name.")
    return document


def _included(path: str, included: Any) -> Iterator[str]:
    for include in list_of(included):
        if isinstance(include, dict) and (unsupported := [key for key in include if key != "path"]):
            raise CommandError(
                f"{path}: include: {unsupported[0]} is not supported. An included file always uses its own directory "
                "and the .env file there."
            )
        for name in list_of(include.get("path") if isinstance(include, dict) else include):
            yield os.path.normpath(Path(path).parent / str(name))


def _rebase_paths(directory: str, declared: Any) -> Any:
    """Prefix the relative paths of a service, config or secret with `directory`."""
    if directory == "." or not isinstance(declared, dict):
        return declared
    rebased = {name: _rebase_path(directory, declared[name]) for name in ("file", "env_file") if declared.get(name)}
    if build := declared.get("build"):
        table = build if isinstance(build, dict) else {"context": build}
        context = str(table.get("context") or ".")
        rebased["build"] = table | {"context": context if "://" in context else os.path.join(directory, context)}
    if declared.get("volumes"):
        rebased["volumes"] = [_rebase_mount(directory, mount) for mount in list_of(declared["volumes"])]
    return declared | rebased


def _rebase_path(directory: str, path: Any) -> Any:
    if isinstance(path, list):
        return [_rebase_path(directory, element) for element in path]
    if isinstance(path, dict):
        return path | {"path": _rebase_path(directory, path.get("path"))}
    return os.path.join(directory, str(path))


def _rebase_mount(directory: str, mount: Any) -> Any:
    source = str(mount.get("source") if isinstance(mount, dict) else mount)
    is_bind = isinstance(mount, dict) and mount.get("type") == "bind" and not source.startswith(("/", "~", "$"))
    if not source.startswith(".") and not is_bind:
        return mount
    rebased = f"./{os.path.join(directory, source)}"
    return mount | {"source": rebased} if isinstance(mount, dict) else rebased


def _with_tags_of(original: Table, changed: Table) -> Table:
    table = TaggedTable(changed)
    table.replaced = getattr(original, "replaced", table.replaced)
    return table


def _merge(name: str, base: Any, override: Any) -> Any:
    """Merge two values of the field `name` by Compose's rules. `override` takes precedence over `base`."""
    if name == "build" and isinstance(base, dict) != isinstance(override, dict):
        if isinstance(base, str):
            base = {"context": base}
        if isinstance(override, str):
            override = {"context": override}
    if name in MAPPING_FIELDS or name == "args":
        base = _table(base)
        override = _table(override)
    if isinstance(base, dict) and isinstance(override, dict):
        merged = {key: value for key, value in base.items() if key not in getattr(override, "replaced", ())}
        for key, value in override.items():
            merged[key] = _merge(key, merged[key], value) if key in merged else value
        return merged
    if name == "volumes" and isinstance(base, list):
        by_target = {_target(mount): mount for mount in (*base, *list_of(override))}
        return list(by_target.values())
    if isinstance(base, list) and name not in REPLACED_LISTS:
        present = {_identity(element) for element in base}
        return base + [element for element in list_of(override) if _identity(element) not in present]
    return base if override is None and isinstance(base, dict) else override


def _identity(value: Any) -> str:
    """Return a hashable form of a list item, so that merging two lists takes linear time."""
    return repr(sorted(map(repr, value.items())) if isinstance(value, dict) else value)


def _target(mount: Any) -> str:
    """Return the path at which a volume is mounted. Colons inside variable references are not separators."""
    if isinstance(mount, dict):
        return str(mount.get("target"))
    parts = re.split(r":(?![^{]*\})", str(mount), maxsplit=2)  # [SOURCE:]TARGET[:OPTIONS]
    return parts[1] if len(parts) > 1 else parts[0]


def _table(value: Any) -> Any:
    if not isinstance(value, list):
        return value
    pairs = (str(assignment).partition("=") for assignment in value)
    return {name: text if equals else None for name, equals, text in pairs}

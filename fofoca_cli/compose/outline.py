"""Read the structure of a Compose project: its name, services, dependencies and volumes.

Services are not translated, so commands such as `down` work even if a secret's file no longer exists.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from fofoca_cli.compose import loading
from fofoca_cli.compose.builds import read_build
from fofoca_cli.compose.extension import project_flags
from fofoca_cli.compose.mounts import disposable_volumes
from fofoca_cli.compose.service import command_words
from fofoca_cli.compose.values import ComposeFieldError, ComposeFile, interpolate
from fofoca_cli.image_build import Build
from fofoca_cli.options import project
from fofoca_cli.options.service_file import COMPOSE_SUFFIXES
from fofoca_cli.support.exit_codes import CommandError
from scheduler.model.formatting import did_you_mean
from scheduler.text_encoding import BadText

DEFAULT_FILES = ("compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml")


def find_files() -> list[str]:
    """Return the files that Compose uses without -f, or an empty list.

    These are the files in COMPOSE_FILE, or the nearest default file in this directory or above, and its override file.
    """
    if listed := os.environ.get("COMPOSE_FILE"):
        return listed.split(os.environ.get("COMPOSE_PATH_SEPARATOR") or os.pathsep)
    here = Path.cwd()
    for path in (directory / name for directory in (here, *here.parents) for name in DEFAULT_FILES):
        if os.path.isfile(path):
            for suffix in COMPOSE_SUFFIXES:
                override = path.with_suffix(f".override{suffix}")
                if override.is_file():
                    return [os.path.relpath(path), os.path.relpath(override)]
            return [os.path.relpath(path)]
    return []


class Outline:
    """The structure of a project. The constructor and all methods raise CommandError for an invalid file."""

    def __init__(self, paths: Sequence[str], in_project: str) -> None:
        if misnamed := next((path for path in paths if not path.lower().endswith(COMPOSE_SUFFIXES)), None):
            raise CommandError(f"{misnamed}: The name of a Compose file must end in .yaml or .yml.")
        self.paths = list(paths)
        with self._errors():
            self._loaded = loading.load_project(paths, in_project)
        self.project = str(self._loaded.variables[project.VARIABLE])
        self._keys = {loading.normalize_name(key): key for key in self._loaded.shared}
        self._shared = {name: self._loaded.shared[key] for name, key in self._keys.items()}
        self.services = loading.sort_by_dependencies(paths[0], self._shared)
        """The names of all services, in dependency order."""

    def require(self, typed: str) -> str:
        """Return the normalized name of a service that the user typed."""
        name = loading.normalize_name(typed)
        if name not in self._keys:
            raise CommandError(
                f"{self.paths[0]}: Service {typed!r} not found.{did_you_mean(name, self.services)} The file defines "
                f"{', '.join(self.services)}."
            )
        return name

    def enabled(self) -> list[str]:
        """Return the services that the active profiles select, in dependency order."""
        enabled = loading.enabled_services(self.paths[0], self._shared, self._loaded.variables)
        return [service for service in self.services if service in enabled]

    def with_dependencies(self, names: Iterable[str]) -> list[str]:
        """Return the services and all that they depend on, in dependency order."""
        selected = set(names)
        for name in reversed(self.services):
            if name in selected:
                selected.update(loading.dependencies_of(self._shared[name]))
        return [service for service in self.services if service in selected]

    def dependencies(self, name: str) -> list[str]:
        return loading.dependencies_of(self._shared[name])

    def replicas(self, name: str) -> int:
        """Return the number of instances that the file requests for a service."""
        given = self.declared_replicas(name) or "1"
        if not str(given).isdecimal():
            raise CommandError(f"{self.paths[0]}: services.{name}: {given!r} is not a valid number of instances.")
        return int(given)

    def declared_replicas(self, name: str) -> Any:
        deploy = self._field(name, "deploy")
        replicas = deploy.get("replicas") if isinstance(deploy, dict) else None
        return replicas or self._field(name, "scale")

    def is_global(self, name: str) -> bool:
        deploy = self._field(name, "deploy")
        return isinstance(deploy, dict) and deploy.get("mode") == "global"

    def always_builds(self, name: str) -> bool:
        return bool(self._field(name, "pull_policy") == "build")

    def entrypoint(self, name: str) -> list[str] | None:
        """Return the entrypoint that the file sets for a service, or None if the image's applies."""
        value = self._field(name, "entrypoint")
        with self._errors():
            return None if value is None else command_words(value)

    def flag(self, key: str) -> bool:
        """Return a setting of the top-level `x-fofoca`."""
        file = ComposeFile(Path(self.paths[0]).parent, self._loaded.document, {}, self._loaded.variables)
        with self._errors():
            return project_flags(file).get(key, False)

    def built_image(self, name: str) -> str:
        """Return the name of the image that a service builds, or "" if it builds none."""
        default = loading.default_image(self.project, self._keys[name])
        if self._field(name, "build") is None:
            return ""
        return str(self._field(name, "image") or default)

    def build(self, name: str) -> Build:
        file = ComposeFile(Path(self.paths[0]).parent, self._loaded.document, {}, self._loaded.variables)
        with self._errors():
            return read_build(self.built_image(name), self._field(name, "build"), file)

    def volumes(self, in_project: str) -> set[str]:
        """Return the project's named and anonymous volumes, except external ones."""
        loaded = self._loaded
        file = ComposeFile(Path(self.paths[0]).parent, loaded.document, loaded.shared, loaded.variables)
        with self._errors():
            return set(disposable_volumes(file, in_project))

    def _field(self, name: str, key: str) -> Any:
        with self._errors():
            return interpolate(self._loaded.declared[self._keys[name]].get(key), self._loaded.variables)

    @contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise CommandError(f"Cannot read {error.filename or self.paths[0]}: {error.strerror}.") from None
        except (BadText, ComposeFieldError) as error:
            raise CommandError(f"{self.paths[0]}: {error}") from None

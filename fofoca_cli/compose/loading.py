"""Load a Compose project's files and variables, and find its enabled services, their names and their dependencies."""

import os
import sys
from collections import ChainMap
from collections.abc import Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, NamedTuple, cast

from fofoca_cli.compose.document import VARIABLES, read_documents
from fofoca_cli.compose.shared import shared_fields
from fofoca_cli.compose.values import FALSE, STARTED, ComposeFieldError, Table, interpolate, list_of
from fofoca_cli.options import project
from fofoca_cli.options.environment import read_variables
from fofoca_cli.support.exit_codes import CommandError
from scheduler.text_encoding import BadText

PROFILES = "COMPOSE_PROFILES"


class LoadedProject(NamedTuple):
    """The merged content of a project's Compose files."""

    document: Table
    declared: Table
    """The services as written, without interpolation."""
    shared: Table
    """The interpolated fields of each service that also concern other services."""
    variables: dict[str, str | None]
    """The variables for interpolation, which include the project's name."""


def load_project(paths: Sequence[str], in_project: str) -> LoadedProject:
    """Read Compose files without translating their services. Raises OSError, BadText or CommandError."""
    path, *overrides = paths
    document, declared = read_documents(path, overrides)
    variables = _variables(document.get(VARIABLES) or [f"{Path(path).parent}/.env"])
    if profiles := project.selected(project.PROFILES):
        variables[PROFILES] = ",".join(profiles)
    variables[project.VARIABLE] = in_project or _project(path, document.get("name"), variables)
    shared = {key: shared_fields(path, key, service, variables) for key, service in declared.items()}
    return LoadedProject(document, declared, shared, variables)


def aliases_of(services: Table, name: str) -> list[str]:
    """Return a service's other names, from its own fields, its network aliases, and the links of other services."""
    declared = services[name] if isinstance(services[name], dict) else {}
    networks = declared.get("networks")
    aliases = [declared.get("container_name"), str(declared.get("hostname") or "").partition(".")[0]]
    if isinstance(networks, dict):
        for network in networks.values():
            if isinstance(network, dict):
                aliases += list_of(network.get("aliases") or [])
    links = (link for service in services.values() for link in _links(service))
    aliases += [alias for service, alias in links if service == name]
    return sorted({normalize_name(alias) for alias in aliases if alias} - {normalize_name(name)})


def _links(service: Any) -> list[tuple[str, str]]:
    """Return (service, alias) for each of a service's links. The alias is "" if none is given."""
    declared = service.get("links") if isinstance(service, dict) else None
    return [(name, alias) for name, _, alias in (str(link).partition(":") for link in list_of(declared or []))]


def dependency_condition(service: Any, name: str) -> str:
    declared = (service.get("depends_on") if isinstance(service, dict) else None) or ()
    dependency = declared.get(name) if isinstance(declared, dict) else None
    if isinstance(dependency, dict):
        return str(dependency.get("condition") or STARTED)
    if name not in (*declared, *(other for other, _ in _links(service))):
        return ""
    return STARTED


def _variables(paths: list[str]) -> dict[str, str | None]:
    """Return the process environment merged with the variable files.

    The environment takes precedence, followed by earlier files. The files of --env-file replace the first one.
    """
    variables: dict[str, str | None] = dict(os.environ)
    from_environment = [path for path in os.environ.get("COMPOSE_ENV_FILES", "").split(",") if path]
    env_files = project.selected(project.ENV_FILES) or from_environment
    for path in env_files:
        variables = {**variables, **read_variable_file(Path(path), variables), **os.environ}
    if env_files:
        paths = paths[1:]
    for path in paths:
        if Path(path).is_file():
            variables = read_variable_file(Path(path), variables) | variables
    return variables


def read_variable_file(path: Path, known: Mapping[str, str | None]) -> dict[str, str | None]:
    """Read a variable file as Compose does. Values can refer to variables in `known` or on earlier lines."""
    outer = dict(known)

    def fill(value: str, above: Mapping[str, str | None]) -> str:
        try:
            variables = ChainMap[str, Any](outer, cast(Table, above))
            return str(interpolate(value.replace("\\$", "$$"), variables, blank=True))
        except ComposeFieldError as error:
            raise BadText(f"cannot be interpolated: {error}") from None

    return read_variables(str(path), fill)


def enabled_services(path: str, services: Table, variables: Mapping[str, str | None]) -> Table:
    """Return the services that have no profile or a profile listed in COMPOSE_PROFILES."""
    active_profiles = set((variables.get(PROFILES) or "").split(","))
    profiles = {
        name: list_of(service.get("profiles") or []) for name, service in services.items() if isinstance(service, dict)
    }
    disabled = [
        name
        for name, service_profiles in profiles.items()
        if service_profiles and not active_profiles & {"*", *service_profiles}
    ]
    if disabled:
        print(
            f"fofoca: {path}: Skipping services that need --profile or {PROFILES}: {', '.join(disabled)}",
            file=sys.stderr,
        )
    if len(disabled) == len(services):
        raise CommandError(
            f"{path}: No service is enabled, because all services have profiles. "
            f"Select them with --profile or {PROFILES}."
        )
    enabled = {name: service for name, service in services.items() if name not in disabled}
    _check_dependencies(path, enabled, disabled)
    return enabled


def _check_dependencies(path: str, services: Table, disabled: list[str]) -> None:
    """Raise CommandError if a service requires another service that will not start, as Compose does."""
    for name, service in services.items():
        declared = (isinstance(service, dict) and service.get("depends_on")) or ()
        for needed in declared:
            dependency = (declared[needed] if isinstance(declared, dict) else None) or {}
            if normalize_name(needed) not in services and str(dependency.get("required")).lower() not in FALSE:
                if normalize_name(needed) in disabled:
                    reason = f"has a profile that is not in {PROFILES}"
                else:
                    reason = "is not defined"
                raise CommandError(f"{path}: services.{name}.depends_on: Service {needed} {reason}.")


def _project(path: str, declared_name: Any, variables: Table) -> str:
    try:
        return project.project_of_file(path, str(interpolate(declared_name, variables) or ""), variables)
    except ComposeFieldError as error:
        raise CommandError(f"{path}: name: {error}") from None


def normalize_name(name: Any) -> str:
    """Convert a Compose service name to a valid Fofoca name."""
    return str(name).replace("_", "-").lower()


def dependencies_of(service: Table) -> list[str]:
    """Return the names of the services that must start before a service."""
    needed = (*(service.get("depends_on") or ()), *(other for other, _ in _links(service)))
    return [normalize_name(dependency) for dependency in needed]


def sort_by_dependencies(path: str, services: Table) -> list[str]:
    """Return the service names in dependency order."""
    dependencies = {name: dependencies_of(service) for name, service in services.items()}
    try:
        return [name for name in TopologicalSorter(dependencies).static_order() if name in services]
    except CycleError:
        raise CommandError(f"{path}: The services have a circular dependency.") from None


def default_image(project_name: str, service: str) -> str:
    """Return the name that Compose gives to the image of a service without `image`."""
    return f"{project_name}-{service}".lower()

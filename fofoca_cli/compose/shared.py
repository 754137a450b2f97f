"""Interpolates and validates the fields of a Compose service that also concern the other services of its file."""

from collections.abc import Callable, Mapping
from typing import Any

from fofoca_cli.compose.values import (
    COMPLETED,
    FALSE,
    HEALTHY,
    STARTED,
    ComposeFieldError,
    Table,
    interpolate,
    list_of,
    table_of,
)
from fofoca_cli.support.exit_codes import CommandError


def shared_fields(path: str, name: str, service: Any, variables: Mapping[str, str | None]) -> Table:
    """Return the shared fields of a service, interpolated and each in one form. Raises CommandError."""
    if not isinstance(service, dict):
        raise CommandError(f"{path}: services.{name}: {service!r} is not valid. Use a mapping with `image`.")
    fields = {}
    for key, normalize in SHARED_FIELDS.items():
        try:
            if value := interpolate(service.get(key), variables, blank=True):
                fields[key] = normalize(value)
        except ComposeFieldError as error:
            raise CommandError(f"{path}: services.{name}.{key}: {error}") from None
    return fields


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise ComposeFieldError(f"{value!r} is not valid. Use a single value.")
    return value


def _texts(value: Any) -> list[str]:
    return [_text(element) for element in list_of(value)]


def _tables(value: Any) -> Table:
    """Return a list of names, or a table of names with settings, as a table of tables."""
    if isinstance(value, dict):
        return {name: table_of(table or {}) for name, table in table_of(value).items()}
    return {name: {} for name in _texts(value)}


def _dependencies(value: Any) -> Table:
    dependencies = _tables(value)
    for dependency in dependencies.values():
        one_of(dependency.get("condition") or STARTED, (STARTED, HEALTHY, COMPLETED))
    return dependencies


def _restart_policy(value: Any) -> Table:
    """Return `deploy` with only its restart policy."""
    policy = table_of(value).get("restart_policy")
    if policy is None:
        return {}
    condition = table_of(policy).get("condition") or "any"
    return {"restart_policy": {"condition": one_of(condition, ("any", "on-failure", "none"))}}


def _restart_mode(value: Any) -> str:
    mode = _text(value).partition(":")[0]
    if mode.lower() in FALSE:
        mode = "no"
    return one_of(mode, ("always", "unless-stopped", "on-failure", "no"))


def one_of(value: Any, choices: tuple[str, ...]) -> str:
    if value not in choices:
        raise ComposeFieldError(f"{value!r} is not valid. Use one of {', '.join(choices)}.")
    return str(value)


SHARED_FIELDS: Mapping[str, Callable[[Any], Any]] = {
    "container_name": _text,
    "depends_on": _dependencies,
    "deploy": _restart_policy,
    "hostname": _text,
    "links": _texts,
    "networks": _tables,
    "profiles": _texts,
    "restart": _restart_mode,
    "volumes": list_of,
}

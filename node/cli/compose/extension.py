"""Read the `x-fofoca` settings of a Compose file and of its services."""

from __future__ import annotations

from typing import Any

from node.cli.compose.values import ComposeFieldError, ComposeFile, Table, interpolate, list_of, parse_bool, table_of
from scheduler.model.formatting import did_you_mean
from scheduler.model.option_row import Option, number
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS

EXTENSION = "x-fofoca"
KEYS = ("keep_scale", "strict")
RETIRED_KEY = "isolate"
"""Files for earlier releases can have this key. It has no effect."""
STRICT_HINT = "For Docker's behaviour, add `x-fofoca: {strict: true}` at the top level of the file."
_AT_ONCE = Option("at-once", "at_once", number(1), "Number of instances to replace at a time.")
# The order is reversed so that the first of an option's rows defines it.
_OPTIONS = {option.name: option for option in reversed((*OPTIONS, *SERVICE_OPTIONS, _AT_ONCE)) if option.name}
_COMPOSE_KEYS = {"name": "container_name", "image": "image", "replicas": "deploy.replicas", "env-file": "env_file"}
"""The options that only a standard key can set, because other commands also read that key."""


def service_options(value: Any) -> Table:
    """Return the options of `fofoca service deploy` in a service's `x-fofoca`. Raises ComposeFieldError."""
    options: Table = {}
    for key, setting in table_of(value).items():
        name = key.replace("_", "-")
        if name in _COMPOSE_KEYS:
            raise ComposeFieldError(f"{key} is not supported here. Use the service's key `{_COMPOSE_KEYS[name]}`.")
        if name not in _OPTIONS and key in KEYS:
            raise ComposeFieldError(f"{key} applies to the whole project. Move it to the top-level `{EXTENSION}`.")
        if name not in _OPTIONS:
            hint = did_you_mean(name, _OPTIONS)
            raise ComposeFieldError(f"{key} is not supported.{hint} Use the options of `fofoca service deploy`.")
        if name in options:
            raise ComposeFieldError(f"{name} is set twice, once with - and once with _. Remove one of them.")
        if setting not in (None, "", [], {}):
            options[name] = _option_value(_OPTIONS[name], setting)
    return options


def _option_value(option: Option, setting: Any) -> Any:
    if option.value.form == "flag":
        return parse_bool(setting)
    table = setting if isinstance(setting, dict) else {}
    values = list(table.values()) if table else list_of(setting)
    is_valid = all(isinstance(value, str) for value in values) and (option.value.many or isinstance(setting, str))
    if not is_valid:
        expected = "a list or a mapping of single values" if option.value.many else "a single value"
        raise ComposeFieldError(f"{option.name}: {setting!r} is not valid. Use {expected}.")
    if not option.value.many:
        return setting
    return [f"{name}={text}" for name, text in table.items()] or values


def project_flag(file: ComposeFile, key: str) -> bool | None:
    """Return a setting, or None if the file omits it. Raises ComposeFieldError."""
    settings = table_of(interpolate(file.document.get(EXTENSION) or {}, file.variables))
    if unknown := sorted(settings.keys() - {*KEYS, RETIRED_KEY}):
        raise ComposeFieldError(f"{EXTENSION}.{unknown[0]} is not supported. The supported keys are {', '.join(KEYS)}.")
    return None if settings.get(key) is None else parse_bool(settings[key])


def is_strict(file: ComposeFile) -> bool:
    """Return whether to follow Docker even where that could break a project that an earlier release deployed."""
    return bool(project_flag(file, "strict"))

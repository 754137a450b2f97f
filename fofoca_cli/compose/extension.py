"""Read the `x-fofoca` settings of a Compose file and of its services."""

from typing import Any

from fofoca_cli.compose.values import ComposeFieldError, ComposeFile, Table, interpolate, list_of, parse_bool, table_of
from scheduler.model.formatting import did_you_mean
from scheduler.model.option_row import Option, number
from scheduler.model.options import OPTIONS, SERVICE_OPTIONS
from scheduler.model.spec.networking import ALWAYS_ISOLATED

EXTENSION = "x-fofoca"
KEYS = ("keep_scale",)
ALWAYS_TRUE = {
    "isolate": ALWAYS_ISOLATED,
    "strict": "Remove the key, and add `restart: always` to the services that must restart after a failure.",
}
"""The deleted keys, with the advice for a file in which they are false. Files for release 0.10 may still have them."""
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


def project_flags(file: ComposeFile) -> dict[str, bool]:
    """Return the settings of the top-level `x-fofoca`. Raises ComposeFieldError."""
    settings = table_of(interpolate(file.document.get(EXTENSION) or {}, file.variables))
    if unknown := sorted(settings.keys() - {*KEYS, *ALWAYS_TRUE}):
        raise ComposeFieldError(f"{EXTENSION}.{unknown[0]} is not supported. The supported keys are {', '.join(KEYS)}.")
    flags = {key: parse_bool(value) for key, value in settings.items() if value is not None}
    for key, advice in ALWAYS_TRUE.items():
        if flags.get(key) is False:
            raise ComposeFieldError(f"{EXTENSION}.{key}: false is not supported. {advice}")
    return flags

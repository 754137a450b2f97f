"""Read a service file, whose values become defaults for the command-line options.

Compose files are translated by `fofoca_cli.compose`. A TOML file uses the option names of `fofoca service deploy`:

    name = "web"
    image = "busybox"
    replicas = 3
    publish = ["8088:8080"]
    health-http = "8080/"
    env = { V = "1" }
    command = ["httpd", "-f", "-p", "8080"]
"""

import shlex
from collections.abc import Sequence
from typing import Any, NamedTuple

import click

from fofoca_cli.options.project import checked_project
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.toml_files import read_toml
from node.config.section import unknown_key
from scheduler.text_encoding import BadText
lazy from fofoca_cli.compose.service import read_compose

NON_OPTION_KEYS = ("name", "project", "command")
COMPOSE_SUFFIXES = (".yaml", ".yml")


class ServiceFile(NamedTuple):
    """A service read from a file."""

    name: str
    command: tuple[str, ...]
    defaults: dict[str, Any]
    """Default values for the command-line options, keyed by parameter name."""
    project: str
    awaited: str
    """The `depends_on` condition that other services in the Compose file have on this service, or ""."""
    depends_on: Sequence[str]


def read_service_file(
    paths: Sequence[str], name: str, project: str, command: click.Command, *, copy_directories: bool = False
) -> ServiceFile:
    """Read a service from TOML or Compose files.

    `name` and `project` come from the command line and are "" if they are not given. `copy_directories` allows copying
    the local directories that a Compose file mounts.
    """
    path = ", ".join(paths)
    try:
        service_name, values, project, awaited, depends_on = _read(paths, name, project, copy_directories)
    except OSError as error:
        raise CommandError(f"Cannot read {error.filename or path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"{path}: {error}") from None
    options = long_options(command)
    for key in values:
        if key not in options and key not in NON_OPTION_KEYS:
            raise CommandError(f"{path}: {key!r} is not valid. {unknown_key(key, [*NON_OPTION_KEYS, *options])}")
    words = _words(path, values.pop("command", ()))
    defaults = {options[key].name or "": option_value(path, key, value, options[key]) for key, value in values.items()}
    return ServiceFile(service_name, words, defaults, project, awaited, depends_on)


def long_options(command: click.Command) -> dict[str, click.Option]:
    """Return a command's options by each of their long names, without the leading dashes."""
    options = {}
    for option in command.params:
        if not isinstance(option, click.Option):
            continue
        for flag in option.opts:
            if flag.startswith("--"):
                options[flag.removeprefix("--")] = option
    return options


def _read(
    paths: Sequence[str], name: str, project: str, copy_directories: bool
) -> tuple[str, dict[str, Any], str, str, Sequence[str]]:
    """Return the service's name, option values, project, awaited condition and dependencies."""
    if all(path.lower().endswith(COMPOSE_SUFFIXES) for path in paths):
        return read_compose(paths, name, project, copy_directories=copy_directories)
    if len(paths) > 1:
        raise CommandError(f"--file: Cannot merge {', '.join(paths)}. Only Compose files can be merged.")
    (path,) = paths
    values: dict[str, Any] = {}
    for key, value in read_toml(path).items():
        option = key.replace("_", "-")
        if option in values:
            raise CommandError(f"{path}: {option} is set twice, once with - and once with _. Remove one of them.")
        values[option] = value
    service_name = values.pop("name", "")
    in_project = str(values.pop("project", ""))
    if not isinstance(service_name, str):
        raise CommandError(f"{path}: name: {service_name!r} is not valid. The value must be a string.")
    return name or service_name, values, project or checked_project(in_project), "", ()


def _words(path: str, command: Any) -> tuple[str, ...]:
    if isinstance(command, str):
        try:
            return tuple(shlex.split(command))
        except ValueError as error:
            raise CommandError(
                f"{path}: command: {command!r} is not valid. Use shell syntax for the arguments ({error})."
            ) from None
    if isinstance(command, list | tuple) and all(isinstance(word, str) for word in command):
        return tuple(command)
    raise CommandError(f"{path}: command: {command!r} is not valid. Use a string or a list of strings.")


def option_value(path: str, name: str, value: Any, option: click.Option) -> Any:
    """Convert a file value to its command-line form. A repeatable option gets a list."""
    if isinstance(value, dict) and option.multiple:
        return [f"{key}={_text(path, f'{name}.{key}', child)}" for key, child in value.items()]
    if option.multiple:
        elements = value if isinstance(value, list) else [value]
        return [_text(path, name, element) for element in elements]
    if isinstance(value, bool) != option.is_flag:
        expected = "true or false" if option.is_flag else "a single string or number"
        raise CommandError(f"{path}: {name}: {value!r} is not valid. Use {expected}.")
    return value if option.is_flag else _text(path, name, value)


def _text(path: str, name: str, value: Any) -> str:
    """Convert a scalar value to a string."""
    if isinstance(value, dict | list):
        raise CommandError(f"{path}: {name}: {value!r} is not valid. Use a single value.")
    return str(value).lower() if isinstance(value, bool) else str(value)

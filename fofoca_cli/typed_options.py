"""Rewrite an error about an invalid value so that it names the option that the user typed.

The errors of parsers and nodes name a field, because they also serve files and the HTTP API. The translation
to option names happens here, once for all commands.
"""

import json
from collections.abc import Mapping, Sequence

import click

from fofoca.errors import ApiProblem


def find_command(root: click.Command, args: Sequence[str]) -> click.Command:
    """Return the command that `args` select, or the innermost group if they name no command."""
    command = root
    for word in args:
        if isinstance(command, click.Group):
            inner = command.get_command(click.Context(command), word)
        else:
            inner = None
        if inner is None:
            break
        command = inner
    return command


def typed_name(option: click.Parameter, args: Sequence[str]) -> str:
    """Return the name under which `option` appears in `args`, or "" if it does not."""
    words = args[: args.index("--")] if "--" in args else args
    typed = {word.partition("=")[0] if word.startswith("--") else word[:2] for word in words}
    for name in option.opts:
        if name in typed:
            return name
    return ""


def reword(root: click.Command, args: Sequence[str], error: Exception) -> str:
    """Return an error's message with the typed option in place of its field, and with the value in single quotes.

    The field keeps its name if no such option was typed, because the value then comes from a file or a default.
    """
    text = str(error)
    field, value = _field_and_value(error)
    if not field or not text.startswith(f"{field}: "):
        return text
    if isinstance(value, str):  # Nodes format values as JSON.
        text = text.replace(f"{field}: {json.dumps(value, ensure_ascii=False)}", f"{field}: {value!r}", 1)
    name = field.partition(" ")[0]  # A qualifier can follow, as in `extra gpu`.
    flag = "--" + name.removeprefix("--").replace("_", "-")
    for option in find_command(root, args).params:
        if flag in option.opts:
            return (typed_name(option, args) or name) + text.removeprefix(name)
    return text


def _field_and_value(error: BaseException) -> tuple[str, object]:
    """Return the invalid field and value of an error, or of the error that it passes on. The field can be ""."""
    own = _members(error)
    passed_on = _members(error.__context__)
    field = own.get("field") or passed_on.get("field") or ""
    return str(field), own.get("value", passed_on.get("value"))


def _members(error: BaseException | None) -> Mapping[str, object]:
    if error is None:
        return {}
    return error.document if isinstance(error, ApiProblem) else vars(error)

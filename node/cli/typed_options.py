"""Rewrite an error about an invalid value so that it names the option that the user typed.

Parsers and nodes report `FIELD: VALUE is not valid`, because they also serve files and the HTTP API. The translation
to option names happens here, once for all commands.
"""

from __future__ import annotations

import contextlib
import json
import re
from collections.abc import Sequence

import click

_INVALID = re.compile(r"(?:--)?(?P<field>[a-z][\w-]*)(?P<qualifier> \S+)?: (?P<value>.*?) is not valid\b")


def find_command(root: click.Command, args: Sequence[str]) -> click.Command:
    """Return the command that `args` select, or the innermost group if they name no command."""
    command = root
    for word in args:
        inner = command.get_command(click.Context(command), word) if isinstance(command, click.Group) else None
        if inner is None:
            break
        command = inner
    return command


def typed_name(option: click.Parameter, args: Sequence[str]) -> str:
    """Return the name under which `option` appears in `args`, or "" if it does not."""
    words = args[: args.index("--")] if "--" in args else args
    typed = {word.partition("=")[0] if word.startswith("--") else word[:2] for word in words}
    return next((name for name in option.opts if name in typed), "")


def reword(root: click.Command, args: Sequence[str], message: str) -> str:
    """Return `message` with the typed option in place of the field, and with the value in single quotes.

    The field keeps its name if no such option was typed, because the value then comes from a file or a default.
    """
    match = _INVALID.match(message)
    if match is None:
        return message
    wanted, field, value = "--" + match["field"].replace("_", "-"), message[: match.end("field")], match["value"]
    for option in find_command(root, args).params:
        if wanted in option.opts:
            field = typed_name(option, args) or field
    if value.startswith('"'):  # nodes format values as JSON
        with contextlib.suppress(ValueError):  # a shortened value can end inside an escape sequence
            value = repr(json.loads(value))
    return f"{field}{match['qualifier'] or ''}: {value}{message[match.end('value') :]}"

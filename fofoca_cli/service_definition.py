"""Read and display the definition of a service, which is the JSON body of its deployment."""

import json
from collections.abc import Iterator, Mapping
from typing import Any

lazy import msgspec

from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.toml_files import read_text
from node.base.plain_text import printable
from scheduler.text_encoding import BadText
lazy from scheduler.model.job import JobParts

CIPHERTEXT_SHOWN_MAX = 8


def read_definition(path: str) -> dict[str, Any]:
    """Read a file that `fofoca service export` has written. Raises CommandError."""
    try:
        text = read_text(path)
        body: dict[str, Any] = json.loads(text, object_pairs_hook=_without_duplicates)
        msgspec.json.decode(text, type=JobParts)  # The command reads these fields. The agent validates the others.
    except OSError as error:
        raise CommandError(f"Cannot read {path}: {error.strerror}.") from None
    except BadText as error:
        raise CommandError(f"{path}: {error}") from None
    except (ValueError, msgspec.DecodeError, RecursionError) as error:
        raise CommandError(f"{path}: {error}. Use the JSON format of `fofoca service export`.") from None
    if not isinstance(body.get("name", ""), str):
        raise CommandError(f"{path}: name must be a string.")
    return body


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = {}
    for name, value in pairs:
        if name in fields:
            raise ValueError(f"{name!r} is set twice")
        fields[name] = value
    return fields


def definition_lines(definition: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    """Yield one line per setting, such as `env.MODE: "fast"`."""
    for name, value in definition.items():
        if isinstance(value, dict) and value:
            yield from definition_lines(value, f"{prefix}{name}.")
        elif isinstance(value, list) and value and isinstance(value[0], dict):
            for index, item in enumerate(value):
                yield from definition_lines(item, f"{prefix}{name}[{index}].")
        elif name == "sealed" and prefix.startswith("files."):
            yield f"{prefix}content: (encrypted, {printable(value[:CIPHERTEXT_SHOWN_MAX])})"
        else:
            yield printable(f"{prefix}{name}: {json.dumps(value, ensure_ascii=False)}")

"""The `show` verb of objects whose list already has all their fields."""

from __future__ import annotations

import json
from typing import Any

import click

from node.base.plain_text import printable
from node.cli import output
from node.command_support import connect
from node.command_support.exit_codes import CommandError
from scheduler.model.formatting import did_you_mean


def _print_fields(item: dict[str, Any]) -> None:
    for name, value in item.items():
        print(printable(f"{name}: {value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)}"))


def _show_command(noun: str, path: str, key: str = "name", *, is_owned: bool = True) -> click.Command:
    @click.command("show", help=f"Show all fields of a {noun}.")
    @click.argument("name", metavar=key.upper())
    @output.json_option(_print_fields)
    @connect.connection_options
    def show(name: str, owner: str | None = None) -> Any:
        agents = connect.agents()
        owner = (owner or agents.get_identity().json()["user"]) if is_owned else None
        items = {each[key]: each for each in agents.get(path, owner=owner).json()}
        if name not in items:
            raise CommandError(f"There is no {noun} {name!r}.{did_you_mean(name, items)} Run `fofoca {noun} ls`.")
        return items[name]

    if is_owned:
        show.params.append(click.Option(["--owner"], metavar="USER", help=f"Owner of the {noun} (operators only)."))
    return show


container = _show_command("container", "/v1/containers")
volume = _show_command("volume", "/v1/volumes")
secret = _show_command("secret", "/v1/secrets")
file = _show_command("file", "/v1/files", "digest")
registry = _show_command("registry", "/v1/registries", "host", is_owned=False)
token = _show_command("token", "/v1/tokens", "id", is_owned=False)

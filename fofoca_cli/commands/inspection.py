"""The `show` verb of objects whose list already has all their fields."""

import json
from collections.abc import Callable, Mapping
from typing import cast

import click

from fofoca.api import Request
from fofoca.documents import ContainerDocument
from fofoca.routes import API
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.plain_text import printable
from node.operations.containers import describe_excess, root_limit_bytes
from scheduler.model.formatting import did_you_mean


def _print_fields(item: Mapping[str, object]) -> None:
    for name, value in item.items():
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        print(printable(f"{name}: {text}"))


def _show_command[Item: Mapping[str, object]](
    noun: str,
    listing: Request[list[Item]],
    name_of: Callable[[Item], str],
    metavar: str = "NAME",
    *,
    is_owned: bool = True,
    details_of: Callable[[Item], Mapping[str, object]] = lambda _item: {},
) -> click.Command:
    @click.command("show", help=f"Show all fields of a {noun}.")
    @click.argument("name", metavar=metavar)
    @output.json_option(_print_fields)
    @connect.connection_options
    def show(name: str, owner: str | None = None) -> Mapping[str, object]:
        agents = connect.agents()
        owner = (owner or agents.get_identity().json()["user"]) if is_owned else None
        listed = cast("list[Item]", agents.get(listing.target, owner=owner).json())
        items = {name_of(item): item for item in listed}
        if name not in items:
            raise CommandError(f"There is no {noun} {name!r}.{did_you_mean(name, items)} Run `fofoca {noun} ls`.")
        return {**items[name], **details_of(items[name])}

    if is_owned:
        show.params.append(click.Option(["--owner"], metavar="USER", help=f"Owner of the {noun} (operators only)."))
    return show


def _container_details(listed: ContainerDocument) -> dict[str, object]:
    """Return a container's size limit, and the reason why it is not running."""
    status = connect.agents().get_service(listed["name"], owner=listed["owner"]).json()
    reasons = [describe_excess(status, listed["size_bytes"])]
    if listed["state"] != "running":
        reasons += [instance["reason"] for instance in status["instances"]]
    return {"root_limit_bytes": root_limit_bytes(status), "reason": next(filter(None, reasons), "")}


container = _show_command(
    "container", API.list_containers(), lambda container: container["name"], details_of=_container_details
)
volume = _show_command("volume", API.list_volumes(), lambda volume: volume["name"])
secret = _show_command("secret", API.list_secrets(), lambda secret: secret["name"])
file = _show_command("file", API.list_files(), lambda file: file["digest"], "DIGEST")
registry = _show_command("registry", API.list_registries(), lambda registry: registry["host"], "HOST", is_owned=False)
token = _show_command("token", API.list_tokens(), lambda token: token["id"], "ID", is_owned=False)

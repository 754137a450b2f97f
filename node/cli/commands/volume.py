"""`fofoca volume`: users' own volumes, which a job makes by naming them."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click

from node.cli import connect, output
from node.cli.commands.cp import cp, put
from node.cli.exec_session import ExecSession
from node.cli.exit_codes import CommandError
from node.cli.interactive import wait_until_it_runs

PLACE = "/volume"


@click.group()
def volume() -> None:
    """Volumes of your own: `--volume data:/var/lib/data` makes one called data, and what names it later finds it."""


@volume.command("ls", short_help="List your volumes.")
@click.option("--owner", metavar="NAME", help="Only this user's.")
@connect.asks_node
@output.told(output.table(
    VOLUME="name", OWNER="owner", NODE="node",
    SIZE=lambda each: "" if each["size_bytes"] is None else output.size(each["size_bytes"]),
    USED_BY=lambda each: " ".join(each["used_by"]),
    NOTE=lambda each: f"set aside; was {each['was']}" if each.get("was") else "",
))  # fmt: skip
def list_volumes(owner: str | None) -> Any:
    """List your volumes, with the node on which each lies; operators see everybody's."""
    return connect.agents().get("/v1/volumes", owner=owner).json()


@volume.command("rm", short_help="Delete volumes with their data.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@click.option("--owner", metavar="NAME", help="Whose they are, where an operator deletes them.")
@click.option("--lost", is_flag=True, help="Forget those whose node is gone for good.")
@connect.asks_node
def remove(names: tuple[str, ...], owner: str | None, lost: bool) -> None:
    """Delete volumes with all that is in them. Nothing else ever does."""
    for name in names:
        connect.agents().delete(
            f"/v1/volumes/{quote(name, safe='')}", owner=owner or None, lost="yes" if lost else None
        )


IMAGE = click.option("--image", default="busybox", show_default=True, help="The image that opens it: any with `sleep`.")


@volume.command("export", short_help="Write a volume to standard output, as a tar.")
@click.argument("name")
@IMAGE
@connect.asks_node
def export(name: str, image: str) -> None:
    """Write all that is in a volume to standard output, as a tar: `fofoca volume export data > data.tar`."""
    if all(each["name"] != name for each in connect.agents().get("/v1/volumes").json()):
        raise CommandError(f"you have no volume {name}; see `fofoca volume ls`")
    _copy(name, image, f"{PLACE}/.", "")


@volume.command("import", short_help="Fill a volume from standard input, a tar.")
@click.argument("name")
@IMAGE
@connect.asks_node
def import_(name: str, image: str) -> None:
    """Put what is in a tar on standard input into a volume, which is made if it is not there.

    So a volume moves: export it, delete it, and import it again.
    """
    _copy(name, image, "", PLACE)


def _copy(name: str, image: str, source: str, target: str) -> None:
    """Copy out of a volume or into it."""
    with _opened(name, image) as job:
        assert cp.callback is not None
        cp.callback(f"{job}:{source}" if source else "-", f"{job}:{target}" if target else "-")


def fill(name: str, folder: Path, image: str) -> None:
    """Copy a file of this machine, or what is in a folder, into a volume; one that is not there is taken for empty."""
    if folder.exists():
        print(f"fofoca: {folder} is copied into the volume {name}", file=sys.stderr)
        if any(each["name"] == "busybox" for each in connect.agents().get("/v1/images").json()):
            image = "busybox"  # few images of applications have less than `sleep`, but some do
        source, inside = os.path.realpath(folder), "." if folder.is_dir() else folder.name
        with _opened(name, image) as job:
            put(ExecSession(connect.agents(), job, {"copy": "put", "path": PLACE, "task": 0}), source, inside)


@contextmanager
def _opened(name: str, image: str) -> Iterator[int]:
    """Have a task that has a volume, for as long as it is needed."""
    agents = connect.agents()
    work = {"argv": ["sleep", "86400"], "image": image, "name": f"volume-{name[:40]}",
            "files": {"volumes": [{"name": "own", "folder": name, "target": PLACE}]}}  # fmt: skip
    job = agents.post("/v1/jobs", work).json()["id"]
    try:
        wait_until_it_runs(agents, job)
        yield job
    finally:
        agents.delete(f"/v1/jobs/{job}")

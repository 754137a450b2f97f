"""`fofoca service history`, `diff` and `export`: read the stored versions of a service."""

import shlex
from collections.abc import Sequence
from difflib import unified_diff

import click

from fofoca.documents import ServiceVersionDocument
from fofoca_cli import output
from fofoca_cli.commands.service import name_argument, owner_option
from fofoca_cli.service_definition import definition_lines
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError


def _command(version: ServiceVersionDocument) -> str:
    definition = version["definition"]
    return shlex.join(definition.get("argv") or definition.get("arguments", ()))


@click.command(short_help="List the stored versions of a service.")
@name_argument
@owner_option
@output.json_option(
    output.Table[ServiceVersionDocument](
        VERSION=lambda version: version["number"],
        CURRENT=lambda version: "yes" if version["current"] else "no",
        OUTCOME=lambda version: version["outcome"],
        IMAGE=lambda version: version["definition"].get("image", ""),
        COMMAND=_command,
    )
)
@connect.connection_options
def history(name: str, owner: str | None) -> list[ServiceVersionDocument]:
    """List the versions that you can compare, export or roll back to."""
    return connect.agents().list_service_versions(name, owner=owner).json()


@click.command(short_help="Compare two versions of a service.")
@name_argument
@click.argument("old", required=False, type=click.IntRange(1))
@click.argument("new", required=False, type=click.IntRange(1))
@owner_option
@connect.connection_options
def diff(name: str, old: int | None, new: int | None, owner: str | None) -> None:
    """Print the settings that differ between the versions OLD and NEW.

    NEW defaults to the current version. Without any version, the two newest ones are compared.
    """
    versions = connect.agents().list_service_versions(name, owner=owner).json()
    if old is not None:
        versions = [_select(name, versions, old), _select(name, versions, new)]
    elif len(versions) == 1:
        raise CommandError(f"Cannot compare versions of {name}: it has only one.")
    before, after = versions[-2:]
    titles = f"version {before['number']}", f"version {after['number']}"
    for line in unified_diff(_lines(before), _lines(after), *titles, n=0, lineterm=""):
        if not line.startswith("@@"):
            print(line)


def _lines(version: ServiceVersionDocument) -> list[str]:
    return list(definition_lines(version["definition"] | {"image_digest": version["image_digest"]}))


@click.command(short_help="Print a service's definition as a file to deploy.")
@name_argument
@click.option("--version", type=click.IntRange(1), metavar="N", help="Export this version.  [default: the current one]")
@owner_option
@connect.connection_options
def export(name: str, version: int | None, owner: str | None) -> None:
    """Print the whole definition of a service as JSON. Secrets and configs stay encrypted.

    \b
    fofoca service export web > web.json
    fofoca service deploy -f web.json
    """
    versions = connect.agents().list_service_versions(name, owner=owner).json()
    output.print_json(_select(name, versions, version)["definition"])


def _select(name: str, versions: Sequence[ServiceVersionDocument], number: int | None) -> ServiceVersionDocument:
    """Return a version. The default is the current one, or the newest if every deployment has failed."""
    if number is None:
        return next((version for version in versions if version["current"]), versions[-1])
    for version in versions:
        if version["number"] == number:
            return version
    stored = ", ".join(str(version["number"]) for version in versions)
    raise CommandError(f"Version {number} of {name} is not stored. Use one of these versions: {stored}.")

"""`fofoca app`: define and inspect the applications that sites can run."""

import shlex
from typing import IO, Any

import click

from fofoca.documents import ApplicationDocument
from fofoca.local_system import require_linux
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.toml_files import read_stream
from node.base.plain_text import printable
from scheduler.text_encoding import BadText
lazy from node.gateway.proxy.catalogue import read_catalogue
lazy from node.gateway.proxy.site_builder import find_faults

APPLICATIONS = output.Table[ApplicationDocument](
    APPLICATION=lambda application: application["name"],
    OPTIONS=lambda application: _options(application["options"]),
    IMAGE=lambda application: application["image"],
    ABOUT=lambda application: application["about"],
)


@click.group()
def app() -> None:
    """Define and inspect the applications that sites can run.

    They are the cluster's catalogue, with the additions in gateway.catalogue of the node that you connect to.
    """


@app.command("list", short_help="List applications.")
@output.json_option(APPLICATIONS)
@connect.connection_options
def list_apps() -> list[ApplicationDocument]:
    """List the applications and their options. The first value of each option is its default."""
    return connect.agents().list_applications().json()


@app.command("show", short_help="Show an application.")
@click.argument("name")
@output.json_option(lambda application: _print_application(application))
@connect.connection_options
def show_app(name: str) -> ApplicationDocument:
    """Show an application's catalogue entry."""
    applications = connect.agents().list_applications().json()
    for application in applications:
        if application["name"] == name:
            return application
    names = ", ".join(application["name"] for application in applications)
    raise CommandError(f"Application {name!r} not found. Available applications: {names}.")


def _print_application(application: ApplicationDocument) -> None:
    for field, value in application.items():
        if text := _text(field, value):
            print(f"{field + ':':<17}{printable(text)}")


@app.command("load", short_help="Replace the cluster's catalogue.")
@click.argument("file", type=click.File("rb"))
@connect.connection_options
def load(file: IO[bytes]) -> None:
    """Replace the cluster's catalogue with the content of a file. Only administrators can do this.

    Sites keep their definitions until they get a new specification.
    """
    try:
        text = read_stream(file)
    except BadText as error:
        raise CommandError(f"Cannot load {file.name}: it {str(error).removesuffix('.')}.") from None
    connect.agents().put_setting("catalogue", "default", {"text": text})


@app.command("dump", short_help="Print the cluster's catalogue.")
@connect.connection_options
def dump() -> None:
    """Print the file that `fofoca app load` has stored. Only administrators can do this."""
    for setting in connect.agents().list_settings_of_kind("catalogue").json():
        if setting["kind"] == "catalogue":
            print(setting["text"], end="")


@app.command("check", short_help="Validate a catalogue file.")
@click.argument("file", type=click.Path(dir_okay=False))
def check(file: str) -> None:
    """Validate a catalogue file without loading it. This command does not connect to a node."""
    require_linux("`fofoca app check`", or_macos=True)
    catalogue = read_catalogue(file)
    if faults := find_faults(catalogue):
        raise CommandError("; ".join(map(str, faults)))
    print(f"{file} is valid: {', '.join(catalogue.names())}")


def _text(field: str, value: Any) -> str:
    if field == "options":
        return _options(value)
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, dict):
        return " ".join(f"{name}={text}" for name, text in value.items())
    return shlex.join(value) if isinstance(value, list) else str(value or "")


def _options(options: dict[str, list[str]]) -> str:
    return " ".join(f"{name}={'|'.join(values)}" for name, values in options.items())

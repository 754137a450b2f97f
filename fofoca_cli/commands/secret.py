"""`fofoca secret`: manages the secrets that are stored in the cluster."""

import base64
import time
from typing import BinaryIO

import click

from fofoca.documents import SecretDocument, SecretRequestBody
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.repeated_commands import require_own_process
from scheduler.model.spec.files import SECRET_BYTES_MAX

owner_option = click.option("--owner", metavar="USER", help="Act on this user's secrets (operators only).")


@click.group()
def secret() -> None:
    """Manage stored secrets, which jobs, services and Compose files use by name.

    \b
    fofoca secret create db-password password.txt
    fofoca submit --image app --secret password=stored:db-password
    """


@secret.command("create", short_help="Store a secret.")
@click.argument("name")
@click.argument("file", type=click.File("rb"))
@click.option("--replace", is_flag=True, help="Replace an existing secret. Deploy or restart services to apply it.")
@owner_option
@connect.connection_options
def create(name: str, file: BinaryIO, replace: bool, owner: str | None) -> None:
    """Store the content of FILE as a secret. Use - for standard input."""
    if file.isatty():
        require_own_process()
    content = file.read(SECRET_BYTES_MAX + 1)
    if len(content) > SECRET_BYTES_MAX:
        raise CommandError(f"Cannot store {name}: a secret has at most {SECRET_BYTES_MAX:,} bytes.")
    body: SecretRequestBody = {"content": base64.b64encode(content).decode()}
    connect.agents().put_secret(name, body, owner=owner, replace="yes" if replace else None)


@secret.command("ls", short_help="List stored secrets.")
@click.option("--owner", metavar="USER", help="List only this user's secrets.")
@connect.connection_options
@output.json_option(
    output.Table[SecretDocument](
        NAME=lambda secret: secret["name"],
        OWNER=lambda secret: secret["owner"],
        CHANGED=lambda secret: time.strftime("%Y-%m-%d %H:%M", time.localtime(secret["changed_unix_s"])),
    )
)
def list_secrets(owner: str | None) -> list[SecretDocument]:
    """List your secrets. Operators see the secrets of all users. No command prints a secret's content."""
    return connect.agents().list_secrets(owner=owner).json()


@secret.command("rm", short_help="Delete stored secrets.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...")
@owner_option
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None) -> None:
    """Delete secrets. Existing jobs, services and schedules retain their copies."""
    for name in names:
        connect.agents().remove_secret(name, owner=owner)

"""`fofoca operation`: list, follow and cancel the changes that the cluster performs in several steps."""

import click
import msgspec

from cluster.operations import Line
from fofoca.documents import OperationDocument
from fofoca_cli import operating, output
from fofoca_cli.bulk import for_each
from fofoca_cli.support import connect
from node.base.plain_text import printable

id_argument = click.argument("id_", metavar="ID")
print_operations = output.Table[OperationDocument](
    OPERATION=lambda operation: operation["id"],
    OWNER=lambda operation: operation["owner"],
    KIND=lambda operation: operation["kind"],
    SUBJECT=lambda operation: operation["subject"],
    STATE=lambda operation: operation["state"],
    STEP=lambda operation: f"{operation['step']}/{operation['steps']}",
    AGE=lambda operation: output.age(operation["created_unix_s"]),
    DETAILS=lambda operation: operation["doing"] or (operation["error"] or {}).get("detail", ""),
)


@click.group()
def operation() -> None:
    """Manage operations, such as the deployment of a project, a snapshot or a drain.

    The cluster completes or undoes an operation even if its command is interrupted or a node fails.
    """


@operation.command("ls", short_help="List running and recent operations.")
@click.option("--owner", metavar="USER", help="List only this user's operations.")
@connect.connection_options
@output.json_option(print_operations)
def list_operations(owner: str | None) -> list[OperationDocument]:
    """List your running and recent operations. Operators see those of all users."""
    return connect.agents().list_operations(owner=owner).json()


@operation.command("show", short_help="Show an operation.")
@id_argument
@connect.connection_options
@output.json_option(lambda shown: print_operations([shown]))
def show(id_: str) -> OperationDocument:
    """Show an operation's state and current step."""
    return connect.agents().get_operation(id_).json()


@operation.command("logs", short_help="Print an operation's output.")
@id_argument
@click.option("--follow", "-f", is_flag=True, help="Wait until it has finished, and fail if it has not succeeded.")
@connect.connection_options
def logs(id_: str, follow: bool) -> None:
    """Print an operation's output."""
    shown = connect.agents().get_operation(id_).json()
    if follow:
        operating.require_success(operating.follow_operation(shown))
        return
    for line in msgspec.convert(shown["lines"], list[Line]):
        operating.print_line(line)


@operation.command("cancel", short_help="Cancel operations.")
@click.argument("ids", nargs=-1, required=True, metavar="ID...")
@connect.connection_options
def cancel(ids: tuple[str, ...]) -> None:
    """Cancel operations, and wait until they have started the workloads that they had stopped."""

    def cancel_one(id_: str) -> None:
        finished = operating.follow_operation(connect.agents().cancel_operation(id_).json())
        print(printable(f"{id_}: {finished['state']}"))

    for_each(ids, cancel_one)

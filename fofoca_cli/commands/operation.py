"""`fofoca operation`: list, follow and cancel the changes that the cluster performs in several steps."""

import click
import msgspec

from cluster.operations import Line
from fofoca.documents import NodeDocument, OperationDocument, ServiceDocument
from fofoca_cli import operating, output
from fofoca_cli.bulk import for_each
from fofoca_cli.commands.nodes import describe_drain_deadline
from fofoca_cli.support import connect
from node.base.plain_text import printable
from node.operations.service_status import described
from scheduler.model.formatting import format_count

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
@click.option("--json", "as_json", is_flag=True, help="Print JSON, without the drains and releases.")
def list_operations(owner: str | None, as_json: bool) -> None:
    """List your running and recent operations. Operators see those of all users.

    A second table has the drains and the releases of services that are in progress. They have no ID, because nodes and
    service controllers perform them.
    """
    agents = connect.agents()
    operations = agents.list_operations(owner=owner).json()
    if as_json:
        output.print_json(operations)
        return
    print_operations(operations)
    nodes = [] if owner else agents.list_nodes().json()
    changes = [_drain_row(node) for node in nodes if node.get("condition") == "draining"]
    services = map(described, agents.list_services(owner=owner).json())
    changes += [_release_row(service) for service in services if service["state"] == "updating" and service["replicas"]]
    if changes:
        print()
        output.print_table(["IN PROGRESS", "STATE", "DETAILS"], changes)


def _drain_row(node: NodeDocument) -> list[str]:
    left = node.get("trouble") or f"{format_count(node['containers'], 'task')} left"
    return [f"drain of {node['name']}", node["condition"], f"{left}, {describe_drain_deadline(node)}"]


def _release_row(service: ServiceDocument) -> list[str]:
    details = ". ".join(filter(None, (service["readiness"], service["reason"])))
    return [f"release {service['version']} of {service['owner']}/{service['name']}", service["status"], details]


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

"""`fofoca cluster rebalance`: move service instances to repair the placement."""

import sys
from contextlib import redirect_stdout

import click

from fofoca.documents import MoveDocument, RebalanceDocument, UnmovedDocument
from fofoca_cli import output
from fofoca_cli.arguments import JOB_ID
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.plain_text import printable
lazy from fofoca_cli import operating

print_moves = output.Table[MoveDocument](
    SERVICE=lambda move: move["service"],
    INSTANCE=lambda move: move["instance"],
    FROM=lambda move: move["source"],
    TO=lambda move: move["target"],
    REASON=lambda move: move["reason"],
    EFFECT=lambda move: move["effect"],
)
print_unmoved = output.Table[UnmovedDocument](
    SERVICE=lambda instance: instance["service"],
    INSTANCE=lambda instance: instance["instance"],
    NODE=lambda instance: instance["node"],
    CANNOT_MOVE_BECAUSE=lambda instance: instance["reason"],
)


@click.command(short_help="Move service instances to repair the placement.")
@click.option("--plan", "only_plan", is_flag=True, help="Print the moves without making them.")
@click.option("--for", "job", type=JOB_ID, metavar="JOB", help="Make room for a job that services block.")
@click.option("--pack", is_flag=True, help="Empty as many hosts as possible.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def rebalance(only_plan: bool, job: int | None, pack: bool, as_json: bool) -> None:
    """Restore the spread of services and relieve overloaded nodes, make room for a job, or empty hosts.

    Only service instances without local data move, one at a time. Each instance stops only after its replacement is
    ready. The rebalance continues if the command is interrupted.
    """
    if pack and job is not None:
        raise click.UsageError("Cannot specify both --for and --pack.")
    plan = connect.agents().rebalance({"job": job, "pack": pack, "plan": only_plan}).json()
    if not as_json:
        _print_plan(plan)
    if plan["operation"] is not None:
        with redirect_stdout(sys.stderr if as_json else sys.stdout):
            plan["operation"] = operating.await_operation(plan["operation"])
    if as_json:
        output.print_json(plan)
    if plan["is_blocked"]:
        raise CommandError(plan["summary"], TASK_FAILED)
    if plan["operation"] is not None:
        operating.require_success(plan["operation"])


def _print_plan(plan: RebalanceDocument) -> None:
    if plan["moves"]:
        print_moves(plan["moves"])
        print()
    if plan["unmoved"]:
        print_unmoved(plan["unmoved"])
        print()
    output.print_warnings(plan)
    if not plan["is_blocked"]:
        print(printable(plan["summary"]), flush=True)

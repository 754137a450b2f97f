"""`fofoca cluster show` and `fofoca cluster notify`: the cluster's problems, and where it sends them."""

import sys
from itertools import groupby

import click

from fofoca.documents import ClusterProblemDocument, ReceiverDocument
from fofoca_cli import output
from fofoca_cli.commands import cluster_version, protection, single_copies
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from node.base.errors import ApiProblem
from node.base.plain_text import printable
lazy from fofoca.transport.agents import Agents

SHOWN_PER_KIND_MAX = 5
URL_CHARS_MAX = 4_096


@click.command("show", short_help="Show the cluster's problems and fault tolerance.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def show(as_json: bool) -> None:
    """Show how many host failures the cluster tolerates, its version, and its problems with an instruction for each."""
    agents = connect.agents()
    status = (agents.get_cluster(copies=1, links=1) if as_json else agents.get_cluster(copies=1)).json()
    copies = single_copies.fetch(agents)
    problems = _fetch_problems(agents)
    if as_json:
        lists = {"single_copies": copies, "problems": problems}
        output.print_json({**status, **{name: items for name, items in lists.items() if items is not None}})
        return
    data = [*single_copies.describe_archive(status), *single_copies.describe(copies)]
    version = cluster_version.describe(status.get("version"))
    click.echo("\n".join([protection.summary(status), *data, *version, *describe_problems(problems)]))


def _fetch_problems(agents: Agents) -> list[ClusterProblemDocument] | None:
    try:
        return list(agents.list_cluster_problems().json())
    except ApiProblem as error:
        if error.status != 404:
            raise
        return None


def describe_problems(problems: list[ClusterProblemDocument] | None) -> list[str]:
    if problems is None:
        return ["This node needs release 0.11 to list the cluster's problems. Use an upgraded node."]
    lines = [""] if problems else []
    for kind, group in groupby(problems, key=lambda problem: problem["kind"]):
        of_kind = list(group)
        for problem in of_kind[:SHOWN_PER_KIND_MAX]:
            lines.append(f"{problem['severity'].capitalize()}: {problem['text']} ({kind})")
            if problem["cause"]:
                lines.append(f"  Cause: {' '.join(problem['cause'].split())}")
            lines.append(f"  {problem['instruction']}")
        if len(of_kind) > SHOWN_PER_KIND_MAX:
            lines.append(f"... and {len(of_kind) - SHOWN_PER_KIND_MAX:,} more ({kind}). Add --json to list all.")
    return list(map(printable, lines)) or ["The cluster has no problems."]


def _print_receivers(receivers: list[ReceiverDocument]) -> None:
    for receiver in receivers:
        failure = f" The last message failed: {printable(receiver['error'])}" if receiver["error"] else ""
        click.echo(f"Problems are sent by {receiver['kind']} to {receiver['to']}.{failure}")
    if not receivers:
        click.echo("Problems are not sent anywhere. Add --webhook URL or --mail ADDRESS.")


@click.command("notify", short_help="Send the cluster's problems to a webhook or by mail.")
@click.option("--webhook", metavar="URL", help='Post problems to this URL. - reads it from stdin, and "" removes it.')
@click.option("--mail", metavar="ADDRESS,...", help='Mail problems to these addresses. "" removes them.')
@click.option("--off", is_flag=True, help="Remove all receivers.")
@click.option("--test", is_flag=True, help="Send a test message now, and fail if it is not delivered.")
@output.json_option(_print_receivers)
@connect.connection_options
def notify(webhook: str | None, mail: str | None, off: bool, test: bool) -> list[ReceiverDocument]:
    """Show or set where the cluster sends its problems.

    Each receiver gets one message when problems have appeared, and one when they are resolved. The cluster stores the
    webhook's URL encrypted, and never shows it again.
    """
    if off:
        if webhook is not None or mail is not None or test:
            raise click.UsageError("Cannot combine --off with other options.")
        webhook = mail = ""
    elif webhook == "-":
        webhook = sys.stdin.read(URL_CHARS_MAX).strip()
        if not webhook:
            raise CommandError("--webhook: stdin is empty. Pass the URL there.")
    agents = connect.agents()
    if webhook is None and mail is None:
        receivers = agents.list_cluster_receivers().json()
    else:
        addresses = None if mail is None else mail.replace(",", " ").split()
        receivers = agents.post_cluster_receivers({"webhook": webhook, "mail": addresses}).json()
    if test:
        receivers = agents.post_cluster_receivers_test().json()
        if failures := [f"{receiver['to']}: {receiver['error']}" for receiver in receivers if receiver["error"]]:
            message = f"Cannot deliver the test message to {'; '.join(failures).rstrip('.')}."
            raise CommandError(f"{message} Problems are still sent there until you change it.", TASK_FAILED)
        click.echo("The test message was sent.", err=True)
    return receivers

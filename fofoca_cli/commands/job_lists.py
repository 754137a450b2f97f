"""`fofoca job ls` and `fofoca job workflows`: list, search and count jobs."""

import sys
import time
from typing import Any

import click

from fofoca_cli import names, output
from fofoca_cli.compact_table import wide_option
from fofoca_cli.job_list import print_jobs
from fofoca_cli.job_search import COUNT_MAX, complete_result, print_counts, print_gaps, print_matches
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from node.base.notation.timestamps import parse_since

SORT_KEYS = (
    "submitted",
    "queue",
    "activity",
    "id",
    "name",
    "owner",
    "account",
    "partition",
    "state",
    "started",
    "ended",
)
COUNT_KEYS = ("state", "owner", "account", "partition", "node", "reason")
LIST_FILTERS = frozenset({"owner", "state", "name"})
"""The filters of the plain job list, which agents of all releases serve."""
SEARCH_STATES = frozenset({"waiting", "unschedulable"})


@click.command(short_help="List jobs.")
@click.option("--owner", "--user", "-u", "owner", metavar="NAME", help="List only this user's jobs.")
@click.option(
    "--state",
    metavar="STATE,...",
    help="List only jobs in these states, such as pending,running. Also accepts waiting and unschedulable.",
)
@click.option("--name", metavar="NAME", help="List only jobs with this name.")
@click.option("--search", "text", metavar="WORDS", help="Search IDs, names, owners, nodes, images and commands.")
@click.option("--account", metavar="NAME", help="List only this account's jobs.")
@click.option("--partition", type=names.PARTITION, metavar="NAME", help="List only jobs in this partition.")
@click.option("--node", type=names.NODE, metavar="NAME", help="List only jobs that run or ever ran on this node.")
@click.option("--workflow", type=click.IntRange(1), metavar="ID", help="List only the jobs of this workflow.")
@click.option("--since", metavar="TIME", help="Omit jobs that finished before this time, such as 2h or 2027-01-31.")
@click.option("--until", metavar="TIME", help="Omit jobs that were submitted after this time.")
@click.option("--sort", type=click.Choice(SORT_KEYS), metavar="KEY", help=f"Sort by one of: {', '.join(SORT_KEYS)}.")
@click.option("--reverse", is_flag=True, help="Reverse the order.")
@click.option(
    "--last",
    "-n",
    type=click.IntRange(1),
    metavar="N",
    help="List only the newest N jobs, newest first. With --sort, list the first N.",
)
@click.option(
    "--count-by", type=click.Choice(COUNT_KEYS), metavar="KEY", help=f"Count by one of: {', '.join(COUNT_KEYS)}."
)
@click.option("--quiet", "-q", is_flag=True, help="Print only the IDs.")
@wide_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def jobs(last: int | None, count_by: str | None, quiet: bool, wide: bool, as_json: bool, **options: Any) -> None:
    """List your jobs. Operators see the jobs of all users. Nodes whose jobs are missing are named on stderr.

    On a terminal, running and pending jobs come first, followed by the 15 jobs that finished most recently.
    Only a terminal gets the NODES column. In a script, read `nodes` from --json.

    `--sort queue` is the scheduling order. PLACE is a job's rank among the queued jobs that could use its nodes.
    """
    given = {name: value for name, value in options.items() if value}
    if count_by and (last or "sort" in given or "reverse" in given):
        raise click.UsageError("--count-by lists no jobs. Omit --last, --sort and --reverse.")
    if last and "reverse" in given and "sort" not in given:
        raise click.UsageError("--last with --reverse is ambiguous. Select the order with --sort.")
    if quiet and (count_by or as_json):
        raise click.UsageError("--quiet cannot be combined with --count-by or --json.")
    agents = connect.agents()
    if count_by:
        print_counts(agents, _query(given), count_by, as_json=as_json)
    elif not quiet and given.keys() <= LIST_FILTERS and SEARCH_STATES.isdisjoint(given.get("state", "").split(",")):
        print_jobs(agents, as_json=as_json, wide=wide, **given, order="newest" if last else None, limit=last)
    else:
        sort = given.pop("sort", None)
        if last and not sort:
            given["reverse"] = True
        print_matches(agents, _query(given), last, sort=sort, as_json=as_json, wide=wide, quiet=quiet)


def _query(given: dict[str, Any]) -> dict[str, Any]:
    """Convert the options of `job ls` to the parameters of a search."""
    query = {**given, "reverse": int("reverse" in given)}
    for option, parameter in (("since", "active_since"), ("until", "until")):
        if option in given:
            unix_s = parse_since(query.pop(option), time.time(), f"--{option}")
            query[parameter] = max(1.0, unix_s)  # 0 would not filter.
    if "workflow" in given:
        job = connect.agents().get_job(given["workflow"], count=0, reruns=1).json()
        query["workflow"] = job["asked"].get("workflow")
        if not query["workflow"]:
            raise CommandError(f"--workflow: Job {job['id']} is not a workflow step. Run `fofoca job workflows`.")
    return query


@click.command(short_help="List workflows with their progress.")
@click.option("--owner", "--user", "-u", "owner", metavar="NAME", help="List only this user's workflows.")
@click.option("--state", metavar="STATE,...", help="List only workflows in these states, such as running,failed.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def workflows(owner: str | None, state: str | None, as_json: bool) -> None:
    """List your workflows, newest first. `fofoca job show ID` lists the steps of one."""
    agents = connect.agents()
    response = complete_result(lambda: agents.list_workflows(owner=owner, state=state, count=COUNT_MAX))
    found = response.json()
    for workflow in found["workflows"]:  # The API's `id` is that of the first step.
        workflow["id"] = workflow.get("workflow_id") or workflow["id"]
    if as_json:
        output.print_json(found["workflows"])
    else:
        rows = []
        for workflow in found["workflows"]:
            progress = ", ".join(f"{count} {step_state}" for step_state, count in workflow["states"].items())
            age = output.age(workflow["submitted_unix_s"])
            rows.append([workflow["id"], workflow["names"][0], workflow["owner"], workflow["state"], age, progress])
        output.print_table(["ID", "FIRST STEP", "OWNER", "STATE", "AGE", "STEPS"], rows)
    if found["total"] > COUNT_MAX:
        print(f"fofoca: Listed {COUNT_MAX:,} of {found['total']:,} workflows.", file=sys.stderr)
    print_gaps(response)

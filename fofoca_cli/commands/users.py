"""`fofoca user`: show users and their hourly usage, and suspend and resume them."""

import sys
import time
from typing import Literal

import click

from fofoca.documents import HourDocument, UserStatusDocument, WorkloadsDocument
from fofoca.warning_kinds import as_advice, as_delay
from fofoca_cli import output
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.plain_text import printable

HOUR_S = 3600
HOURS_MAX = 840


@click.group()
def user() -> None:
    """Show usage, and suspend and resume users.

    Only operators can suspend users. A suspension applies to the whole cluster and survives restarts.
    """


def describe_workloads(workloads: WorkloadsDocument) -> list[str]:
    """Return one indented line for each kind of workload that a user has."""
    lines = []
    for kind in ("schedules", "services", "sites", "jobs"):
        if workloads.get(kind):
            more = " and more" if kind == "jobs" and workloads.get("more_jobs") else ""
            lines.append(printable(f"  {kind}: {', '.join(map(str, workloads[kind]))}{more}"))
    return lines


def _local_time(unix_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(unix_s))


def _since(document: UserStatusDocument) -> str:
    return _local_time(document["suspended_unix_s"])


def _print_user(document: UserStatusDocument) -> None:
    if document["suspended"]:
        state = f"suspended by {document['suspended_by']} since {_since(document)}"
    else:
        state = "active"
    print(f"user {document['name']} is {state}")
    print("\n".join(describe_workloads(document["workloads"])) or "  no schedules, services, sites or unfinished jobs")


@user.command("show", short_help="Show a user's state and workloads.")
@click.argument("name")
@output.json_option(_print_user)
@connect.connection_options
def show(name: str) -> UserStatusDocument:
    """Show whether a user is suspended, and list the user's schedules, services, sites and unfinished jobs."""
    response = connect.agents().get_user(name)
    if response.missing:
        print(f"fofoca: {response.missing} did not respond, so the list may be incomplete", file=sys.stderr)
    return response.json()


def _mean_memory(hour: HourDocument) -> str:
    length_s = min(HOUR_S, max(1.0, time.time() - hour["unix_s"]))  # The current hour is shorter.
    return output.size(round(hour["memory_kib_s"] * 1024 / length_s))


_print_hours = output.Table[HourDocument](
    HOUR=lambda hour: _local_time(hour["unix_s"]),
    CPU_SECONDS=lambda hour: f"{hour['cpu_ms'] / 1000:.1f}",
    MEAN_MEMORY=_mean_memory,
    PEAK_MEMORY=lambda hour: output.size(hour["memory_peak_bytes"]),
    REQUESTS=lambda hour: hour["requests"],
    RECEIVED=lambda hour: output.size(hour["received_bytes"]),
    SENT=lambda hour: output.size(hour["sent_bytes"]),
    KILLS=lambda hour: hour["kills"],
)


@user.command("history", short_help="Show the hourly usage of a user, site or node.")
@click.argument("name", required=False)
@click.option("--site", metavar="KEY", help="Only this site.")
@click.option("--node", metavar="NODE", help="Only this node's containers, and the requests to its gateway.")
@click.option("--hours", type=click.IntRange(1, HOURS_MAX), default=24, show_default=True, help="The number of hours.")
@output.json_option(_print_hours)
@connect.connection_options
def history(name: str | None, site: str | None, node: str | None, hours: int) -> list[HourDocument]:
    """Show the measured CPU and memory of tasks, and the requests to sites, for each hour with any usage.

    Running tasks are included. Without NAME, operators see all users together, and other users see themselves.
    PEAK MEMORY is that of the largest container. KILLS counts the containers that were killed for lack of memory.
    """
    response = connect.agents().list_hourly_usage(user=name, site=site, node=node, hours=hours)
    if response.missing:
        print_warning(as_delay(f"No response from {response.missing}. The usage there is not included."))
    output.note_sleeping(response)
    listed = response.json()
    if name and not listed:
        print(f"fofoca: No usage of {name} was recorded in these hours. Check the name, or --hours.", file=sys.stderr)
    if node and any(hour["requests"] for hour in listed):
        print(f"fofoca: Requests and bytes are those of {node}'s gateway, for sites on any node.", file=sys.stderr)
    return listed


@user.command("suspended", short_help="List the suspended users.")
@output.json_option(
    output.Table[UserStatusDocument](USER=lambda user: user["name"], BY=lambda user: user["suspended_by"], SINCE=_since)
)
@connect.connection_options
def list_suspended() -> list[UserStatusDocument]:
    """List the suspended users."""
    return connect.agents().list_suspensions().json()


@user.command("suspend", short_help="Lock a user out and stop their workloads.")
@click.argument("name")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def suspend(name: str, as_json: bool) -> None:
    """Refuse a user's requests, pause their schedules, stop their services and sites, and hold their waiting jobs.

    Nothing is deleted. Running batch tasks continue, unless you stop them with `fofoca job requeue` or
    `fofoca job cancel`.
    Tokens with the role admin stay valid, so revoke those.
    """
    status = _change(name, "suspend", as_json=as_json)
    if not describe_workloads(status["workloads"]):
        print_warning(
            as_advice(
                f"{name} has no workloads. If the name is misspelled, undo the suspension with "
                f"`fofoca user resume {name}`."
            )
        )


@user.command("resume", short_help="End a user's suspension.")
@click.argument("name")
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def resume(name: str, as_json: bool) -> None:
    """Accept a suspended user's requests again, and let their schedules, services, sites and jobs continue."""
    _change(name, "resume", as_json=as_json)


def _change(name: str, action: Literal["suspend", "resume"], *, as_json: bool) -> UserStatusDocument:
    response = connect.agents().control_user(name, action)
    if as_json:
        output.print_json(response.json())
    else:
        _print_user(response.json())
    if response.missing:
        raise CommandError(
            f"the change is stored, but {response.missing} did not confirm it. An unreachable node applies it when it "
            "returns",
            TASK_FAILED,
        )
    return response.json()

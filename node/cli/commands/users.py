"""`fofoca user`: show, suspend and resume users."""

from __future__ import annotations

import sys
import time
from typing import Literal

import click

from fofoca.documents import UserStatusDocument, WorkloadsDocument
from node.base.plain_text import printable
from node.cli import output
from node.command_support import connect
from node.command_support.exit_codes import TASK_FAILED, CommandError
from node.command_support.risk_prompt import print_warning


@click.group()
def user() -> None:
    """Suspend and resume users (for operators).

    A suspension applies to the whole cluster and survives restarts.
    """


def describe_workloads(workloads: WorkloadsDocument) -> list[str]:
    """Return one indented line for each kind of workload that a user has."""
    lines = []
    for kind in ("schedules", "services", "sites", "jobs"):
        if workloads.get(kind):
            more = " and more" if kind == "jobs" and workloads.get("more_jobs") else ""
            lines.append(printable(f"  {kind}: {', '.join(map(str, workloads[kind]))}{more}"))
    return lines


def _since(document: UserStatusDocument) -> str:
    return time.strftime("%Y-%m-%d %H:%M", time.localtime(document["suspended_unix_s"]))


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
            f"{name} has no workloads. If the name is misspelled, undo the suspension with `fofoca user resume {name}`."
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

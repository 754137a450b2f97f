"""`fofoca service`: deploys, scales and updates services, without a gap between versions."""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import quote

import click

from node.base.client.api_client import Agents
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.plain_text import printable
from node.cli import connect, job_body, output
from node.cli.bulk import for_each
from node.cli.commands import compose_volumes
from node.cli.commands.wait import RETRY_S, describe_outcome, is_retryable, wait_for
from node.cli.compose.values import COMPLETED, HEALTHY, SeveralServices
from node.cli.exit_codes import TASK_FAILED, CommandError
from node.cli.names import SERVICE
from node.cli.options import job
from node.cli.options.project import checked_project
from node.cli.options.service_file import read_service_file
from scheduler.services.projects import LABEL, PROJECT_LENGTH_MAX, truncate_with_hash

POLL_S = 10.0
READ_MARGIN_S = 15.0
EXPLAINED_MAX = 20
"""Of more services their keepers are not asked one by one."""
ROLLBACK_S_MAX = 60.0
"""How long to wait for the former version after a new one was given up."""
NAME, FILE_COMMAND, PER_SERVICE_ARGS, FIRST = "service_name", "service_file", "each_service", "first_word"
PROJECT, AWAITED, COPIES = "service_project", "service_awaited", "service_copies_folders"
DEFERRED_WAITS = "service_waits"
"""While all services of a file are deployed: the waits for those that no other needs healthy."""

name_argument = click.argument("name", type=SERVICE, metavar="NAME")
owner_option = click.option("--owner", metavar="USER", help="Owner of the service (operators only).")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the service as JSON.")
detach_option = click.option("--detach", "-d", is_flag=True, help="Do not wait until the service is healthy.")


@click.group()
def service() -> None:
    """Services: so many instances of an image and command, under one name, on nodes of their own while there is room.

    \b
    fofoca service deploy web --image shop:1.4 --replicas 3 --publish 8080:80 --health-http 80/
    fofoca service deploy web --image shop:1.5
    fofoca service rollback web
    """


class DeployCommand(job.JobCommand):
    """Takes the service's name first, then the options of `submit`. A file may have all that is missing."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        named = bool(args) and not args[0].startswith("-")
        ctx.meta[FIRST] = not args
        ctx.meta[NAME] = args[0] if named else ""
        words = list(args)
        try:
            rest = super().parse_args(ctx, args[1:] if named else args)
        except SeveralServices as several:
            ctx.meta[PER_SERVICE_ARGS] = [[name, *words] for name in several.names]
            return []
        ctx.params["command"] = ctx.params["command"] or ctx.meta.get(FILE_COMMAND, ())
        return rest

    def invoke(self, ctx: click.Context) -> Any:
        """Deploy the service, or one after the other all of a file, once each has been read."""
        if PER_SERVICE_ARGS not in ctx.meta:
            return super().invoke(ctx)
        contexts = []
        for words in ctx.meta.pop(PER_SERVICE_ARGS):
            each = self.make_context(ctx.info_name, words, parent=ctx.parent)
            contexts.append((each, dict(each.meta)))  # contexts of one program share it
        deferred_waits: list[Callable[[], None]] = []
        for each, meta in contexts:
            if each.params["as_json"]:
                raise click.UsageError(
                    "--json supports only one service. Specify the service name as the first argument.", ctx
                )
            project = truncate_with_hash(meta[PROJECT], PROJECT_LENGTH_MAX)
            with each.scope(cleanup=False):  # a missing external volume stops the deploy before the first service
                compose_volumes.locate(each.params["named_volumes"], project, each.params["owner"])
        for each, meta in contexts:
            each.meta.update(meta | {DEFERRED_WAITS: deferred_waits})
            with each:
                super().invoke(each)
        _wait_for_all(deferred_waits)
        return None

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """A shell that completes the first word is to find names of services there."""
        first = ctx.resilient_parsing and ctx.meta.get(FIRST)
        return [*([click.Argument(["name"], type=SERVICE)] if first else ()), *super().get_params(ctx)]

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["NAME", *super().collect_usage_pieces(ctx)]


def _wait_for_all(waits: list[Callable[[], None]]) -> None:
    """One that does not get well keeps none of the others from being told."""
    errors = []
    for wait in waits:
        try:
            wait()
        except CommandError as error:
            errors.append(str(error))
    if errors:
        raise CommandError(" ".join(each.rstrip(".") + "." for each in errors), TASK_FAILED)


class FileOption(click.Option):
    """The option for a service file. It is read first, and has to know the project."""

    def handle_parse_result(self, ctx: click.Context, opts: Any, args: list[str]) -> tuple[Any, list[str]]:
        ctx.meta[PROJECT] = checked_project(opts.get("project") or "")
        ctx.meta[COPIES] = bool(opts.get("copy_folders"))
        return super().handle_parse_result(ctx, opts, args)


def _load_file(context: click.Context, _: click.Parameter, paths: tuple[str, ...]) -> None:
    if paths and not context.resilient_parsing:
        copies = context.meta[COPIES]
        from_file = read_service_file(
            paths, context.meta[NAME], context.meta[PROJECT], context.command, copy_directories=copies
        )
        context.meta[NAME], context.meta[FILE_COMMAND], context.default_map, context.meta[PROJECT], awaited = from_file
        context.meta[AWAITED] = awaited


@service.command("deploy", cls=DeployCommand, short_help="Create or update a service.")
@job.options
@click.option(
    "--replicas", type=click.IntRange(0), metavar="N", help="Number of instances.  [default: unchanged, or 1]"
)
@click.option(
    "--at-once",
    type=click.IntRange(1),
    metavar="N",
    help="Number of instances to replace at a time.  [default: unchanged, or 1]",
)
@click.option(
    "--file",
    "-f",
    cls=FileOption,
    multiple=True,
    metavar="FILE",
    type=click.Path(),
    expose_value=False,
    is_eager=True,
    callback=_load_file,
    help="Read options and the command from a TOML file, or services from a Compose file. "
    "Additional Compose files override the first.",
)
@click.option(
    "--project",
    metavar="NAME",
    expose_value=False,
    help="Project that separates these services from others with the same names. "
    " [default: for a Compose file, the name that Compose uses]",
)
@click.option(
    "--copy-folders",
    is_flag=True,
    expose_value=False,
    help="Copy folders of this machine that a Compose file names into volumes. Writable folders are copied once, and "
    "read-only folders on every deploy.",
)
@click.option("--folder", "folders", multiple=True, hidden=True, help="VOLUME=DIRECTORY to copy for a Compose file.")
@click.option("--read-only-folder", "read_only_folders", multiple=True, hidden=True, help="Like --folder, every time.")
@click.option("--named-volume", "named_volumes", multiple=True, hidden=True, help="KEY=NAME[:external], from Compose.")
@click.option("--anew", is_flag=True, help="Do not inherit any settings from the previous version.")
@click.option("--plan", is_flag=True, help="Show what would happen to each instance, without changing anything.")
@detach_option
@json_option
@owner_option
@connect.connection_options
def deploy(
    command: tuple[str, ...],
    replicas: int | None,
    at_once: int | None,
    anew: bool,
    plan: bool,
    detach: bool,
    as_json: bool,
    owner: str | None,
    folders: tuple[str, ...],
    read_only_folders: tuple[str, ...],
    named_volumes: tuple[str, ...],
    **given: Any,
) -> None:
    """Start a service, or have it run something else: everything after `--` is the command, options are `submit`'s.

    Returns when all instances are healthy. New ones start before old ones end; if they don't get well, the service goes
    back by itself, and the exit code is 1. With `--publish 8088:8080` it is reached at port 8088 of every node.

    Command, image, each option and each variable stay as they were unless given. A file describes the whole service.

    \b
    fofoca service deploy web --image busybox --replicas 3 --publish 8088:8080 -- httpd -f -p 8080
    fofoca service deploy web --env V=2
    """
    context = click.get_current_context()
    name = context.meta[NAME]
    if not name:
        raise click.UsageError(
            "The service name is missing. Specify it first, as in `fofoca service deploy web --image shop`.", context
        )
    body = {**job_body.body_of(command, given), "name": name}
    job_body.reject_empty_values(context, given)
    body |= {key: value for key, value in (("replicas", replicas), ("at_once", at_once)) if value is not None}
    if project := truncate_with_hash(context.meta[PROJECT], PROJECT_LENGTH_MAX):
        body.setdefault("placement", {}).setdefault("labels", []).append(LABEL + project)
    if owner and (folders or read_only_folders):
        raise CommandError("--copy-folders cannot fill another user's volumes. Deploy as that user, without --owner.")
    compose_volumes.use_named_volumes(body, named_volumes, project, owner)
    agents = connect.agents()
    send = agents.put if anew or FILE_COMMAND in context.meta else agents.patch
    runs_once = context.meta.get(AWAITED) == COMPLETED
    if not plan:
        validate = None if runs_once else partial(send, _path(name), body, owner=owner, plan=1)
        with job_body.errors_with_option_names():
            compose_volumes.copy_folders(body, folders, read_only_folders, project, validate)
    if runs_once and not plan:
        _run_once(agents, name, body)
        return
    with job_body.errors_with_option_names():
        response = send(_path(name), body, owner=owner, plan=1 if plan else None).json()
    output.print_warnings(response)
    if plan:
        output.print_json(response) if as_json else print(plan_text(response))
        return
    wait = partial(_wait_and_report, agents, response["name"], owner, response, as_json=as_json)
    if DEFERRED_WAITS not in context.meta:
        wait(detach=detach)
    elif context.meta[AWAITED] == HEALTHY or detach:
        wait(detach=context.meta[AWAITED] != HEALTHY)
    elif context.meta[AWAITED]:
        _wait_until_started(agents, owner, response, context.meta[DEFERRED_WAITS])
    else:
        context.meta[DEFERRED_WAITS].append(partial(wait, detach=False))


def _wait_until_started(
    agents: Agents, owner: str | None, status: dict[str, Any], deferred_waits: list[Callable[[], None]]
) -> None:
    """Wait for a service that others only need started. If it runs and is unhealthy, they may be what it lacks."""
    name, target_version = status["name"], status["version"]
    status = _follow(agents, name, owner, status)
    if status["version"] == target_version and _unhealthy_reason(status):
        deferred_waits.append(
            lambda: _wait_and_report(agents, name, owner, agents.get(_path(name), owner=owner).json())
        )
    else:
        _report_result(status, target_version)


def _run_once(agents: Agents, name: str, body: dict[str, Any]) -> None:
    """Run what other services of a Compose file wait for as a job, to its end: it is no service that runs on."""
    body = {key: value for key, value in body.items() if key not in ("replicas", "at_once")}
    body.get("networking", {}).pop("publish", None)
    with job_body.errors_with_option_names():
        accepted = agents.post("/v1/jobs", body).json()
    print(f"fofoca: {name}: running once as job {accepted['id']}", file=sys.stderr, flush=True)
    finished_job = wait_for(agents, accepted["id"], None, known=True)
    if finished_job is None or finished_job["state"] != "succeeded":
        reason = describe_outcome(finished_job) if finished_job else "it has not finished"
        raise CommandError(
            f"{name} must succeed before the services that depend on it can start: {reason}. "
            f"See `fofoca logs {accepted['id']}`.",
            TASK_FAILED,
        )
    print(f"{name}: succeeded as job {accepted['id']}")


@service.command("ls", short_help="List services.")
@click.option("--owner", metavar="USER", help="List only this user's services.")
@output.json_option(lambda services: _print_services(services))
@connect.connection_options
def list_services(owner: str | None) -> Any:
    """List your services; operators see everybody's."""
    return connect.agents().get("/v1/services", owner=owner).json()


def _print_services(services: list[dict[str, Any]]) -> None:
    agents = connect.agents()
    columns: dict[str, Any] = {name.upper(): name for name in ("service", "owner", "version", "state")}
    columns |= {
        "SERVICE": "name",
        "STATE": _state,
        "READY": lambda each: f"{each['ready']}/{each['replicas']}",
        "IMAGE": "image",
        "PUBLISHED": lambda each: " ".join(each["publish"]),
        "": lambda each: _describe_problem(agents, each) if len(services) <= EXPLAINED_MAX else "",
    }
    output.table(**columns)(services)


def _describe_problem(agents: Agents, service: dict[str, Any]) -> str:
    """Say what is wrong with a service, also where all its instances run just now: its keeper knows."""
    with contextlib.suppress(ApiProblem, AgentUnreachable):
        service = agents.get(_path(service["name"]), owner=service["owner"]).json()
    reasons = (each["reason"] for each in service["instances"])
    return next(filter(None, (_describe_failed_deployment(service), *reasons)), "")


def _describe_failed_deployment(service: dict[str, Any]) -> str:
    version = service["failed_version"]
    return f"deployment of version {version} failed: {service['failed_reason']}" if version else ""


@service.command("show", short_help="Show a service and its instances.")
@name_argument
@owner_option
@output.json_option(lambda status: _print_service(status))
@connect.connection_options
def show(name: str, owner: str | None) -> Any:
    """Show a service: how it is, what is done for it, and where its instances are."""
    return connect.agents().get(_path(name), owner=owner).json()


_print_instances = output.table(
    TASK=lambda each: f"{each['job']}.{each['index']}",
    NODE="node",
    VERSION="version",
    STATE="state",
    READY=lambda each: "yes" if each["ready"] else "no",
    ADDRESS=lambda each: next(iter(each["addresses"]), ""),
    **{"": "reason"},
)


def _print_service(status: dict[str, Any]) -> None:
    print(printable(_summary(status)))
    if status.get("address"):  # a node of an earlier version doesn't tell
        print(f"address: {status['address']} (reachable only from the cluster's containers and nodes)")
    if failure := _describe_failed_deployment(status):
        print(printable(failure))
    _print_instances(status["instances"])
    output.print_warnings(status)


@service.command("scale", short_help="Change the number of instances.")
@name_argument
@click.argument("replicas", type=click.IntRange(0), metavar="N")
@detach_option
@json_option
@owner_option
@connect.connection_options
def scale(name: str, replicas: int, detach: bool, as_json: bool, owner: str | None) -> None:
    """Have so many instances of a service; those that are there and stay are not touched."""
    agents = connect.agents()
    status = agents.post(f"{_path(name)}/scale", {"replicas": replicas}, owner=owner).json()
    _wait_and_report(agents, name, owner, status, detach=detach, as_json=as_json)


@service.command("restart", short_help="Restart all instances with a rolling update.")
@name_argument
@detach_option
@json_option
@owner_option
@connect.connection_options
def restart(name: str, detach: bool, as_json: bool, owner: str | None) -> None:
    """Have new instances of what a service runs, as carefully as of a new version: after a change of files in a volume,
    or where a program has got into a bad way."""
    agents = connect.agents()
    status = agents.post(f"{_path(name)}/restart", {}, owner=owner).json()
    _wait_and_report(agents, name, owner, status, detach=detach, as_json=as_json)


@service.command("rollback", short_help="Roll back to the previous version.")
@name_argument
@click.option(
    "--version", type=click.IntRange(1), metavar="N", help="Roll back to this version, which must still be stored."
)
@detach_option
@json_option
@owner_option
@connect.connection_options
def rollback(name: str, version: int | None, detach: bool, as_json: bool, owner: str | None) -> None:
    """Have a service run the version before the present one again, as carefully as any new version."""
    agents = connect.agents()
    status = agents.post(f"{_path(name)}/rollback", {"version": version or 0}, owner=owner).json()
    _wait_and_report(agents, name, owner, status, detach=detach, as_json=as_json)


@service.command("rm", short_help="Stop and remove services.")
@click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")
@owner_option
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None) -> None:
    """End all instances of services, and forget the services. An unknown name does not stop the rest."""
    agents = connect.agents()
    for_each(names, lambda name: agents.delete(_path(name), owner=owner))


def plan_text(plan: dict[str, Any]) -> str:
    """Return what a deployment would change, instance by instance."""
    lines = [f"changes: {', '.join(plan['changes'])}"] if plan["changes"] else []
    for each in plan["instances"]:
        to = f" with version {plan['version']}" if each["action"] == "replace" else ""
        where = f" on {each['node']}" if each["node"] else ""
        lines.append(f"{each['action']} {each['job']}.{each['index']}{where}, version {each['version']}{to}")
    if plan["starts"]:
        lines.append(f"start {plan['starts']} of version {plan['version']}")
    if plan["doing"]:
        lines.append(plan["doing"])
    return "\n".join(map(printable, lines)) or "No changes."


def _wait_and_report(
    agents: Agents, name: str, owner: str | None, status: dict[str, Any], *, detach: bool = False, as_json: bool = False
) -> None:
    if detach:
        output.print_json(status) if as_json else print(printable(_summary(status)))
    else:
        _report_result(_follow(agents, name, owner, status), status["version"], as_json=as_json)


def _report_result(status: dict[str, Any], target_version: int, *, as_json: bool = False) -> None:
    output.print_json(status) if as_json else print(printable(_summary(status)))
    if status["version"] != target_version:
        raise CommandError(_deployment_error(status, target_version), TASK_FAILED)
    if reason := _unhealthy_reason(status):
        raise CommandError(f"{status['name']} is unhealthy but still running: {reason}", TASK_FAILED)


def _unhealthy_reason(status: dict[str, Any]) -> str:
    """Return why an instance of the present version has failed a check that only reports; earlier nodes don't tell."""
    unhealthy = (each for each in status["instances"] if each.get("unhealthy") and each["version"] == status["version"])
    return next((printable(each["reason"]) or "its health checks failed" for each in unhealthy), "")


def _follow(agents: Agents, name: str, owner: str | None, status: dict[str, Any]) -> dict[str, Any]:
    """Print a service's progress until it is healthy, also if that is with another version; return its last state."""
    target_version, last_printed, last_response_at, rollback_started_s = status["version"], "", time.monotonic(), None
    while not _is_settled(status, target_version):
        if status["doing"] and status["doing"] != last_printed:
            last_printed = status["doing"]
            print(f"fofoca: {name}: {printable(last_printed)}", file=sys.stderr, flush=True)
        if status["version"] != target_version:
            rollback_started_s = rollback_started_s or time.monotonic()
            if time.monotonic() - rollback_started_s > ROLLBACK_S_MAX:
                break
        try:
            timeout_s = POLL_S + READ_MARGIN_S
            query = {"wait_s": POLL_S, "revision": status["revision"], "owner": owner}
            status = agents.get(_path(name), read_timeout_s=timeout_s, **query).json()
            last_response_at = time.monotonic()
        except (AgentUnreachable, ApiProblem) as error:
            if not is_retryable(error, last_response_at):
                raise
            time.sleep(RETRY_S)
    return status


def _is_settled(status: dict[str, Any], target_version: int) -> bool:
    """Whether there is nothing to wait for: it is healthy or unhealthy, has failed, or has a newer version."""
    return (
        status["state"] in ("healthy", "failed")
        or status["version"] > target_version
        or bool(_unhealthy_reason(status))
    )


def _deployment_error(status: dict[str, Any], target_version: int) -> str:
    if status["failed_version"] == target_version:
        reason = status["failed_reason"]
        if " volume " in reason:
            reason += " (operators define volumes: see files.volumes in docs/operations.md)"
        rollback_note = (
            f"Version {status['version']} is still running."
            if status["version"]
            else "There is no previous version to roll back to."
        )
        return (
            f"Deployment of version {target_version} of {status['name']} failed: {reason.rstrip('.')}. {rollback_note}"
        )
    return f"{status['name']} is running version {status['version']}, because another deployment superseded yours."


def _state(status: dict[str, Any]) -> str:
    """Return the state for people. The API's `degraded` also covers a service without a ready instance."""
    return "down" if status["state"] == "degraded" and not status["ready"] else str(status["state"])


def _summary(status: dict[str, Any]) -> str:
    activity = f": {status['doing']}" if status["doing"] else ""
    ready = f"{status['ready']} of {status['replicas']} instances ready"
    return f"{status['name']}: version {status['version']}, {_state(status)}, {ready}{activity}"


def _path(name: str) -> str:
    return f"/v1/services/{quote(name, safe='')}"

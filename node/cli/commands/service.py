"""`fofoca service`: deploy, scale and update services without downtime."""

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
from node.cli import job_body, output
from node.cli.bulk import for_each
from node.cli.commands import compose_volumes
from node.cli.commands.wait import describe_outcome
from node.cli.compact_table import OMIT, print_compact, table_width, wide_option
from node.cli.compose.values import COMPLETED, HEALTHY, SeveralServices
from node.cli.names import SERVICE
from node.cli.options import job
from node.cli.options.project import checked_project
from node.cli.options.service_file import read_service_file
from node.command_support import connect
from node.command_support.exit_codes import TASK_FAILED, CommandError
from node.command_support.waiting import RETRY_S, is_retryable, wait_for
from scheduler.services.projects import LABEL, PROJECT_LENGTH_MAX, truncate_with_hash

POLL_S = 10.0
READ_MARGIN_S = 15.0
LIST_REDUCTIONS = (
    ("IMAGE", 14), ("REASON", 30), ("OWNER", 8), ("IMAGE", OMIT), ("PUBLISHED", 14), ("VERSION", OMIT), ("SERVICE", 18),
    ("REASON", 16), ("PUBLISHED", OMIT),
)  # fmt: skip
EXPLAINED_MAX = 20
"""The maximum number of services for which `ls` queries each service's controller for details."""
ROLLBACK_S_MAX = 60.0
"""How long to wait for the rollback to the previous version after a deployment has failed."""
NAME, FILE_COMMAND, PER_SERVICE_ARGS, FIRST = "service_name", "service_file", "each_service", "first_word"
PROJECT, AWAITED, COPIES = "service_project", "service_awaited", "service_copies_folders"
DEFERRED_WAITS = "service_waits"
"""The context key for deferred waits.

When a whole file is deployed, services that no other service needs to be healthy are awaited last.
"""

name_argument = click.argument("name", type=SERVICE, metavar="NAME")
owner_option = click.option("--owner", metavar="USER", help="Owner of the service (operators only).")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the service as JSON.")
detach_option = click.option("--detach", "-d", is_flag=True, help="Do not wait until the service is healthy.")
shared_option = click.option(
    "--shared-volumes", is_flag=True, help="Let several instances write to the same user volume."
)


@click.group()
def service() -> None:
    """Manage services. A service runs several instances of an image and command under one name.

    Instances run on separate nodes as long as there is enough capacity.

    \b
    fofoca service deploy web --image shop:1.4 --replicas 3 --publish 8080:80 --health-http 80/
    fofoca service deploy web --image shop:1.5
    fofoca service rollback web
    """


class DeployCommand(job.JobCommand):
    """A command that takes the service name, followed by the options of `submit`.

    A service file can supply any missing values.
    """

    only_in_full_help = (
        *job.JobCommand.only_in_full_help,
        *("name", "array", "time", "nodes", "project", "copy_folders", "shared_volumes", "anew", "as_json", "owner"),
    )
    also_in_short_help = ("health_http",)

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
        """Deploy one service, or all services of a file in order.

        All services are parsed before the first is deployed.
        """
        if PER_SERVICE_ARGS not in ctx.meta:
            return super().invoke(ctx)
        contexts = []
        for words in ctx.meta.pop(PER_SERVICE_ARGS):
            each = self.make_context(ctx.info_name, words, parent=ctx.parent)
            contexts.append((each, dict(each.meta)))  # copy `meta`, which all contexts share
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
        """Return the parameters, with an extra argument that completes service names in the first position."""
        first = ctx.resilient_parsing and ctx.meta.get(FIRST)
        return [*([click.Argument(["name"], type=SERVICE)] if first else ()), *super().get_params(ctx)]

    def collect_usage_pieces(self, ctx: click.Context) -> list[str]:
        return ["NAME", *super().collect_usage_pieces(ctx)]


def _wait_for_all(waits: list[Callable[[], None]]) -> None:
    """Run all waits, then raise their errors together, so that one unhealthy service does not hide the others."""
    errors = []
    for wait in waits:
        try:
            wait()
        except CommandError as error:
            errors.append(str(error))
    if errors:
        raise CommandError(" ".join(each.rstrip(".") + "." for each in errors), TASK_FAILED)


class FileOption(click.Option):
    """The --file option. It is processed first, so it reads --project and --copy-folders directly from the raw
    options.
    """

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
    help="Copy the local directories that a Compose file mounts into volumes. Writable ones are copied once, and "
    "read-only ones on every deploy.",
)
@click.option("--folder", "folders", multiple=True, hidden=True, help="VOLUME=DIRECTORY to copy for a Compose file.")
@click.option(
    "--read-only-folder",
    "read_only_folders",
    multiple=True,
    hidden=True,
    help="Like --folder, but copied on every deploy.",
)
@click.option("--named-volume", "named_volumes", multiple=True, hidden=True, help="KEY=NAME[:external], from Compose.")
@click.option("--anew", is_flag=True, help="Do not inherit any settings from the previous version.")
@click.option("--plan", is_flag=True, help="Show what would happen to each instance, without changing anything.")
@shared_option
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
    shared_volumes: bool,
    **given: Any,
) -> None:
    """Create or update a service. The options are those of `submit`, and everything after `--` is the command.

    The command returns when all instances are healthy. New instances start before old ones stop. If the new instances
    do not become healthy, the service rolls back automatically and the exit code is 1. With `--publish 8088:8080`, the
    service is reachable on port 8088 of every node.

    The command, image, options and variables keep their previous values unless you specify them. A file, in contrast,
    defines the whole service.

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
    send = partial(
        agents.put if anew or FILE_COMMAND in context.meta else agents.patch, shared=1 if shared_volumes else None
    )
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
        _report_plan(name, response, as_json=as_json)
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
    """Wait for a service that its dependents only need to have started.

    If it is running but unhealthy, the health check is deferred, because the service may in turn need its dependents.
    """
    name, target_version = status["name"], status["version"]
    status = _follow(agents, name, owner, status)
    if status["version"] == target_version and _unhealthy_reason(status):
        deferred_waits.append(
            lambda: _wait_and_report(agents, name, owner, agents.get(_path(name), owner=owner).json())
        )
    else:
        _report_result(status, target_version)


def _run_once(agents: Agents, name: str, body: dict[str, Any]) -> None:
    """Run a Compose service as a batch job and wait for it to succeed.

    This is used when other services depend on its completion.
    """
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
@wide_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def list_services(owner: str | None, wide: bool, as_json: bool) -> None:
    """List your services. Operators see the services of all users."""
    agents = connect.agents()
    services = agents.get("/v1/services", owner=owner).json()
    if as_json:
        output.print_json(services)
        return
    head = ["SERVICE", "OWNER", "VERSION", "STATE", "READY", "IMAGE", "PUBLISHED", "REASON"]
    rows = [
        [
            each["name"], each["owner"], each["version"], _state(each), f"{each['ready']}/{each['replicas']}",
            each["image"], " ".join(each["publish"]),
            _describe_problem(agents, each) if len(services) <= EXPLAINED_MAX else "",
        ]
        for each in services
    ]  # fmt: skip
    if (width := table_width(wide)) is None:
        output.print_table(head, rows)
    else:
        print_compact(head, rows, width, LIST_REDUCTIONS)


def _describe_problem(agents: Agents, service: dict[str, Any]) -> str:
    """Return a description of the service's problem, or "".

    The details come from the service's controller, because a service can have a problem while all its instances are
    running.
    """
    with contextlib.suppress(ApiProblem, AgentUnreachable):
        service = agents.get(_path(service["name"]), owner=service["owner"]).json()
    reasons = (each["reason"] for each in service["instances"])
    activity = service["doing"] if not service["instances"] and service["replicas"] else ""
    return next(filter(None, (_describe_failed_deployment(service), *reasons, activity)), "")


def _describe_failed_deployment(service: dict[str, Any]) -> str:
    version = service["failed_version"]
    return f"deployment of version {version} failed: {service['failed_reason']}" if version else ""


@service.command("show", short_help="Show a service and its instances.")
@name_argument
@owner_option
@output.json_option(lambda status: _print_service(status))
@connect.connection_options
def show(name: str, owner: str | None) -> Any:
    """Show a service's state, its current activity, and the nodes that run its instances."""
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
    if status.get("address"):  # older nodes omit this field
        print(f"address: {status['address']} (reachable only from the cluster's containers and nodes)")
    if failure := _describe_failed_deployment(status):
        print(printable(failure))
    _print_instances(status["instances"])
    output.print_warnings(status)


@service.command("scale", short_help="Change the number of instances.")
@name_argument
@click.argument("replicas", type=click.IntRange(0), metavar="N")
@shared_option
@detach_option
@json_option
@owner_option
@connect.connection_options
def scale(name: str, replicas: int, shared_volumes: bool, detach: bool, as_json: bool, owner: str | None) -> None:
    """Set the number of instances of a service. The remaining instances are not restarted."""
    agents = connect.agents()
    status = agents.post(
        f"{_path(name)}/scale", {"replicas": replicas}, owner=owner, shared=1 if shared_volumes else None
    ).json()
    _wait_and_report(agents, name, owner, status, detach=detach, as_json=as_json)


@service.command("restart", short_help="Restart all instances with a rolling update.")
@name_argument
@detach_option
@json_option
@owner_option
@connect.connection_options
def restart(name: str, detach: bool, as_json: bool, owner: str | None) -> None:
    """Replace all instances of a service with a rolling update, as for a new version.

    Use this after you change files in a volume, or when a program is stuck.
    """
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
    """Roll a service back to its previous version, with the same rolling update as for a new version."""
    agents = connect.agents()
    status = agents.post(f"{_path(name)}/rollback", {"version": version or 0}, owner=owner).json()
    _wait_and_report(agents, name, owner, status, detach=detach, as_json=as_json)


@service.command("rm", short_help="Stop and remove services.")
@click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")
@owner_option
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None) -> None:
    """Stop all instances of the services and remove the services.

    If a name is unknown, the other services are still removed.
    """
    agents = connect.agents()
    for_each(names, lambda name: agents.delete(_path(name), owner=owner))


def _report_plan(name: str, plan: dict[str, Any], *, as_json: bool) -> None:
    """Print a deployment plan. Raises CommandError if the deployment would fail."""
    output.print_json(plan) if as_json else print(plan_text(name, plan))
    if reason := plan.get("would_fail"):
        raise CommandError(
            f"Deployment of version {plan['version']} of {name} would fail: {printable(reason)}", TASK_FAILED
        )


def plan_text(name: str, plan: dict[str, Any]) -> str:
    """Format a deployment plan, with the service's name followed by one line per instance."""
    lines = [f"changes: {', '.join(plan['changes'])}"] if plan["changes"] else []
    for each in plan["instances"]:
        to = f" with version {plan['version']}" if each["action"] == "replace" else ""
        where = f" on {each['node']}" if each["node"] else ""
        lines.append(f"{each['action']} {each['job']}.{each['index']}{where}, version {each['version']}{to}")
    if plan["starts"]:
        lines.append(f"start {plan['starts']} of version {plan['version']}")
    if plan["doing"]:
        lines.append(plan["doing"])
    return "\n  ".join(map(printable, [f"{name}:", *lines] if lines else [f"{name}: no changes"]))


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
    """Return why an instance of the current version failed a report-only health check, or "". Older nodes do not report
    this.
    """
    unhealthy = (each for each in status["instances"] if each.get("unhealthy") and each["version"] == status["version"])
    return next((printable(each["reason"]) or "its health checks failed" for each in unhealthy), "")


def _follow(agents: Agents, name: str, owner: str | None, status: dict[str, Any]) -> dict[str, Any]:
    """Print a deployment's progress until the service settles, possibly on another version. Return its last status."""
    target_version, last_printed, last_response_at, rollback_started_s = status["version"], "", time.monotonic(), None
    while not _is_settled(status, target_version):
        activity = "waiting for the instances to exit" if _is_stopping(status) else status["doing"]
        if activity and activity != last_printed:
            last_printed = activity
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
    """Return whether the service is healthy, unhealthy, failed, or superseded by a newer version."""
    return (
        (status["state"] in ("healthy", "failed") and not _is_stopping(status))
        or status["version"] > target_version
        or bool(_unhealthy_reason(status))
    )


def _is_stopping(status: dict[str, Any]) -> bool:
    """Return whether a service was scaled to zero and still has instances that have not exited."""
    return not status["replicas"] and bool(status["leaving"] or status["instances"])


def _deployment_error(status: dict[str, Any], target_version: int) -> str:
    if status["failed_version"] == target_version:
        reason = status["failed_reason"]
        if " volume " in reason:
            reason += " (operators define volumes: see files.volumes in docs/guides/volumes.md)"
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
    """Return the state to display.

    The API reports `degraded` even if no instance is ready, which is shown as `down`.
    """
    return "down" if status["state"] == "degraded" and not status["ready"] else str(status["state"])


def _summary(status: dict[str, Any]) -> str:
    if not status["replicas"] and status["state"] == "healthy":
        return f"{status['name']}: version {status['version']}, {'stopping' if _is_stopping(status) else 'stopped'}"
    activity = f": {status['doing']}" if status["doing"] else ""
    ready = f"{status['ready']} of {status['replicas']} instances ready"
    return f"{status['name']}: version {status['version']}, {_state(status)}, {ready}{activity}"


def _path(name: str) -> str:
    return f"/v1/services/{quote(name, safe='')}"

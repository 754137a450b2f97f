"""`fofoca service`: deploy, scale and update services without downtime."""

import contextlib
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from fofoca.documents import InstanceDocument, ServiceDocument
from fofoca.submitter import with_submitter
from fofoca.transport.agents import Agents
from fofoca.warning_kinds import as_advice
from fofoca_cli import job_body, output
from fofoca_cli.bulk import for_each
from fofoca_cli.commands import compose_volumes
from fofoca_cli.compact_table import OMIT, print_compact, table_width, wide_option
from fofoca_cli.compose.values import SeveralServices
from fofoca_cli.deployment import Deployment, deploy_project, report_plan
from fofoca_cli.names import SERVICE
from fofoca_cli.operating import wait_for_service
from fofoca_cli.options import job
from fofoca_cli.options.project import checked_project
from fofoca_cli.options.service_file import read_service_file
from fofoca_cli.service_definition import definition_lines, read_definition
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.errors import AgentUnreachable, ApiProblem
from node.base.plain_text import printable
from node.operations.service_status import described
from node.operations.services import display_state, ready_count, summary
from scheduler.model.options import SERVICE_OPTIONS
from scheduler.services.projects import PROJECT_LENGTH_MAX, qualified_name, truncate_with_hash

LIST_REDUCTIONS = (
    ("IMAGE", 14), ("REASON", 30), ("OWNER", 8), ("IMAGE", OMIT), ("PUBLISHED", 14), ("VERSION", OMIT), ("SERVICE", 18),
    ("REASON", 16), ("PUBLISHED", OMIT),
)  # fmt: skip
EXPLAINED_MAX = 20
"""The maximum number of services for which `ls` queries each service's controller for details."""
FILE_COMMAND = "service_file"
PER_SERVICE_ARGS = "each_service"
FIRST = "first_word"
PROJECT = "service_project"
AWAITED = "service_awaited"
COPIES = "service_copies_folders"
DEPENDS_ON = "service_depends_on"
EXPORTED = "service_exported_definition"
OPTIONS_FOR_EXPORTED = ("replicas", "at_once", "anew", "plan", "shared_volumes", "detach", "as_json", "owner")

name_argument = click.argument("name", type=SERVICE, metavar="NAME")
owner_option = click.option("--owner", metavar="USER", help="Owner of the service (operators only).")
json_option = click.option("--json", "as_json", is_flag=True, help="Print the service as JSON.")
detach_option = click.option("--detach", "-d", is_flag=True, help="Do not wait until the service is healthy.")
shared_option = click.option(
    "--shared-volumes",
    is_flag=True,
    help="Let several instances or services write to one user volume.",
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


class DeployCommand(job.NamedJobCommand):
    """A command that takes the service name, followed by the options of `submit`.

    A service file can supply any missing values.
    """

    only_in_full_help = (
        *job.JobCommand.only_in_full_help,
        *("name", "array", "time", "nodes", "project", "copy_folders", "shared_volumes", "anew", "as_json", "owner"),
        *(job.parameter(row.name) for row in SERVICE_OPTIONS),
    )
    also_in_short_help = ("health_http",)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        ctx.meta[FIRST] = not args
        words = list(args)
        try:
            rest = super().parse_args(ctx, args)
        except SeveralServices as several:
            ctx.meta[PER_SERVICE_ARGS] = [[name, *words] for name in several.names]
            return []
        ctx.params["command"] = ctx.params["command"] or ctx.meta.get(FILE_COMMAND, ())
        return rest

    def invoke(self, ctx: click.Context) -> Any:
        """Deploy one service, or all services of a file in order.

        All services are parsed and planned before the first is deployed.
        """
        if PER_SERVICE_ARGS not in ctx.meta:
            return super().invoke(ctx)
        words = ctx.meta.pop(PER_SERVICE_ARGS)
        deployments = [self.read(service_words, ctx.parent) for service_words in words]
        given = deployments[0].context.params
        # With --detach, a script may deploy a project before the nodes for it have joined.
        deploy_project(deployments, plan=given["plan"], require_nodes=given["plan"] or not given["detach"])
        _warn_about_other_services(deployments)
        return None

    def read(self, words: list[str], parent: click.Context | None) -> Deployment:
        """Return the deployment of one service of a file, without changing anything."""
        context = self.make_context("deploy", words, parent=parent)
        if context.params["as_json"]:
            raise click.UsageError(
                "--json supports only one service. Specify the service name as the first argument.", context
            )
        with context.scope(cleanup=False):
            return _deployment(context)

    def get_params(self, ctx: click.Context) -> list[click.Parameter]:
        """Return the parameters, with an extra argument that completes service names in the first position."""
        if ctx.resilient_parsing and ctx.meta.get(FIRST):
            return [click.Argument(["name"], type=SERVICE), *super().get_params(ctx)]
        return list(super().get_params(ctx))


def _warn_about_other_services(deployments: Sequence[Deployment]) -> None:
    """Warn about a project's services that a deployment has left alone, because the file may have dropped them."""
    project = deployments[0].project
    agents = connect.agents()
    with contextlib.suppress(ApiProblem, AgentUnreachable):  # The deployment itself has succeeded.
        listed = [service for service in agents.list_services().json() if project and service.get("project") == project]
        if not listed:
            return
        owner = deployments[0].owner or agents.get_identity().json()["user"]
        names = {service["name"] for service in listed if service["owner"] == owner}
        if others := sorted(names - {qualified_name(project, deployment.name) for deployment in deployments}):
            advice = "To remove those that the file no longer defines, run `fofoca compose up --remove-orphans`."
            print_warning(as_advice(f"These services are unchanged: {', '.join(others)}. {advice}"))


class FileOption(click.Option):
    """The --file option. It is processed first, so it reads --project and --copy-folders directly from the raw
    options.
    """

    def handle_parse_result(self, ctx: click.Context, opts: Any, args: list[str]) -> tuple[Any, list[str]]:
        ctx.meta[PROJECT] = checked_project(opts.get("project") or "")
        ctx.meta[COPIES] = bool(opts.get("copy_folders"))
        return super().handle_parse_result(ctx, opts, args)


def _load_file(context: click.Context, _: click.Parameter, paths: tuple[str, ...]) -> None:
    if context.resilient_parsing:
        return
    if len(paths) == 1 and paths[0].lower().endswith(".json"):
        definition = context.meta[EXPORTED] = read_definition(paths[0])
        context.meta[job.NAME] = context.meta[job.NAME] or definition.get("name", "")
        context.meta[PROJECT] = context.meta[PROJECT] or definition.get("project", "")
    elif paths:
        copies = context.meta[COPIES]
        from_file = read_service_file(
            paths, context.meta[job.NAME], context.meta[PROJECT], context.command, copy_directories=copies
        )
        context.meta[job.NAME], context.meta[FILE_COMMAND], context.default_map, context.meta[PROJECT] = from_file[:4]
        context.meta[AWAITED] = from_file.awaited
        context.meta[DEPENDS_ON] = from_file.depends_on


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
@job.service_options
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
    help="Read options and the command from a TOML file, services from a Compose file, or an exported .json file. "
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
    help="Copy the local directories that a Compose file mounts into volumes. Writable ones are copied only once.",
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
@click.option("--content", "contents", multiple=True, hidden=True, help="TARGET=PATH to mount read-only, from Compose.")
@click.option("--segment", "segments", multiple=True, hidden=True, help="A network of a Compose file.")
@click.option("--isolated", type=bool, hidden=True, help="Isolate the project, from Compose.")
@click.option("--secret-access", multiple=True, hidden=True, help="NAME:[UID]:[GID]:all|owner, from Compose.")
@click.option("--anew", is_flag=True, help="Inherit only --replicas and --at-once from the previous version.")
@click.option("--plan", is_flag=True, help="Show what would happen to each instance, without changing anything.")
@shared_option
@detach_option
@json_option
@owner_option
@connect.connection_options
def deploy(plan: bool, **_options: Any) -> None:
    """Create or update a service. The options are those of `submit`, and everything after `--` is the command.

    The command returns when all instances are healthy. New instances start before old ones stop, unless they need the
    same volume or capacity, or have --stop-first. If they do not become healthy, the exit code is 1, and the service
    returns to its last proved version, if any. With `--publish 8088:8080`, it is reachable on port 8088 of every node.

    The command, image, options and variables keep their previous values unless you specify them. A file, in contrast,
    defines the whole service.

    \b
    fofoca service deploy web --image busybox --replicas 3 --publish 8088:8080 -- httpd -f -p 8080
    fofoca service deploy web --env V=2
    """
    deployment = _deployment(click.get_current_context())
    if plan:
        with deployment.errors():
            TERMINAL.changes_nothing = True
            response = deployment.send(plan=True)
        output.print_warnings(response)
        report_plan(response, as_json=deployment.as_json)
    else:
        deployment.copy_folders({}, validate=True)
        deployment.apply()


def _deployment(context: click.Context) -> Deployment:
    """Return the request that a parsed `deploy` command makes. Raises CommandError for a missing external volume."""
    name = context.meta[job.NAME]
    given = context.params
    if not name:
        raise click.UsageError(
            "The service name is missing. Specify it first, as in `fofoca service deploy web --image shop`.", context
        )
    body = {**job_body.body_of(given["command"], given), "name": name}
    body |= job_body.fields_of(given, SERVICE_OPTIONS)
    if EXPORTED in context.meta:
        _refuse_job_options(context)
        body = context.meta[EXPORTED] | {"name": name}
    job_body.reject_empty_values(context, {**given, "owner": None})
    body |= {key: given[key] for key in ("replicas", "at_once") if given[key] is not None}
    if project := truncate_with_hash(context.meta[PROJECT], PROJECT_LENGTH_MAX):
        body["project"] = project
    if given["owner"] and _has_local_paths(given):
        raise CommandError(
            "Local directories cannot be deployed for another user. Deploy as that user, without --owner."
        )
    compose_volumes.use_named_volumes(body, given["named_volumes"], project, given["owner"])
    _set_secret_access(body, given["secret_access"])
    if given["segments"]:
        body.setdefault("networking", {})["segments"] = list(given["segments"])
    if given["isolated"]:
        body.setdefault("networking", {})["isolated"] = True
    if "argv" in body and not body.get("image") and connect.lab_shares_files():
        body["submitter"] = with_submitter(body)["submitter"]
    return Deployment(
        context=context,
        name=name,
        project=project,
        body=body,
        archives=compose_volumes.add_contents(body, given["contents"]),
        is_whole=given["anew"] or FILE_COMMAND in context.meta or EXPORTED in context.meta,
        awaited=context.meta.get(AWAITED, ""),
        depends_on=context.meta.get(DEPENDS_ON, ()),
        job_name=name,
    )


def _has_local_paths(options: dict[str, Any]) -> bool:
    if options["contents"]:
        return True
    for assignment in (*options["folders"], *options["read_only_folders"]):
        _, _, path = assignment.partition("=")
        if Path(path).exists():
            return True
    return False


def _refuse_job_options(context: click.Context) -> None:
    for parameter in context.command.params:
        name = parameter.name or ""
        is_typed = context.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE
        if is_typed and context.params.get(name) not in (None, ()) and name not in OPTIONS_FOR_EXPORTED:
            raise CommandError(f"Cannot combine {parameter.opts[0]} with an exported file. Edit the file instead.")


def _set_secret_access(body: dict[str, Any], entries: Sequence[str]) -> None:
    """Apply the owners and modes that a Compose file gives its secrets."""
    matches = (re.fullmatch(r"(.+):([0-9]{0,5}):([0-9]{0,5}):(all|owner)", entry) for entry in entries)
    access = {match[1]: match for match in matches if match}
    for secret in body.get("files", {}).get("secrets", ()):
        if match := access.get(secret["name"]):
            _, uid, gid, readers = match.groups()
            ids = {"user_id": uid, "group_id": gid}
            secret |= {field: int(text) for field, text in ids.items() if text}
            if readers == "all":
                secret |= {"world_readable": True}


@service.command("ls", short_help="List services.")
@click.option("--owner", metavar="USER", help="List only this user's services.")
@wide_option
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
@connect.connection_options
def list_services(owner: str | None, wide: bool, as_json: bool) -> None:
    """List your services. Operators see the services of all users."""
    agents = connect.agents()
    services = agents.list_services(owner=owner).json()
    if as_json:
        output.print_json(services)
        return
    head = ["SERVICE", "OWNER", "VERSION", "STATE", "READY", "IMAGE", "PUBLISHED", "REASON"]
    rows = []
    for service in services:
        row = [
            service["name"],
            service["owner"],
            service["version"],
            display_state(service),
            ready_count(service),
            service["image"],
            " ".join(service["publish"]),
            described(_from_controller(agents, service) if len(services) <= EXPLAINED_MAX else service)["reason"],
        ]
        rows.append(row)
    width = table_width(wide)
    if width is None:
        output.print_table(head, rows)
    else:
        print_compact(head, rows, width, LIST_REDUCTIONS)


def _from_controller(agents: Agents, service: ServiceDocument) -> ServiceDocument:
    """Read a listed service again, because only its controller has the restarts of instances that are all running."""
    with contextlib.suppress(ApiProblem, AgentUnreachable):
        return agents.get_service(service["name"], owner=service["owner"]).json()
    return service


@service.command("show", short_help="Show a service and its instances.")
@name_argument
@owner_option
@output.json_option(lambda status: _print_service(status))
@connect.connection_options
def show(name: str, owner: str | None) -> ServiceDocument:
    """Show a service's state, its current activity, and the nodes that run its instances.

    On a terminal and with --json, the output includes the service's definition.
    """
    return connect.agents().get_service(name, owner=owner).json()


_print_instances = output.Table[InstanceDocument](
    TASK=lambda instance: f"{instance['job']}.{instance['index']}",
    NODE=lambda instance: instance["node"],
    VERSION=lambda instance: instance["version"],
    STATE=lambda instance: instance["state"],
    READY=lambda instance: "yes" if instance["ready"] else "no",
    ADDRESS=lambda instance: next(iter(instance["addresses"]), ""),
    _=lambda instance: instance["reason"],
)


def _print_service(status: ServiceDocument) -> None:
    print(printable(summary(status)))
    if status.get("address"):
        print(f"address: {status['address']} (reachable only from the cluster's containers and nodes)")
    reason = described(status)["reason"]
    if reason not in ("", status["doing"], *(instance["reason"] for instance in status["instances"])):
        print(printable(reason))
    _print_instances(status["instances"])
    if "definition" in status and table_width(wide=False) is not None:  # Scripts read the table up to the end.
        print("", *definition_lines(status["definition"]), sep="\n")
    output.print_warnings(status)


class ScaleCommand(click.Command):
    """A command that also accepts Docker's `NAME=N`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        words = []
        for argument in args:
            if re.fullmatch(r"[a-z][\w-]*=[0-9]+", argument):
                words += argument.split("=")
            else:
                words.append(argument)
        return super().parse_args(ctx, words)


@service.command("scale", cls=ScaleCommand, short_help="Change the number of instances.")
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
    status = agents.scale_service(
        name, {"replicas": replicas}, owner=owner, shared=1 if shared_volumes else None
    ).json()
    output.print_warnings(status)
    wait_for_service(status, owner, detach=detach, as_json=as_json)


@service.command("stop", short_help="Stop all instances and keep the service.")
@click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")
@owner_option
@connect.connection_options
def stop(names: tuple[str, ...], owner: str | None) -> None:
    """Scale services to zero. Their definitions, addresses and volumes remain."""

    def stop_one(name: str) -> None:
        click.get_current_context().invoke(scale, name=name, replicas=0, owner=owner)

    for_each(names, stop_one)


@service.command("start", short_help="Start a stopped service.")
@name_argument
@click.option(
    "--replicas", type=click.IntRange(1), metavar="N", help="Number of instances.  [default: as before the stop]"
)
@shared_option
@detach_option
@owner_option
@connect.connection_options
def start(name: str, replicas: int | None, owner: str | None, **options: bool) -> None:
    """Start a service that has no instances, and wait until it is healthy."""
    if replicas is None:
        status = connect.agents().get_service(name, owner=owner).json()
        replicas = status["replicas"] or status.get("stopped_replicas", 1)
    click.get_current_context().invoke(scale, name=name, replicas=replicas, owner=owner, **options)


@service.command("restart", short_help="Restart all instances with a rolling update.")
@name_argument
@detach_option
@json_option
@owner_option
@connect.connection_options
def restart(name: str, detach: bool, as_json: bool, owner: str | None) -> None:
    """Replace all instances of a service with a rolling update, as for a new version.

    Use this after you replace a stored secret or change files in a volume, or when a program is stuck.
    """
    agents = connect.agents()
    status = agents.restart_service(name, owner=owner).json()
    output.print_warnings(status)
    wait_for_service(status, owner, detach=detach, as_json=as_json)


@service.command("rollback", short_help="Roll back to the previous version.")
@name_argument
@click.option(
    "--version", type=click.IntRange(1), metavar="N", help="Roll back to this version, which must still be stored."
)
@shared_option
@detach_option
@json_option
@owner_option
@connect.connection_options
def rollback(
    name: str, version: int | None, shared_volumes: bool, detach: bool, as_json: bool, owner: str | None
) -> None:
    """Roll a service back to its previous version, with the same rolling update as for a new version."""
    agents = connect.agents()
    status = agents.roll_back_service(
        name, {"version": version or 0}, owner=owner, shared=1 if shared_volumes else None
    ).json()
    output.print_warnings(status)
    wait_for_service(status, owner, detach=detach, as_json=as_json)


@service.command("rm", short_help="Stop and remove services.")
@click.argument("names", nargs=-1, required=True, type=SERVICE, metavar="NAME...")
@owner_option
@connect.connection_options
def remove(names: tuple[str, ...], owner: str | None) -> None:
    """Stop all instances of the services and remove the services.

    If a name is unknown, the other services are still removed.
    """
    agents = connect.agents()
    for_each(names, lambda name: output.print_warnings(agents.remove_service(name, owner=owner).json()))

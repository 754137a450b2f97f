"""`fofoca compose`: manage the services of a Compose file as one project."""

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, redirect_stdout, suppress
from functools import partial
from typing import Any

import click

from fofoca.documents import ProjectDocument, ServiceDocument, SubmittedDocument
from fofoca.routes import API
from fofoca.warning_kinds import as_advice
from fofoca_cli import interactive as session
from fofoca_cli import output
from fofoca_cli.commands import logs as log_command
from fofoca_cli.commands.exec import exec as exec_command
from fofoca_cli.commands.run import has_redirected_input, run_attached
from fofoca_cli.commands.service import shared_option
from fofoca_cli.commands.volume import (
    caller,
    volumes_by_name,
)
from fofoca_cli.compose.ingress_ports import move_ports_to_ingress
from fofoca_cli.compose.service import command_words
from fofoca_cli.compose.values import ComposeFieldError
from fofoca_cli.compose_project import Project, intended_project, project_options
from fofoca_cli.deployment import Deployment, deploy_project
from fofoca_cli.operating import operate, wait_for_service
from fofoca_cli.options.environment import variables
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import INTERRUPTED, TEMPORARY_FAILURE, CommandError
from fofoca_cli.support.risk_prompt import print_warning
from node.base.errors import ApiProblem, ClientError, InvalidValue
from node.base.plain_text import printable
from node.operations.services import display_state, ready_count
from scheduler.model.placeholders import PLACEHOLDER_SCRIPT
from scheduler.services.projects import qualified_name

services_argument = click.argument("services", nargs=-1, metavar="[SERVICE]...")
orphans_option = click.option(
    "--remove-orphans", is_flag=True, help="Also remove the project's services that the file does not define."
)
copy_option = click.option("--copy-folders", is_flag=True, help="Copy mounted local directories into volumes.")
build_option = click.option("--build", is_flag=True, help="Build the images, even those that the cluster has.")
no_deps_option = click.option("--no-deps", is_flag=True, help="Do not deploy the services that these depend on.")
env_option = click.option("--env", "-e", multiple=True, metavar="NAME[=VALUE]", help="Set an environment variable.")
user_option = click.option("--user", "-u", metavar="USER[:GROUP]", help="Run as this user of the image.")
workdir_option = click.option("--workdir", "-w", metavar="DIR", help="Working directory.")
no_tty_option = click.option("--no-tty", "--no-TTY", "-T", "no_tty", is_flag=True, help="Do not allocate a pseudo-TTY.")


class ProjectMember(ServiceDocument):
    """A service, with its short name in the project."""

    service: str


@click.group()
@project_options()
def compose() -> None:
    """Manage the services of a Compose file as one project.

    \b
    fofoca compose up
    fofoca compose exec db psql -U postgres
    fofoca compose -f shop/compose.yaml down
    """


@contextmanager
def _recording_failure(context: click.Context, *, is_plan: bool) -> Iterator[None]:
    """Keep a following rollback on the current version, even if the failed deployment never reached the cluster."""
    try:
        yield
    except (CommandError, click.ClickException, ApiProblem, OSError) as error:
        is_interrupted = isinstance(error, CommandError) and error.code in (INTERRUPTED, TEMPORARY_FAILURE)
        if not is_plan and not is_interrupted:
            with suppress(ClientError, CommandError, OSError):  # The deployment's own error is the one to print.
                name = intended_project(context)
                connect.agents().record_project_version(name, {"failed": True})
        raise


class UpCommand(click.Command):
    """The `up` command, for which a usage error also counts as a failed deployment."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        with _recording_failure(ctx, is_plan="--plan" in args or "--dry-run" in args):
            try:
                return super().parse_args(ctx, list(args))
            except click.UsageError:
                # The valid options still select the project and the cluster.
                ctx.resilient_parsing = True
                ctx.ignore_unknown_options = True
                super().parse_args(ctx, args)
                raise


@compose.command("up", cls=UpCommand, short_help="Create or update the project's services.")
@services_argument
@project_options()
@click.option("--detach", "-d", is_flag=True, help="Do not wait until the services are healthy.")
@click.option("--wait", is_flag=True, help="Wait until the services are healthy, even with --detach.")
@click.option("--rollback-on-failure", is_flag=True, help="Monitor the new versions, and undo a failed deployment.")
@click.option("--plan", "--dry-run", "plan", is_flag=True, help="Show what would happen, without changing anything.")
@click.option("--scale", multiple=True, metavar="SERVICE=N", help="Run N instances instead of the number in the file.")
@click.option(
    "--ingress",
    multiple=True,
    metavar="[PORT=]HOST",
    help="Serve the published PORT (default 80) at https://HOST through the ingress, instead of publishing it.",
)
@build_option
@click.option("--pull", type=click.Choice(["always", "missing", "never"]), help="Override each service's pull_policy.")
@click.option("--force-recreate", is_flag=True, help="Replace the named services, or all, even if unchanged.")
@no_deps_option
@orphans_option
@copy_option
@shared_option
def up(plan: bool, **options: Any) -> None:
    """Create or update services and their dependencies, and wait until they are healthy.

    The whole project is checked first. If any service would be refused, nothing changes. Services whose definition has
    not changed keep running.
    """
    with _recording_failure(click.get_current_context(), is_plan=plan):
        _deploy(Project.selected(needs_file=True), plan=plan, **options)


def _deploy(
    project: Project,
    services: Sequence[str],
    scale: Sequence[str],
    ingress: Sequence[str],
    pull: str | None,
    plan: bool,
    remove_orphans: bool,
    **flags: bool,
) -> None:
    file = project.file
    named = [file.require(service) for service in services]
    selected = file.with_dependencies(named)
    if flags["no_deps"]:
        selected = [service for service in selected if service in named]
    names = selected or file.enabled()
    scaled = dict(_scale(project, names, assignment) for assignment in scale)
    replicas = {name: _replicas(project, name, scaled.get(name)) for name in names}
    if flags["wait"]:
        flags["detach"] = False
    rolls_back = flags["rollback_on_failure"]
    if rolls_back and flags["detach"]:
        raise CommandError("--rollback-on-failure must wait for the services. Omit --detach, or add --wait.")
    words = [f"--{flag.replace('_', '-')}" for flag in ("detach", "copy_folders", "shared_volumes") if flags[flag]]
    if pull:
        words.append(f"--pull={pull}")
    deployments = [_translate(project, name, [*words, f"--replicas={replicas[name]}"]) for name in names]
    for warning in move_ports_to_ingress({deployment.name: deployment.body for deployment in deployments}, ingress):
        print_warning(as_advice(warning))
    substitutes = project.build(names, always=flags["build"], plan=plan)
    for deployment in deployments:
        if deployment.name in substitutes:
            deployment.body["image"] = substitutes[deployment.name]
    if not remove_orphans and not flags["shared_volumes"]:
        _refuse_volumes_of_orphans(project, deployments)
    removed = project.orphans() if remove_orphans else []
    if not remove_orphans:
        _warn_about_orphans(project)
    remove = list(map(project.full_name, removed))
    recreated = (named or names) if flags["force_recreate"] else []
    deploy_project(deployments, plan=plan, remove=remove, recreated=recreated, rollback_on_failure=rolls_back)
    if plan:
        for name in removed:
            print(f"{name}:\n  remove")


def _translate(project: Project, name: str, words: Sequence[str]) -> Deployment:
    try:
        return project.deployment(name, words)
    except (InvalidValue, click.BadParameter) as error:
        reason = error.format_message() if isinstance(error, click.BadParameter) else str(error)
        raise CommandError(f"{', '.join(project.file.paths)}: services.{name}: {reason}") from None


def _replicas(project: Project, name: str, scaled: int | None) -> int:
    """Return the number of instances after `up`. `scaled` is the number in --scale. Warn if this undoes a scaling."""
    in_file = project.file.replicas(name)
    if scaled is not None:
        return scaled
    if project.file.declared_replicas(name) or project.file.is_global(name) or name not in project.deployed:
        return in_file
    status = project.deployed[name]
    current = status["replicas"] or status.get("stopped_replicas", in_file)
    if project.file.flag("keep_scale"):
        return current
    if current > in_file:
        print_warning(
            as_advice(
                f"{name} goes from {current} instances to 1, because the file sets no number. To keep the "
                "current number, add `x-fofoca: {keep_scale: true}` at the top level of the file."
            )
        )
    return in_file


def _scale(project: Project, names: Sequence[str], text: str) -> tuple[str, int]:
    match = re.fullmatch(r"(.+)=([0-9]{1,9})", text)
    if match is None:
        raise CommandError(f"--scale: {text!r} is not valid. Use SERVICE=N, such as web=3.")
    name = project.file.require(match[1])
    if name not in names:
        raise CommandError(f"--scale: This command does not deploy {name}. Add it to the list of services.")
    return name, int(match[2])


def _refuse_volumes_of_orphans(project: Project, deployments: Sequence[Deployment]) -> None:
    """Raise CommandError if a service was renamed in the file, and would run twice on the same files."""
    running_orphans = (orphan for orphan in project.orphans() if project.deployed[orphan]["replicas"])
    for orphan in running_orphans:
        new_deployments = (deployment for deployment in deployments if deployment.name not in project.deployed)
        for new in new_deployments:
            if shared := sorted(new.written_volumes.intersection(project.deployed[orphan].get("volumes", ()))):
                raise CommandError(
                    f"Cannot deploy {new.name}: {orphan} still uses its volume {shared[0]}, although the file no "
                    f"longer defines {orphan}. Add --remove-orphans, or --shared-volumes to run both."
                )


def _warn_about_orphans(project: Project) -> None:
    if orphans := project.orphans():
        print_warning(
            as_advice(
                f"Project {project.name} has services that the file does not define: {', '.join(orphans)}. "
                "Add --remove-orphans to remove them."
            )
        )


@compose.command("build", short_help="Build the images of the project's services.")
@services_argument
@project_options()
@click.option("--no-cache", is_flag=True, help="Do not use cached layers.")
def build(services: tuple[str, ...], no_cache: bool) -> None:
    """Build the images of the services that have `build`. Running services change only with the next `up`."""
    project = Project.selected(needs_file=True)
    names = [project.file.require(service) for service in services] or project.file.enabled()
    if not any(map(project.file.built_image, names)):
        _note("There is nothing to build, because none of these services has `build`.")
    project.build(names, always=True, cache=not no_cache)


@compose.command("down", short_help="Stop and remove the project's services.")
@project_options()
@click.option("--volumes", "-v", is_flag=True, help="Also delete the project's volumes and all their data.")
@click.option("--force", is_flag=True, help="Delete the volumes even if other workloads mount them.")
@click.option("--lost", is_flag=True, help="Forget volumes that are missing, or whose node is permanently gone.")
@orphans_option
def down(volumes: bool, force: bool, lost: bool, remove_orphans: bool) -> None:
    """Stop and remove the project's services, each before those that it depends on.

    Volumes stay unless you add --volumes. External volumes and copies of local directories are never deleted.
    """
    project = Project.selected(needs_file=volumes)
    names = list(project.select(()))
    if remove_orphans:
        names += project.orphans()
    existing_volumes = volumes_by_name(None) if volumes else {}
    disposable = _disposable_volumes(project, names, existing_volumes) if volumes else []
    if not project.deployed:
        _note(f"Project {project.name} has no services.")
    project.control("remove", names, volumes=disposable, force=force, lost=lost)
    if not remove_orphans:
        _warn_about_orphans(project)


def _disposable_volumes(project: Project, names: Sequence[str], existing: Iterable[str]) -> list[str]:
    """Return the existing volumes that the file declares, or that were created for a `VOLUME` of a service's image."""
    declared = project.file.volumes(project.name)
    image_volumes: set[str] = set()
    still_used: set[str] = set()
    for name, status in project.deployed.items():
        if name in names:
            pattern = rf"{re.escape(status['name'])}_[a-z0-9-]*-[0-9a-f]{{6}}"
            image_volumes.update(volume for volume in status["volumes"] if re.fullmatch(pattern, volume))
        else:
            still_used.update(status["volumes"])
    return sorted((declared | image_volumes).intersection(existing) - still_used)


@compose.command("stop", short_help="Stop services without removing them.")
@services_argument
@project_options()
def stop(services: tuple[str, ...]) -> None:
    """Stop services, each before those that it depends on. Their definitions, addresses and volumes stay."""
    project = Project.selected()
    project.control("stop", _deployed(project, services))


@compose.command("start", short_help="Start stopped services.")
@services_argument
@project_options()
@shared_option
def start(services: tuple[str, ...], shared_volumes: bool) -> None:
    """Start stopped services and their dependencies, with the number of instances that they had before."""
    project = Project.selected(needs_file=True)
    names = project.file.with_dependencies(map(project.file.require, _deployed(project, services)))
    replicas = {project.full_name(name): project.file.replicas(name) for name in names}
    for status in project.deployed.values():
        if "stopped_replicas" in status:
            replicas[status["name"]] = status["stopped_replicas"]
    project.control("start", names, replicas=replicas, shared_volumes=shared_volumes)


@compose.command("restart", short_help="Restart services with a rolling update.")
@services_argument
@project_options()
def restart(services: tuple[str, ...]) -> None:
    """Replace the instances of services, without changing their definitions."""
    project = Project.selected()
    for name in _deployed(project, services):
        status = connect.agents().restart_service(project.full_name(name)).json()
        output.print_warnings(status)
        wait_for_service(status, None)


@compose.command("rollback", short_help="Return all services to the project's previous version.")
@project_options()
@click.option("--version", type=click.IntRange(1), metavar="N", help="Return to this version, which `ls` must list.")
def rollback(version: int | None) -> None:
    """Return all services to the previous version, or after a failed deployment to the last successful one.

    Services that were added since are removed. The data in volumes is not rolled back.
    """
    operate(API.control_project(Project.selected().name, "rollback", {"version": version or 0}))


@compose.command("ls", short_help="List projects.")
@click.option("--owner", metavar="USER", help="List only this user's projects.")
@connect.connection_options
@output.json_option(
    output.Table[ProjectDocument](
        PROJECT=lambda project: project["name"],
        OWNER=lambda project: project["owner"],
        VERSION=lambda project: project["version"] or "-",
        STORED=lambda project: " ".join(str(version["number"]) for version in project["versions"]),
        READY=lambda project: "/".join(
            str(sum(service[key] for service in project["services"])) for key in ("ready", "replicas")
        ),
        SERVICES=lambda project: " ".join(service["name"] for service in project["services"]),
    )
)
def list_projects(owner: str | None) -> list[ProjectDocument]:
    """List your projects and their stored versions. Operators see the projects of all users."""
    return connect.agents().list_projects(owner=owner).json()


def _deployed(project: Project, typed: Sequence[str]) -> list[str]:
    """Return the selected services that are deployed. Raises CommandError if a named one is not, or if none is."""
    names = project.select(typed)
    missing = [name for name in names if name not in project.deployed]
    if typed and missing:
        raise CommandError(f"Service {missing[0]} of project {project.name} is not deployed. Run `fofoca compose up`.")
    if len(missing) == len(names):
        raise CommandError(f"Project {project.name} has no services. Run `fofoca compose up` to deploy them.")
    return [name for name in names if name in project.deployed]


@compose.command("ps", short_help="List the project's services.")
@services_argument
@project_options()
@click.option(
    "--all", "-a", is_flag=True, expose_value=False, help="As in Compose. Stopped services are always listed."
)
@output.json_option(
    output.Table[ProjectMember](
        SERVICE=lambda service: service["service"],
        NAME=lambda service: service["name"],
        VERSION=lambda service: service["version"],
        STATE=display_state,
        READY=ready_count,
        NODES=lambda service: " ".join(sorted({instance["node"] for instance in service["instances"]} - {""})),
        IMAGE=lambda service: service["image"],
        PUBLISHED=lambda service: " ".join(service["publish"]),
    )
)
def ps(services: tuple[str, ...]) -> list[ProjectMember]:
    """List the project's deployed services, with their states and nodes."""
    project = Project.selected()
    agents = connect.agents()
    if services:
        names = [name for name in project.select(services) if name in project.deployed]
    else:
        names = list(project.deployed)
    return [{"service": name, **agents.get_service(project.deployed[name]["name"]).json()} for name in names]


@compose.command("logs", short_help="Print the output of the project's services.")
@services_argument
@project_options(short_file=False)
@click.option("--follow", "-f", is_flag=True, help="Stream output until the services are removed.")
@click.option("--tail", "-n", type=click.IntRange(0), metavar="N", help="Start with the last N lines of each instance.")
@click.option("--since", metavar="WHEN", help="Show only output since this time: 10m, 16:30 or 2027-01-31T16:30.")
@click.option("--timestamps", "-t", is_flag=True, help="Print a timestamp on each line.")
@click.option("--previous", is_flag=True, help="Show only the output of each instance's attempt before the newest.")
def logs(
    services: tuple[str, ...], follow: bool, tail: int | None, since: str | None, timestamps: bool, previous: bool
) -> None:
    """Print the output of services, sorted by time. Each line begins with the service and the instance's job ID.

    For a service that ran once, such as a migration, the output of its latest run is printed.
    """
    project = Project.selected()
    agents = connect.agents()
    outputs = log_command.output_names(follow, only_stdout=False, only_stderr=False)
    attempt: int | str = log_command.PREVIOUS if previous else 0
    options = log_command.LogOptions(agents, outputs, tail, log_command.since_option(since), attempt, follow)
    tasks = log_command.ProjectTasks(services=[], job_streams=[])
    for name in project.select(services):
        if name in project.deployed:
            full_name = project.deployed[name]["name"]
            tasks.services.append(log_command.ServiceTasks(options, full_name, owner=None, prefix=f"{name} "))
        if name in project.deployed or previous:
            continue
        query: dict[str, Any] = {
            "name": qualified_name(project.name, name),
            "owner": caller(),
            "order": "newest",
            "limit": 1,
        }
        for job in agents.list_jobs(**query).json():
            tasks.job_streams += options.task_streams(job["id"], 0, f"{name} {job['id']}")
    if not tasks.services and not tasks.job_streams:
        _note(f"There is no output, because the selected services of project {project.name} are not deployed.")
    log_command.print_timed(options, timestamps, tasks)


@compose.command("exec", short_help="Run a command in a service.", context_settings={"allow_interspersed_args": False})
@click.argument("service")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED)
@project_options()
@click.option("--index", type=click.IntRange(1), metavar="N", help="Use the Nth running instance, ordered by job ID.")
@env_option
@user_option
@workdir_option
@no_tty_option
@click.option("--interactive", "-i", is_flag=True, expose_value=False, help="Forward standard input (the default).")
@click.option("--tty", "-t", is_flag=True, help="Allocate a pseudo-TTY.  [default: in a terminal]")
def execute(service: str, index: int | None, no_tty: bool, tty: bool, **given: Any) -> None:
    """Run a command in a running instance of a service, and return its exit code. Standard input is forwarded."""
    project = Project.selected()
    task = project.deployed[_deployed(project, [service])[0]]["name"]
    if index is not None:
        instances = connect.agents().get_service(task).json()["instances"]
        jobs = sorted(instance["job"] for instance in instances if instance["state"] == "running")
        if index > len(jobs):
            raise CommandError(f"--index: {service} has no instance {index}. Running instances: {len(jobs)}.")
        task = str(jobs[index - 1])
    tty = not no_tty and (tty or _is_terminal())
    click.get_current_context().invoke(exec_command, task=task, interactive=True, tty=tty, **given)


@compose.command("run", short_help="Run a service's command once.", context_settings={"allow_interspersed_args": False})
@click.argument("service")
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@project_options()
@env_option
@user_option
@workdir_option
@click.option("--interactive", "-i", is_flag=True, help="Forward standard input even if it is a terminal.")
@click.option("--tty", "-t", is_flag=True, help="Allocate a pseudo-TTY.")
@click.option("--entrypoint", metavar="COMMAND", help="Replace the entrypoint. With an empty value, none runs.")
@no_tty_option
@click.option("--rm", is_flag=True, expose_value=False, help="As in Compose. Containers are always removed.")
@no_deps_option
@build_option
@copy_option
def run(service: str, command: tuple[str, ...], interactive: bool, tty: bool, no_tty: bool, **given: Any) -> None:
    """Run a job with a service's image, variables, secrets and volumes, and return its exit code.

    The job publishes no ports and has no health check. Dependencies that are not running are deployed first.
    """
    project = Project.selected(needs_file=True)
    name = project.file.require(service)
    tty = tty and not no_tty
    if command[:1] == ("--",):
        command = command[1:]
    copy_flags = ["--copy-folders"] if given["copy_folders"] else []
    words = [f"--{key}={given[key]}" for key in ("user", "workdir") if given[key] is not None]
    deployment = project.deployment(name, [*copy_flags, *words])
    body = _job_body(project, deployment, command, given["entrypoint"])
    body["env"] = {**body.get("env", {}), **variables((), given["env"])}
    agents = connect.agents()
    project.build([name], always=given["build"])
    with deployment.errors():  # A refused job must not leave its dependencies or copied directories behind.
        agents.submit_job(body, test_only=1)
    if not given["no_deps"]:
        _start_dependencies(project, name, copy_flags)
    deployment.copy_folders({}, validate=False)
    if interactive or tty:
        resolve = partial(_session_command, dict(body))
        body.pop("arguments", None)
        with deployment.errors():
            accepted = agents.submit_job(body | {"argv": ["sh", "-c", PLACEHOLDER_SCRIPT]}).json()
        output.print_warnings(accepted)
        raise click.exceptions.Exit(session.run(agents, accepted["id"], resolve, interactive=interactive, tty=tty))

    def submit(life: dict[str, Any]) -> SubmittedDocument:
        with deployment.errors():
            return agents.submit_job(body | {"life": body.get("life", {}) | life} if life else body, attached=1).json()

    code, _ = run_attached(submit, quiet=False, has_input=has_redirected_input())
    raise click.exceptions.Exit(code)


def _session_command(body: dict[str, Any]) -> list[str]:
    """Return the command for `run -i` or `-t`."""
    return list(body.get("argv") or session.image_command(connect.agents(), body["image"], body.get("arguments", [])))


def _typed_entrypoint(text: str, command: Sequence[str]) -> list[str]:
    try:
        words = command_words(text)
    except ComposeFieldError as error:
        raise CommandError(f"--entrypoint: {error}") from None
    if not words and not command:
        raise CommandError("An empty --entrypoint requires a command. Add it after the service's name.")
    return words


def _job_body(
    project: Project, deployment: Deployment, command: tuple[str, ...], override: str | None
) -> dict[str, Any]:
    """Return the job for `run`. As in Compose, `command` replaces the service's command but not its entrypoint."""
    name = qualified_name(project.name, f"{deployment.name}-run")
    body: dict[str, Any] = deployment.service.as_job() | {"name": name}
    life = {key: value for key, value in body.get("life", {}).items() if key not in ("health", "image_health")}
    body["life"] = life
    if command or override is not None:
        entrypoint = project.file.entrypoint(deployment.name)
        if override is not None:
            entrypoint = _typed_entrypoint(override, command)
        body = {key: value for key, value in body.items() if key not in ("argv", "arguments")}
        if entrypoint is None:
            body["arguments"] = list(command)
        else:
            body["argv"] = [*entrypoint, *command]
    return body


def _start_dependencies(project: Project, name: str, words: Sequence[str]) -> None:
    """Deploy the dependencies of a service that are not running. Their progress is printed to standard error."""
    needed = [dependency for dependency in project.file.with_dependencies([name]) if dependency != name]
    stopped = [
        dependency
        for dependency in needed
        if dependency not in project.deployed or not project.deployed[dependency]["replicas"]
    ]
    deployments = [
        project.deployment(dependency, [*words, f"--replicas={project.file.replicas(dependency)}"])
        for dependency in stopped
    ]
    if deployments:
        with redirect_stdout(sys.stderr):
            project.build(stopped)
            deploy_project(deployments)


def _is_terminal() -> bool:
    return sys.stdin.isatty() and sys.stdout.isatty()


def _note(text: str) -> None:
    print(f"fofoca: {printable(text)}", file=sys.stderr)

"""Send the requests for one service, or for all services of a project.

`fofoca service deploy` and `fofoca compose up` both use this module.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import click
import msgspec

from fofoca.archives import Archive
from fofoca.documents import ServiceDocument
from fofoca.files import upload_archive
from fofoca.routes import API
from fofoca.warning_kinds import as_advice
from fofoca_cli import job_body, lab_urls, output
from fofoca_cli.commands import compose_volumes
from fofoca_cli.operating import evaluate, operate, wait_for_service
from fofoca_cli.progress import transfer_progress
from fofoca_cli.support import connect
from fofoca_cli.support.exit_codes import TASK_FAILED, CommandError
from fofoca_cli.support.risk_prompt import TERMINAL, print_warning
from node.base.errors import ApiProblem
from node.base.plain_text import printable
from node.operations.program import Memo, call, perform
from node.operations.projects import ProjectBody, ProjectPlan, ProjectService
from node.operations.services import AwaitJob, RunOnce
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT


@dataclass(frozen=True)
class Deployment:
    """The request for one service."""

    context: click.Context
    """The parsed `deploy` command."""
    name: str
    project: str
    body: dict[str, Any]
    archives: Mapping[str, Archive]
    """The local paths that the service mounts by content."""
    is_whole: bool
    """Whether the body defines the whole service, which then inherits nothing from its previous version."""
    awaited: str
    """The strictest `depends_on` condition that another service has on this one, or ""."""
    depends_on: Sequence[str]
    job_name: str
    """The name of the job, if the service runs once."""

    @property
    def owner(self) -> str | None:
        owner: str | None = self.context.params["owner"]
        return owner

    @property
    def as_json(self) -> bool:
        return bool(self.context.params["as_json"])

    @property
    def service(self) -> ProjectService:
        return ProjectService(self.name, self.body, list(self.depends_on), cast(Any, self.awaited), self.job_name)

    @property
    def has_folders(self) -> bool:
        return bool(self.archives or self.context.params["folders"] or self.context.params["read_only_folders"])

    @property
    def written_volumes(self) -> set[str]:
        """The names of the user volumes that the service mounts writable."""
        mounts = (volume for volume in self.body.get("files", {}).get("volumes", ()) if not volume.get("read_only"))
        prefix = f"{self.project}_" if self.project else ""
        names = set()
        for mount in mounts:
            if mount["name"] == PERSONAL_VOLUMES_ROOT:
                names.add(mount.get("folder", "").partition("/")[0])
            else:
                names.add(prefix + mount["name"])
        return names

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Convert API errors into CommandError, with the option names of `deploy`."""
        with self.context.scope(cleanup=False), job_body.errors_with_option_names():
            yield

    def send(self, *, plan: bool = False) -> ServiceDocument:
        """Send the request, and return the service's status or plan. Raises ApiProblem."""
        agents = connect.agents()
        query = {"shared": 1 if self.context.params["shared_volumes"] else None, "owner": self.owner}
        send = agents.deploy_service if self.is_whole else agents.update_service
        response: ServiceDocument = send(self.name, self.body, **query, plan=1 if plan else None).json()
        return response

    def copy_folders(self, planned: Mapping[str, str], *, validate: bool) -> None:
        """Copy the service's local directories. `planned` has the nodes that were chosen for new volumes."""
        given = self.context.params
        check = partial(self.send, plan=True) if validate and not self.service.runs_once else None
        with self.errors(), transfer_progress("uploading") as progress:
            for path, archive in self.archives.items():
                upload_archive(connect.agents(), archive, progress, path)
        with self.errors():
            compose_volumes.copy_folders(
                self.body,
                once=given["folders"],
                always=given["read_only_folders"],
                project=self.project,
                validate=check,
                planned=planned,
            )

    def apply(self) -> None:
        """Deploy the service on its own, and wait for it."""
        if self.service.runs_once:
            memo: Memo = {}
            with self.errors():
                for step in (RunOnce(self.name, self.service.as_job(), owner=self.owner), AwaitJob(self.name)):
                    evaluate(perform(step, memo), has_responded=True)
            return
        with self.errors():
            status = self.send()
        if not self.project and status["name"] != self.name:
            text = f"{self.name} is short for {status['name']}, so this updates that service of a Compose project"
            print_warning(as_advice(f"{text}. To create a separate service, use another name."))
        output.print_warnings(status)
        wait_for_service(status, self.owner, detach=self.context.params["detach"], as_json=self.as_json)


def deploy_project(
    deployments: Sequence[Deployment], *, plan: bool = False, recreated: Collection[str] = (), **fields: Any
) -> None:
    """Deploy services as one operation, or only print the plan. `fields` are further fields of `ProjectBody`."""
    first = deployments[0]
    given = deployments[0].context.params
    services = [
        msgspec.structs.replace(deployment.service, force_recreate=deployment.name in recreated)
        for deployment in deployments
    ]
    body = ProjectBody(services, detach=given["detach"], shared_volumes=given["shared_volumes"], **fields)
    request = partial(API.deploy_project, first.project, msgspec.to_builtins(body), owner=first.owner)
    TERMINAL.changes_nothing = plan
    with _naming_the_service(deployments):
        # A refused deployment must not leave copies of directories behind.
        if plan or any(deployment.has_folders for deployment in deployments):
            checked = msgspec.convert(evaluate(call(request(plan=1))), ProjectPlan)
            if plan:
                _print_project_plan(body, checked)
            if checked.would_fail:
                raise CommandError(f"{' '.join(checked.would_fail)} Nothing was changed.", TASK_FAILED)
            if not plan:
                for deployment in deployments:
                    deployment.copy_folders(checked.volumes, validate=False)
        if not plan:
            operate(request())
    if not (plan or first.as_json or given["detach"]):
        lab_urls.print_project_urls(first.project, {deployment.name for deployment in deployments}, first.owner)


@contextmanager
def _naming_the_service(deployments: Sequence[Deployment]) -> Iterator[None]:
    try:
        yield
    except ApiProblem as problem:
        name = problem.document.get("service")
        if name is None:
            raise
        try:
            with deployments[0].errors():
                raise
        except CommandError as error:
            raise CommandError(f"Cannot deploy {name}: {str(error).rstrip('.')}. Nothing was changed.") from None


def _print_project_plan(body: ProjectBody, plan: ProjectPlan) -> None:
    for service in body.services:
        output.print_warnings(plan.services[service.name])
        if service.runs_once:
            print(f"{service.name}:\n  run once as a job")
        else:
            print(plan_text(service.name, plan.services[service.name]))
    for name, node in plan.volumes.items():
        print(printable(f"volume {name}: create on {node}"))


def report_plan(plan: ServiceDocument, *, as_json: bool) -> None:
    """Print a deployment plan. Raises CommandError if the deployment would fail."""
    name = plan["name"]
    if as_json:
        output.print_json(plan)
    else:
        print(plan_text(name, plan))
    if reason := plan.get("would_fail"):
        raise CommandError(
            f"Deployment of version {plan['version']} of {name} would fail: {printable(reason)}", TASK_FAILED
        )


def plan_text(name: str, plan: ServiceDocument) -> str:
    """Format a deployment plan, with the service's name followed by one line per instance."""
    lines = [f"changes: {', '.join(plan['changes'])}"] if plan["changes"] else []
    for instance in plan["instances"]:
        replacement = f" with version {plan['version']}" if instance["action"] == "replace" else ""
        where = f" on {instance['node']}" if instance["node"] else ""
        task = f"{instance['job']}.{instance['index']}"
        lines.append(f"{instance['action']} {task}{where}, version {instance['version']}{replacement}")
    if plan["starts"]:
        lines.append(f"start {plan['starts']} of version {plan['version']}")
    if plan["doing"]:
        lines.append(plan["doing"])
    if not lines:
        return printable(f"{name}: no changes")
    return "\n  ".join(map(printable, [f"{name}:", *lines]))

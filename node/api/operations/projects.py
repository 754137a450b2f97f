"""Endpoints for projects, which are groups of services such as those of a Compose file. Each change is an operation."""

import secrets
import time
from itertools import islice

import msgspec
from msgspec.structs import replace
from starlette.responses import Response

from cluster.operations import DEPLOYMENT, ROLLBACK, is_rollback_overtaken
from node.api.framework.parameters import OF_USER, OWNER, YES, Parameter, check_path_name
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.operations.tracking import STARTED, OperationDocument, evaluate, start
from node.api.schema.documents import ServiceDocument
from node.api.schema.job_schema import decode
from node.api.workloads.service_routes import RollBackBody, ServiceBody, documents, owner_and_name
from node.base.errors import ApiProblem, Conflict, InvalidValue, NotFound
from node.operations import projects
from node.operations.project_versions import plan_no_rollback, plan_rollback, recorded
from node.operations.projects import ProjectBody, ProjectPlan, Selection
from scheduler.model.service import Service, ServiceView
from scheduler.services.projects import project_of

_decode_service = msgspec.json.Decoder(ServiceBody).decode
_ALL = Selection()
_TO_PREVIOUS_VERSION = RollBackBody()


class VersionBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The dependencies of the services that were deployed, by their full names.

    `failed` instead records that a deployment has failed in the client, for example in a build.
    """

    depends_on: dict[str, list[str]] = {}
    failed: bool = False


class ProjectVersionDocument(msgspec.Struct, frozen=True):
    """A stored version of a project. `services` has the version of each service."""

    number: int
    unix_s: float
    services: dict[str, int]


class ProjectDocument(msgspec.Struct, frozen=True):
    """A project. `version` is null if its services differ from all stored versions, as after a failed deployment."""

    name: str
    owner: str
    version: int | None
    versions: list[ProjectVersionDocument]
    services: list[ServiceDocument]
    last_deployment_failed: bool = False


@route("GET /v1/projects", OWNER)
async def list_projects(context: RequestContext) -> list[ProjectDocument]:
    """List projects with their services. Operators see those of all users."""
    owner = context.owner_filter()
    if owner is None:
        return []
    views_by_project = _by_project(context, owner)
    all_views = [view for views in views_by_project.values() for view in views]
    service_documents = iter(await documents(context, all_views, owner))
    project_documents = []
    for (project_owner, name), views in views_by_project.items():
        services = list(islice(service_documents, len(views)))
        project_documents.append(_document(context, project_owner, name, views, services))
    return project_documents


@route("GET /v1/projects/{name}", OF_USER)
async def show(context: RequestContext) -> ProjectDocument:
    """Show a project with its services and stored versions."""
    owner, name = owner_and_name(context)
    views = _required_views(context)
    return _document(context, owner, name, views, await documents(context, views, owner))


@route(
    "PUT /v1/projects/{name}",
    OF_USER,
    Parameter("plan", YES, "report what would happen, without changing anything"),
    responses=(*STARTED, ResponseType(ProjectPlan)),
    body_scale=8,
    status=202,
)
async def apply(context: RequestContext, body: ProjectBody) -> OperationDocument | Response:
    """Check all services of a project, and then deploy them in order. If any would be refused, nothing changes."""
    owner, name = owner_and_name(context)
    if body.rollback_on_failure and body.detach:
        raise InvalidValue("detach", True, "Omit it, because a rollback on failure must wait for the services.")
    if len({service.name for service in body.services}) < len(body.services):
        raise InvalidValue("services", [service.name for service in body.services], "List each service only once.")
    for number, service in enumerate(body.services):
        check_path_name(f"services[{number}].name", service.name)
        _check_definition(f"services[{number}].definition", service.definition, name)
    body = replace(
        body,
        services=[replace(service, definition=service.definition | {"project": name}) for service in body.services],
    )
    has_nat = context.services.admission.uses_nat and len(context.services.hosts.statuses()) > 1
    if context.flag("plan"):
        plan = await evaluate(context, projects.check_project(owner, body, has_nat=has_nat))
        return Response(msgspec.json.encode(plan), media_type="application/json")
    planning = projects.plan_deployment(name, owner, body, secrets.token_hex(8), has_nat=has_nat)
    try:
        return await start(context, DEPLOYMENT, name, planning)
    except ApiProblem, Conflict:
        await context.services.operations.record_failure(owner, name)
        raise


def _check_definition(field: str, definition: dict[str, object], project: str) -> None:
    try:
        service = decode(_decode_service, msgspec.json.encode(definition), ServiceBody)
    except InvalidValue as error:
        raise InvalidValue(f"{field}.{error.field}", error.value, error.expected) from None
    if service.project not in ("", project):
        raise InvalidValue(f"{field}.project", service.project, "Omit the field, because the path names the project.")


@route("POST /v1/projects/{name}/stop", OF_USER, status=202)
async def stop(context: RequestContext, body: Selection = _ALL) -> OperationDocument:
    """Stop services of a project, each before those that it depends on."""
    owner, name = owner_and_name(context)
    return await start(context, "stop", name, projects.plan_stop(name, owner, _completed(context, body)))


@route("POST /v1/projects/{name}/start", OF_USER, status=202)
async def start_project(context: RequestContext, body: Selection = _ALL) -> OperationDocument:
    """Start stopped services of a project, each after those that it depends on."""
    owner, name = owner_and_name(context)
    return await start(context, "start", name, projects.plan_start(name, owner, _completed(context, body)))


@route("POST /v1/projects/{name}/remove", OF_USER, status=202)
async def remove(context: RequestContext, body: Selection = _ALL) -> OperationDocument:
    """Stop and remove services of a project, and then delete the listed volumes."""
    owner, name = owner_and_name(context)
    return await start(context, "removal", name, projects.plan_removal(name, owner, _completed(context, body)))


@route("POST /v1/projects/{name}/rollback", OF_USER, status=202)
async def roll_back(context: RequestContext, body: RollBackBody = _TO_PREVIOUS_VERSION) -> OperationDocument:
    """Return all services of a project to a stored version. Services that were added since are removed."""
    (owner, name) = owner_and_name(context)
    services = _services(_required_views(context))
    stored = context.services.operations.projects.get(f"{owner}/{name}")
    history = context.services.operations.of_project(owner, name)
    if not body.version and is_rollback_overtaken(history, time.time()):
        return await start(context, ROLLBACK, name, plan_no_rollback(name))
    if stored is not None and any(operation.kind == DEPLOYMENT and not operation.is_finished for operation in history):
        stored = replace(stored, has_failed=True)  # The rollback cancels that deployment.
    return await start(context, ROLLBACK, name, plan_rollback(name, owner, stored, services, body.version))


@route("POST /v1/projects/{name}/versions", OF_USER)
async def record(context: RequestContext, body: VersionBody) -> ProjectDocument:
    """Store the current versions of a project's services as a version of the project. Each deployment does this."""
    owner, name = owner_and_name(context)
    views = _by_project(context, owner).get((owner, name), [])
    if body.failed:
        await context.services.operations.record_failure(owner, name)
    else:
        await context.services.operations.projects.update(
            f"{owner}/{name}", lambda stored: recorded(stored, _services(views), body.depends_on, time.time())
        )
    return _document(context, owner, name, views, await documents(context, views, owner))


def _completed(context: RequestContext, body: Selection) -> Selection:
    """Return a selection with the defaults from the project's newest version."""
    if body.services is None and not body.volumes:
        _required_views(context)  # raises NotFound for an unknown project
    stored = context.services.operations.projects.get("/".join(owner_and_name(context)))
    if stored is None:
        return body
    newest = stored.versions[-1]
    replicas = {name: member.replicas for name, member in newest.members.items()}
    for view in context.services.services.all_of(context.owner_named()):
        if view.service.stopped_replicas:
            replicas[view.service.name] = view.service.stopped_replicas
    replicas |= body.replicas or {}
    return replace(body, depends_on=newest.depends_on | (body.depends_on or {}), replicas=replicas)


def _by_project(context: RequestContext, owner: str) -> dict[tuple[str, str], list[ServiceView]]:
    views: dict[tuple[str, str], list[ServiceView]] = {}
    for view in context.services.services.all_of(owner):
        if project := project_of(view.service):
            views.setdefault((view.service.owner, project), []).append(view)
    return views


def _required_views(context: RequestContext) -> list[ServiceView]:
    owner, name = owner_and_name(context)
    views = _by_project(context, owner).get((owner, name))
    if views is None:
        raise NotFound(f"Project {name} has no services. Run `fofoca compose ls`.", code="unknown-project")
    return views


def _services(views: list[ServiceView]) -> dict[str, Service]:
    return {view.service.name: view.service for view in views}


def _document(
    context: RequestContext, owner: str, name: str, views: list[ServiceView], services: list[ServiceDocument]
) -> ProjectDocument:
    stored = context.services.operations.projects.get(f"{owner}/{name}")
    versions = stored.versions if stored is not None else ()
    current = max((version.number for version in versions if version.is_current(_services(views))), default=None)
    version_documents = []
    for version in versions:
        members = {key: member.version for key, member in version.members.items()}
        version_documents.append(ProjectVersionDocument(version.number, version.unix_s, members))
    return ProjectDocument(
        name,
        owner,
        current,
        version_documents,
        services,
        last_deployment_failed=stored is not None and stored.has_failed,
    )

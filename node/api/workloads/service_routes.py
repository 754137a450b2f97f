"""Endpoints to deploy, show, scale, restart, roll back and remove services.

Any node accepts these requests. It forwards them to the service's controller when possible, because only the controller
has the current plan. Users manage their own services. Operators select another user's service with `owner`.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import msgspec
import trio
from starlette.responses import Response

from fofoca.routes import API
from node.api.framework.forward import at_controller, forward_to_each
from node.api.framework.parameters import OF_USER, OWNER, PINS, WAIT, YES, Parameter
from node.api.framework.request import RequestContext
from node.api.framework.routes import ResponseType, route
from node.api.jobs.admission import Work, admit
from node.api.jobs.admission_context import Submitter
from node.api.jobs.plain_processes import has_no_containers, host_addresses
from node.api.schema.documents import InstanceDocument, ServiceDocument, ServiceVersionDocument
from node.api.schema.job_schema import JobBody, job_spec
from node.api.schema.partial_spec import changed_spec, fields_of
from node.api.schema.render import to_document
from node.api.schema.service_definition import definition
from node.base.errors import InvalidValue
from node.images.reference import join_stack
from node.images.tag_lookup import TagLookup
from node.operations.service_status import describe
from scheduler.core.rollout import RolloutInstance
from scheduler.model.events import RemoveService, RollBackService, ScaleService
from scheduler.model.formatting import abbreviate_list
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.job_warning import (
    as_cost,
    warning_fields,
)
from scheduler.model.risk import RiskRefused
from scheduler.model.service import (
    REPLICAS_MAX,
    InstanceView,
    Service,
    ServiceState,
    ServiceView,
    check_no_time_limit,
    service_key,
)
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT
from scheduler.model.system_container import root_volume_name
from scheduler.model.used_options import require_version
from scheduler.services.monitoring import is_paused
from scheduler.services.progress import conflicting_versions, stops_first
from scheduler.services.projects import project_of
from scheduler.services.requests import replicas_after_deployment
from scheduler.services.shared_volumes import shared_volume_risks
from scheduler.settings.change import Change, Source, service_change

NAME_LENGTH_MAX = 100
NAMED_MAX = 10
PLANNED_SERVICES_MAX = 1_000


class ServiceBody(JobBody, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A job body with replica settings. A null setting keeps its current value."""

    kind: JobKind = JobKind.SERVICE
    replicas: int | None = None
    at_once: int | None = None
    submitter: Submitter | None = None


class ScaleBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The desired number of instances of a service."""

    replicas: int


class RollBackBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The version to roll back to, or 0 for the previous version."""

    version: int = 0


class VolumePlanBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The services whose user volumes are placed together."""

    services: list[ServiceBody]


class VolumePlanDocument(msgspec.Struct, frozen=True):
    """The node of each new user volume, by the volume's name."""

    nodes: dict[str, str]


_TO_PREVIOUS_VERSION = RollBackBody()
_PLAN = Parameter("plan", YES, "report what would happen, without changing anything")
_LIKE = Parameter("like", "string", "a system container whose definition a new one inherits")
_SHARED = Parameter("shared", YES, "accept that several instances or services write to the same user volume")


@route("GET /v1/services", OWNER)
async def list_services(context: RequestContext) -> list[ServiceDocument]:
    """List the services of the caller or of `owner`. Operators see all services."""
    owner = context.owner_filter()
    if owner is None:
        return []
    views = context.services.services.all_of(owner)
    if context.forwarded:
        views = [view for view in views if view.service.keeper == context.services.node]
    return await documents(context, views, owner)


async def documents(context: RequestContext, views: Sequence[ServiceView], owner: str) -> list[ServiceDocument]:
    """Return the documents of services of `owner`, or of any user if `owner` is empty.

    Only a service's controller has its pending instances and their reasons, so it is queried unless all are ready.
    """
    services = context.services
    by_key = {view.service.key: document(context, _mark_suspect_nodes(context, view)) for view in views}
    controllers = {view.service.keeper for view in views if view.state is not ServiceState.HEALTHY} - {services.node}
    reachable = [node for node in sorted(controllers) if services.homes.status(node).state == "alive"]
    if reachable:
        responses = await forward_to_each(context, reachable, get=API.list_services(owner=owner or None).target)
        for node, response in responses.values.items():
            for service in msgspec.json.decode(response.body, type=list[ServiceDocument]):
                key = service_key(service.owner, service.name)
                if service.keeper == node and key in by_key:
                    by_key[key] = _described(service)
    return list(by_key.values())


@route(
    "GET /v1/services/{name}",
    OF_USER,
    Parameter(
        "revision", "integer", "the last revision that the caller has seen. The response waits for a newer one", 1 << 62
    ),
    WAIT,
    responses=(ResponseType(ServiceDocument),),
)
async def show(context: RequestContext) -> Any:
    """Show a service. With `wait_s`, respond when the service has changed since `revision` or the time expires."""
    wait_s = context.wait_s()
    services = context.services.services
    key = _key(context)
    revision = context.integer("revision")

    async def handle_locally() -> ServiceDocument:
        if not wait_s:
            view = _mark_suspect_nodes(context, services.show(key))
            spec = view.service.spec_of(view.service.version) or view.service.versions[-1].spec
            return msgspec.structs.replace(
                document(context, view),
                definition=definition(view.service, spec),
                stop_first_versions=_stop_first_versions(view),
            )
        with context.services.long_polls.by(context.principal.name):
            view = await services.wait(key, revision, wait_s)
            return document(context, _mark_suspect_nodes(context, view))

    response = await at_controller(context, key, handle_locally, wait_s, local_fallback=True)
    may_be_from_0_10 = isinstance(response, Response) and not context.services.jobs.machine.version.allows(11)
    if may_be_from_0_10 and response.status_code == 200:
        return _described(msgspec.json.decode(response.body, type=ServiceDocument))
    return response


@route("GET /v1/services/{name}/versions", OF_USER)
async def list_versions(context: RequestContext) -> list[ServiceVersionDocument]:
    """List the stored versions of a service with their definitions, oldest first."""
    service = context.services.services.show(_key(context)).service
    versions = []
    for version in service.versions:
        outcome = "healthy" if version.well else "unproven"
        has_failed_trial = version.on_trial and not version.well
        has_failed_update = version.number == service.version and bool(service.update_failure)
        if version.number == service.failed or has_failed_trial or has_failed_update:
            outcome = "failed"
        version_document = ServiceVersionDocument(
            number=version.number,
            current=version.number == service.version,
            outcome=outcome,
            image_digest=version.spec.image_digest,
            definition=definition(service, version.spec),
        )
        versions.append(version_document)
    return versions


@route("PUT /v1/services/{name}", OF_USER, _PLAN, _SHARED, PINS, responses=(ResponseType(ServiceDocument),))
@route("PATCH /v1/services/{name}", OF_USER, _PLAN, _SHARED, _LIKE, responses=(ResponseType(ServiceDocument),))
async def deploy(context: RequestContext, body: ServiceBody) -> Any:
    """Create or update a service. With `?plan=1`, only report what would happen.

    With PATCH, fields that the body omits keep their values.
    """
    content = await context.body()
    is_plan = context.flag("plan")
    is_patch = context.request.method == "PATCH"
    spec = job_spec(body, prefix="", escaped=b"\\u" in content)
    services = context.services.services
    original_name = context.text("like") if is_patch else ""
    if is_patch and not (spec.project or original_name):
        key = _key(context, spec.image)
    else:
        key = _key_to_deploy(context, spec)
    owner, _, name = key.rpartition("/")
    # `always` is also the default, which falls back to the last known image.
    must_check_tag = (fields_of(content).get("deploy") or {}).get("pull") == "always"
    lookup = TagLookup(context.pins())

    async def commit(specs: list[JobSpec]) -> ServiceView:
        caller = context.principal
        deploy_spec = partial(
            services.deploy,
            owner,
            name,
            specs[0],
            body.replicas,
            body.at_once,
            check_risks=context.check_risks,
            plan=is_plan,
            operator=caller.operator,
            like=original_name,
            retained=_version_in_project(context, key),
            must_check_tag=must_check_tag,
            lookup=lookup,
        )
        return await _with_consent(
            context, key, specs[0], lambda shared: deploy_spec(by=caller.name, shared_volumes=shared)
        )

    async def handle_locally() -> ServiceDocument:
        async with _lock(context, key):
            old = services.spec_of(key) if is_patch else None
            if old is None and original_name:
                old = services.as_clone(service_key(owner, original_name), name)
            requested = changed_spec(old, spec, fields_of(content)) if old is not None else spec
            change = _deployment(context, key, requested, body.replicas)
            if change.old is None:  # A clone inherits what an operator has granted its original.
                change = Change(requested, old)
            change = msgspec.structs.replace(change, is_partial=is_patch)
            view, warnings = await admit(context, Work.SERVICE, change, commit, owner=owner, submitter=body.submitter)
        fields = {"warnings": msgspec.UNSET} | warning_fields([*view.warnings, *warnings])
        if is_plan and lookup.resolved:
            fields["pins"] = join_stack(list(dict.fromkeys(lookup.resolved)))
        return msgspec.structs.replace(document(context, view), would_fail=view.would_fail or msgspec.UNSET, **fields)

    # The controller may run the previous release, which would reject a newer feature as an unknown field.
    require_version(msgspec.structs.replace(spec, kind=JobKind.SERVICE), context.services.jobs.machine.version)
    return await at_controller(context, key, handle_locally)


@route("POST /v1/volume-plans", OF_USER, _PLAN)
async def place_volumes(context: RequestContext, body: VolumePlanBody) -> VolumePlanDocument:
    """Create the new user volumes of several services, so that each service finds all its volumes on one node.

    Responds with 409 if no such placement exists. With `?plan=1`, only report the nodes.
    """
    if len(body.services) > PLANNED_SERVICES_MAX:
        raise InvalidValue("services", len(body.services), f"Specify at most {PLANNED_SERVICES_MAX:,} services.")
    escaped = b"\\u" in await context.body()
    specs = [job_spec(service, "", escaped) for service in body.services]
    owner = context.owner_named()
    is_plan = context.flag("plan")

    async def place(admitted: list[JobSpec]) -> dict[str, str]:
        jobs = context.services.jobs
        pairs = list(zip(admitted, body.services, strict=True))
        for spec, _ in pairs:
            check_no_time_limit(spec)
        deployments = [
            (service_key(owner, spec.name), spec, service_body.replicas)
            for spec, service_body in pairs
            if (service_body.replicas or 0) > 0
        ]
        await jobs.limits.check_services(*deployments)
        return await jobs.place_volumes(owner, admitted, dry_run=is_plan)

    changes = [
        _deployment(context, service_key(owner, spec.name), spec, service.replicas)
        for spec, service in zip(specs, body.services, strict=True)
    ]
    nodes, _ = await admit(context, Work.SERVICE, changes, place, owner=owner, dry_run=True)
    return VolumePlanDocument(nodes)


@route("DELETE /v1/services/{name}", OF_USER, responses=(ResponseType(ServiceDocument, 202),), status=202)
async def remove(context: RequestContext) -> Any:
    """Stop all instances of a service and remove it."""
    key = _key(context)

    async def handle_locally() -> ServiceDocument:
        removed = document(context, await context.services.jobs.request(RemoveService(key, context.principal.name)))
        root = root_volume_name(removed.name)
        if root not in removed.volumes or context.services.volumes.registry.get(removed.owner, root) is None:
            return msgspec.structs.replace(removed, warnings=msgspec.UNSET)
        warning = (
            f"the files of the container {removed.name} remain in the volume {root}, and so do its snapshots. "
            "Delete them with `fofoca volume rm`"
        )
        return msgspec.structs.replace(removed, warnings=[warning])

    return await at_controller(context, key, handle_locally)


@route("POST /v1/services/{name}/scale", OF_USER, _SHARED, responses=(ResponseType(ServiceDocument, 202),), status=202)
async def scale(context: RequestContext, body: ScaleBody) -> Any:
    """Set the number of instances of a service."""
    if not 0 <= body.replicas <= REPLICAS_MAX:
        raise InvalidValue("replicas", body.replicas, f"Use a number from 0 to {REPLICAS_MAX}.")
    jobs = context.services.jobs
    caller_name = context.principal.name

    async def commit(service: Service, spec: JobSpec) -> ServiceView:
        key = service.key
        await jobs.limits.check_services((key, spec, body.replicas))
        return await _with_consent(
            context, key, spec, lambda shared: jobs.request(ScaleService(key, body.replicas, caller_name, shared))
        )

    return await _change(context, partial(_same_version, replicas=body.replicas), commit)


@route("POST /v1/services/{name}/restart", OF_USER, responses=(ResponseType(ServiceDocument, 202),), status=202)
async def restart(context: RequestContext) -> Any:
    """Replace all instances of a service with a rolling update. Its stored secrets are read again."""

    async def commit(service: Service, admitted: JobSpec) -> ServiceView:
        # A key rotation or an automatic rollback may have changed the spec since its admission.
        current = context.services.services.spec_of(service.key) or admitted
        context.check_risks(*await context.services.jobs.unsaved_file_risks(current, current))
        spec, warnings = context.services.jobs.with_current_secrets(service.owner, current)
        view = await _redeploy(context, service.key, spec=spec)
        return msgspec.structs.replace(view, warnings=(*view.warnings, *warnings))

    return await _change(context, _same_version, commit)


async def _redeploy(context: RequestContext, key: str, **event_fields: Any) -> ServiceView:
    """Deploy a resolved spec as a new version. By default, that is the service's current spec."""
    event = context.services.services.restart_event(key, context.principal.name, _version_in_project(context, key))
    event = msgspec.structs.replace(event, request_key=context.request_key, **event_fields)
    view: ServiceView = await context.services.jobs.request(event)
    return view


def _version_in_project(context: RequestContext, key: str) -> int:
    """Return the service's version in the last successful deployment of its project, or 0."""
    services = context.services.services
    operations = context.services.operations
    if operations is None or services.spec_of(key) is None:
        return 0
    service = services.show(key).service
    name = project_of(service)
    project = operations.projects.get(f"{service.owner}/{name}") if name else None
    if project is None:
        return 0
    member = project.versions[-1].members.get(service.name)
    return member.stored_version(service) if member is not None else 0


@route(
    "POST /v1/services/{name}/rollback", OF_USER, _SHARED, responses=(ResponseType(ServiceDocument, 202),), status=202
)
async def roll_back(context: RequestContext, body: RollBackBody = _TO_PREVIOUS_VERSION) -> Any:
    """Roll a service back to the previous version or to a given version."""

    def effect(service: Service) -> Change:
        target = service.spec_of(body.version or service.previous)
        if target is None:  # The scheduler refuses the request, and lists the stored versions.
            return _same_version(service, replicas=0)
        return service_change(service, target, service.replicas, Source.EDIT)

    async def commit(old: Service, admitted: JobSpec) -> ServiceView:
        key = old.key
        new = msgspec.structs.replace(old, version=body.version or old.previous)
        target = new.spec_of(new.version)
        if target is not None:
            await context.services.jobs.limits.check_services((key, admitted, new.replicas))
            if not context.flag("shared"):
                others = context.services.services.machine.service_definitions(old.owner)
                context.check_risks(*shared_volume_risks(old, new, others))
            if admitted != target:  # The policy has lowered a value, and stored versions do not change.
                return await _redeploy(
                    context, key, spec=admitted, replicas=old.replicas, force_restart=False, shared_volumes=True
                )
        view: ServiceView = await context.services.jobs.request(
            RollBackService(key, body.version, context.principal.name, context.request_key)
        )
        return view

    return await _change(context, effect, commit)


def document(context: RequestContext, view: ServiceView) -> ServiceDocument:
    service = view.service
    number = service.version or service.failed
    spec = service.spec_of(number)
    stored_spec = spec or service.versions[-1].spec
    publish = spec.networking.publish if spec is not None else ()
    warnings = list(view.warnings)
    service_fields = {
        name: getattr(service, name) for name in ("name", "owner", "version", "replicas", "at_once", "keeper")
    }
    facts = to_document(
        ServiceDocument,
        view,
        **service_fields,
        address=context.services.services.address_of(service.key),
        ready=sum(instance.ready and instance.version == service.version for instance in view.instances),
        image=spec.image if spec is not None else "",
        command=list(spec.words) if spec is not None else [],
        publish=[port.text for port in publish],
        volumes=stored_spec.files.personal_volumes,
        project=stored_spec.project,
        versions=[version.number for version in service.versions],
        previous_version=service.previous,
        failed_version=service.failed or None,
        failed_reason=service.why,
        stopped_replicas=service.stopped_replicas or msgspec.UNSET,
        unconfirmed=view.unconfirmed or msgspec.UNSET,
        final_failure=service.final_failure or msgspec.UNSET,
        monitoring=_monitoring(service),
        update_failure=service.update_failure or msgspec.UNSET,
        instances=[_instance(context, instance) for instance in view.instances],
        warnings=warnings or msgspec.UNSET,
    )
    described = _described(facts, is_paused=is_paused(service))
    status = context.services.hosts.status
    silent = [instance.node for instance in view.instances if instance.ready and not status(instance.node).is_running]
    if not (silent and described.readiness):
        return described
    note = f"{len(silent)} unconfirmed on {abbreviate_list(sorted(set(silent)), NAMED_MAX)}"
    words = "unconfirmed" if described.status == "healthy" else described.status
    return msgspec.structs.replace(described, status=words, readiness=f"{described.readiness}, {note}")


def _described(service: ServiceDocument, *, is_paused: bool = False) -> ServiceDocument:
    """Add the words for a service's state, unless its controller has. A controller of release 0.10 does not."""
    if service.status:
        return service
    return msgspec.structs.replace(service, **describe(msgspec.to_builtins(service), is_paused=is_paused))


def _stop_first_versions(view: ServiceView) -> list[int]:
    """Apply the controller's rules to each stored version, as if it had just been deployed again."""
    service = view.service
    instances = [RolloutInstance(each.job, each.version, each.ready, each.node) for each in view.instances]
    number = max(version.number for version in service.versions) + 1
    found = []
    for version in service.versions:
        versions = (*service.versions, msgspec.structs.replace(version, number=number))
        planned = msgspec.structs.replace(service, version=number, versions=versions)
        if stops_first(planned, instances) or conflicting_versions(planned, instances):
            found.append(version.number)
    return found


def _monitoring(service: Service) -> str | msgspec.UnsetType:
    if not service.replicas or (service.version == service.proven and not service.has_trial):
        return msgspec.UNSET
    return "awaited" if service.awaits_proof else "background"


def _instance(context: RequestContext, view: InstanceView) -> InstanceDocument:
    """Convert an instance view to its document.

    A plain process has no address of its own, so its host's address is used.
    """
    services = context.services
    addresses = list(view.addresses)
    if not addresses and view.state is State.RUNNING and has_no_containers(services, view.node):
        addresses = host_addresses(services, view.node)
    return to_document(InstanceDocument, view, reason=view.why, addresses=addresses)


def _mark_suspect_nodes(context: RequestContext, view: ServiceView) -> ServiceView:
    """Mark the instances on nodes that gossip suspects.

    It takes several seconds until such a node responds or is declared failed.
    """
    status = context.services.hosts.status
    reason = "its node is not responding"
    instances = list(view.instances)
    for index, instance in enumerate(view.instances):
        if status(instance.node).state == "suspect":
            instances[index] = msgspec.structs.replace(instance, why=reason)
    return msgspec.structs.replace(view, instances=tuple(instances))


def _lock(context: RequestContext, key: str) -> trio.Lock:
    """Return the lock that keeps other requests from changing a service between admission and commit."""
    return context.services.merge_locks.setdefault(f"service {key}", trio.Lock())


def _deployment(context: RequestContext, key: str, spec: JobSpec, replicas: int | None) -> Change:
    services = context.services.services
    service = services.machine.service_definition(key)
    return service_change(service, spec, replicas_after_deployment(service, spec, replicas), Source.DEFINITION)


def _same_version(service: Service, replicas: int | None = None) -> Change:
    spec = service.spec_of(service.version) or service.versions[-1].spec
    return service_change(service, spec, replicas_after_deployment(service, spec, replicas), Source.STORED)


async def _change(
    context: RequestContext,
    effect: Callable[[Service], Change],
    commit: Callable[[Service, JobSpec], Awaitable[ServiceView]],
) -> Any:
    """Admit a change of an existing service on its controller. `commit` receives the service and the admitted spec."""
    key = _key(context)

    async def handle_locally() -> ServiceDocument:
        async with _lock(context, key):
            view = context.services.services.show(key)
            service = view.service
            if context.request_key in service.request_keys:
                return document(context, view)
            change = effect(service)
            view, warnings = await admit(
                context, Work.SERVICE, change, lambda specs: commit(service, specs[0]), owner=service.owner
            )
        return document(context, msgspec.structs.replace(view, warnings=(*view.warnings, *map(str, warnings))))

    return await at_controller(context, key, handle_locally)


async def _with_consent(
    context: RequestContext, key: str, spec: JobSpec | None, change: Callable[[bool], Awaitable[ServiceView]]
) -> ServiceView:
    """Make a change, whose argument allows shared volumes. If it needs that, check the risk and repeat the change.

    Changes that mount the same volume take turns on this node. Without high availability, a change that was
    made on another node at the same time can be reported only afterwards.
    """
    services = context.services.services
    owner = key.rpartition("/")[0]
    mounts = spec.files.volumes if spec is not None else ()
    # A request's volume names are not resolved yet, and those of a stored spec are.
    volume_names = set()
    for mount in mounts:
        if mount.name == PERSONAL_VOLUMES_ROOT:
            volume_names.add(mount.folder.partition("/")[0])
        else:
            volume_names.add(mount.name)
    async with AsyncExitStack() as locks:
        for volume in sorted(volume_names):
            lock = context.services.merge_locks.setdefault(f"volume {owner}/{volume}", trio.Lock())
            await locks.enter_async_context(lock)
        old = services.machine.service_definition(key)
        try:
            view = await change(context.flag("shared"))
        except RiskRefused as error:
            context.check_risks(*error.risks)
            return await change(True)
    if mounts and not context.flag("shared"):
        risks = shared_volume_risks(old, view.service, services.machine.service_definitions(owner))
        context.warnings += [as_cost(risk.danger, risk.code) for risk in risks]
    return view


def _key(context: RequestContext, image: str = "") -> str:
    """Return the key of the service in the path. Only operators may refer to another user's service.

    If `image` is given, a short name matches a project's service only if that service runs the image.
    """
    owner, name = owner_and_name(context)
    if context.forwarded:
        matches = [name]
    else:
        matches = context.services.services.machine.matching_service_names(owner, name, image)
    if len(matches) > 1:
        raise InvalidValue(
            "name", name, f"The name is ambiguous. Include the project: {abbreviate_list(matches, NAMED_MAX)}."
        )
    return service_key(owner, matches[0] if matches else name)


def _key_to_deploy(context: RequestContext, spec: JobSpec) -> str:
    """Return the key of the service to deploy, in the project given by its labels."""
    owner, name = owner_and_name(context)
    if not context.forwarded:
        name = context.services.services.machine.service_to_deploy(owner, name, spec)
    return service_key(owner, name)


def owner_and_name(context: RequestContext) -> tuple[str, str]:
    return context.owner_named(), context.path("name")[:NAME_LENGTH_MAX]

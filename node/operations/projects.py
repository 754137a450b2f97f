"""Plan the operations on projects, whose services are checked together and change in dependency order."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from graphlib import CycleError, TopologicalSorter
from typing import Annotated, Literal

import msgspec

from cluster.operations import When
from fofoca.documents import ServiceDocument
from fofoca.routes import API
from node.base.errors import KEEP_IMAGE, UNCHECKED_TAG, ApiProblem
from node.operations.deployment_undo import NoteServices, RestoreServices
from node.operations.program import (
    FAILED,
    Definition,
    Memo,
    Plan,
    Program,
    Step,
    call,
    problem,
    reworded,
    user_name,
)
from node.operations.services import AwaitJob, AwaitServices, Deploy, RemoveService, RunOnce, Scale
from node.operations.volumes import DeleteVolume, check_deletion, volumes_of
from scheduler.model.formatting import did_you_mean
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.services.projects import qualified_name

SERVICES_MAX = 1_000
Dependencies = Mapping[str, Sequence[str]]


class ProjectService(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A service of a project.

    `name` is its short name, and `definition` is the body of `PUT /v1/services/{name}`. `depends_on` names the services
    that stop after it. `awaited` is the state that it must reach before the following services are deployed. A service
    that must complete runs as a job, by default with its full name. `force_recreate` replaces its instances even if
    nothing has changed.
    """

    name: str
    definition: Definition
    depends_on: list[str] = []
    awaited: Literal["", "service_started", "service_healthy", "service_completed_successfully"] = ""
    job_name: str = ""
    force_recreate: bool = False

    @property
    def runs_once(self) -> bool:
        return self.awaited == "service_completed_successfully"

    @property
    def image(self) -> str:
        """The image's name without the default tag."""
        return str(self.definition.get("image", "")).removesuffix(":latest")

    @property
    def ports(self) -> dict[tuple[int, str], Definition]:
        """The published ports, by the port on the nodes and the protocol."""
        published = self.definition.get("networking", {}).get("publish", ())
        return {(port.get("host_port") or port["port"], port.get("protocol", "tcp")): port for port in published}

    def as_job(self) -> Definition:
        """Return the body of a job that runs the service's command once."""
        body = {key: value for key, value in self.definition.items() if key not in ("replicas", "at_once", "deploy")}
        if "networking" in body:
            body["networking"] = {key: value for key, value in body["networking"].items() if key != "publish"}
        return body | {"name": self.job_name or qualified_name(body.get("project", ""), self.name)}


class ProjectBody(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """The services to deploy, in order.

    The project's other services are unchanged, unless `remove` has their full names.

    With `detach`, the operation does not wait for services on which no other depends. `shared_volumes` accepts
    several writers of one volume. `require_nodes` refuses a service that no node could run. With
    `rollback_on_failure`, the deployment lasts until the new versions are proved, and a failure returns the services to
    their state at its start.
    """

    services: Annotated[list[ProjectService], msgspec.Meta(min_length=1, max_length=SERVICES_MAX)]
    remove: list[str] = []
    detach: bool = False
    shared_volumes: bool = False
    require_nodes: bool = True
    rollback_on_failure: bool = False


class ProjectPlan(msgspec.Struct, frozen=True):
    """The effect of a deployment.

    `services` has the plan of each service by its short name, and `volumes` has the node of each new volume that
    services share. `would_fail` lists the deployments that cannot succeed.
    """

    services: dict[str, ServiceDocument]
    volumes: dict[str, str]
    would_fail: list[str]


class Selection(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Some services of a project by their full names, or by default all.

    `depends_on` overrides the stored dependencies, and `replicas` the stored numbers of instances for a start.
    `shared_volumes` accepts several writers of one volume. A removal also deletes `volumes`, even if other workloads
    mount them (`force`) or their node is permanently gone (`lost`).
    """

    services: list[str] | None = None
    depends_on: dict[str, list[str]] | None = None
    replicas: dict[str, int] | None = None
    shared_volumes: bool = False
    volumes: list[str] = []
    force: bool = False
    lost: bool = False


class PlaceVolumes(Step, frozen=True):
    """Create the new volumes of several services, so that each service finds all its volumes on one node."""

    bodies: list[Definition]

    @property
    def title(self) -> str:
        return "create the volumes"

    def perform(self, memo: Memo) -> Program[None]:
        yield API.post_volume_plans({"services": self.bodies}, owner=self.owner)


class RecordProject(Step, frozen=True):
    """Store the current versions of a project's services as a version of the project."""

    project: str
    depends_on: dict[str, list[str]]

    @property
    def title(self) -> str:
        return "record the version"

    def perform(self, memo: Memo) -> Program[None]:
        yield API.record_project_version(self.project, {"depends_on": self.depends_on}, owner=self.owner)


def check_project(owner: str | None, body: ProjectBody, *, has_nat: bool = False) -> Program[ProjectPlan]:
    """Check all services against the cluster without changing anything. Raises ApiProblem with the member `service`.

    `has_nat` means that the cluster has several nodes in `nat` mode.
    """
    _check_distinct_ports(body.services)
    plans: dict[str, ServiceDocument] = {}
    replaced = set(body.remove)
    bodies = []
    pins_by_image: dict[str, str] = {}
    for service in body.services:
        pins = pins_by_image.get(service.image)
        try:
            plan = plans[service.name] = yield from _check_service(service, owner, replaced, body.shared_volumes, pins)
        except ApiProblem as error:
            raise reworded(error, str(error), service=service.name) from None
        if "pins" in plan and not _tag_warnings(plan):
            pins_by_image[service.image] = plan["pins"]
        if service.force_recreate and any(instance["action"] == "keep" for instance in plan["instances"]):
            plan["instances"] = [
                {**instance, "action": instance["action"].replace("keep", "replace")} for instance in plan["instances"]
            ]
            plan["version"] = max(plan["failed_version"] or 0, *plan["versions"]) + 1
        if has_nat and (unreachable := _nat_warnings(service, body)):
            plan["warnings"] = [*plan.get("warnings", ()), *unreachable]
        replaced.add(plan["name"])
        service_fields = {} if service.runs_once else {"name": plan["name"], "replicas": plan["replicas"]}
        bodies.append(service.as_job() | service_fields)
    failures = [
        f"Deployment of version {plan['version']} of {name} would fail: {plan['would_fail'].rstrip('.')}."
        for name, plan in plans.items()
        if body.require_nodes and plan.get("would_fail")
    ]
    if failures or len(bodies) == 1:
        return ProjectPlan(plans, volumes={}, would_fail=failures)
    placed = yield from call(API.post_volume_plans({"services": bodies}, owner=owner, plan=1))
    return ProjectPlan(plans, volumes=placed["nodes"], would_fail=[])


def _nat_warnings(service: ProjectService, body: ProjectBody) -> tuple[WarningText, ...]:
    """Return a warning if the services that depend on `service` may run on nodes that cannot reach it in `nat` mode."""
    definition = service.definition
    is_published = any(not (port.get("local") or port.get("loopback")) for port in service.ports.values())
    has_own_network = definition.get("network") not in ("host", "none")
    is_on_every_node = definition.get("deploy", {}).get("is_global")
    pins = {rule for rule in map(str, definition.get("constraints", ())) if re.fullmatch("node=[^,]+", rule)}
    dependents = (other for other in body.services if service.name in other.depends_on)
    clients = [other.name for other in dependents if pins.isdisjoint(map(str, other.definition.get("constraints", ())))]
    if not clients or is_published or service.runs_once or is_on_every_node or not has_own_network:
        return ()
    text = (
        f"{', '.join(clients)} cannot reach {service.name} from another node, because network.mode is nat. Publish the "
        f"port of {service.name} with `ports`, place these services on one node with the constraint "
        "`node.hostname == NODE`, or ask an operator for routed mode"
    )
    return (as_advice(text),)


def _tag_warnings(plan: ServiceDocument) -> tuple[WarningText, ...]:
    return tuple(as_advice(text) for text in plan.get("warnings", ()) if text.startswith(UNCHECKED_TAG))


def _planned_pins(service: ProjectService, body: ProjectBody, plans: Mapping[str, ServiceDocument]) -> str | None:
    """Return the digests that a service is deployed with, so that a tag that moves later has no effect.

    If the tag could not be checked, a running service keeps its image, and the others with that tag use the same one.
    """
    plan = plans[service.name]
    if "pins" not in plan or not _tag_warnings(plan):
        return plan.get("pins")
    if plan["instances"]:
        return KEEP_IMAGE
    siblings = (plans[other.name] for other in body.services if other.image == service.image)
    return next((other["pins"] for other in siblings if other["instances"] and "pins" in other), plan["pins"])


def require_feasible(plan: ProjectPlan) -> None:
    if plan.would_fail:
        raise problem(f"{' '.join(plan.would_fail)} Nothing was changed.", FAILED)


def _check_service(
    service: ProjectService, owner: str | None, replaced: Collection[str], shared: bool, pins: str | None
) -> Program[ServiceDocument]:
    """Return the plan of one service. It may take over ports from the services in `replaced`, which change first."""
    query = {"shared": 1 if shared else None, "owner": owner, "plan": 1, "pins": pins}
    body = service.as_job() if service.runs_once else service.definition
    if service.runs_once and service.definition.get("deploy", {}).get("pull") == "always":
        body["deploy"] = {"pull": "always"}
    try:
        return (yield from call(API.deploy_service(service.name, body, **query)))
    except ApiProblem as error:
        if error.status != 409 or service.runs_once or not (service.ports and replaced):
            raise
    existing_services = yield from call(API.list_services(owner=owner))
    freed_ports = {port for other in existing_services if other["name"] in replaced for port in _ports_of(other)}
    networking = body["networking"] | {
        "publish": [port for key, port in service.ports.items() if key not in freed_ports]
    }
    return (yield from call(API.deploy_service(service.name, body | {"networking": networking}, **query)))


def _ports_of(service: ServiceDocument) -> set[tuple[int, str]]:
    ports = set()
    for text in service["publish"]:
        host_port, _, _ = text.partition(":")
        protocol = "udp" if "/udp" in text else "tcp"
        ports.add((int(host_port), protocol))
    return ports


def _check_distinct_ports(services: Iterable[ProjectService]) -> None:
    publishers: dict[tuple[int, str], str] = {}
    for service in services:
        if not service.runs_once:
            for port, protocol in service.ports:
                first = publishers.setdefault((port, protocol), service.name)
                if first != service.name:
                    raise problem(
                        f"The services {first} and {service.name} both publish port {port}/{protocol}. "
                        "Change one of them. Nothing was changed."
                    )


def plan_deployment(
    project: str, owner: str | None, body: ProjectBody, key: str = "", *, has_nat: bool = False
) -> Program[Plan]:
    """Plan a deployment. `key` must be unique, and keeps a repeated step from running a job twice."""
    checked = yield from check_project(owner, body)
    require_feasible(checked)
    removed = (yield from _select(project, owner, body.remove)) if body.remove else {}
    # A removal cannot be rolled back, so it comes last unless another service needs the ports.
    ports = {port for service in body.services for port in service.ports}
    deferred = [name for name in removed if body.rollback_on_failure and ports.isdisjoint(_ports_of(removed[name]))]
    steps = _scale(dict.fromkeys(removed, 0), owner)
    steps += [RemoveService(name, owner=owner) for name in removed if name not in deferred]
    if checked.volumes:
        steps.append(PlaceVolumes([service.as_job() for service in body.services], owner=owner))
    for service in body.services:
        pins = _planned_pins(service, body, checked.services)
        warnings = _tag_warnings(checked.services[service.name]) if pins or service.runs_once else ()
        if service.runs_once:
            job_key = f"{key}-{len(steps)}" if key else None
            run = RunOnce(service.name, service.as_job(), job_key, warnings, pins, owner=owner)
            steps += [run, AwaitJob(service.name)]
            continue
        warnings += _nat_warnings(service, body) if has_nat else ()
        shared, recreate = body.shared_volumes, service.force_recreate
        steps.append(Deploy(service.name, service.definition, shared, recreate, warnings, pins, owner=owner))
        if service.awaited == "service_healthy" or (service.awaited and not body.detach):
            only_started = service.awaited == "service_started"
            steps.append(AwaitServices((service.name,), only_started, monitored=body.rollback_on_failure, owner=owner))
    full_names = {
        service.name: checked.services[service.name]["name"] for service in body.services if not service.runs_once
    }
    steps.append(AwaitServices(tuple(full_names), detach=body.detach, monitored=body.rollback_on_failure, owner=owner))
    depends_on = {}
    for service in body.services:
        if not service.runs_once:
            dependencies = [full_names.get(other) or qualified_name(project, other) for other in service.depends_on]
            depends_on[full_names[service.name]] = dependencies
    changed = (*removed, *full_names.values())
    if body.rollback_on_failure:
        steps = [NoteServices(changed, owner=owner), *steps, RestoreServices(project, owner=owner, when=When.ERROR)]
    steps += [RemoveService(name, owner=owner) for name in deferred]
    return Plan([*steps, RecordProject(project, depends_on, owner=owner)], changed, project=project)


def plan_stop(project: str, owner: str | None, body: Selection) -> Program[Plan]:
    selected = yield from _select(project, owner, body.services)
    steps = []
    for stage in reversed(stages_of(selected, body.depends_on or {})):
        steps += _scale(dict.fromkeys(stage, 0), owner)
    return Plan(steps, list(selected))


def plan_start(project: str, owner: str | None, body: Selection) -> Program[Plan]:
    selected = yield from _select(project, owner, body.services)
    steps = []
    for stage in stages_of(selected, body.depends_on or {}):
        counts = {name: (body.replicas or {}).get(name, 1) for name in stage if not selected[name]["replicas"]}
        steps += _scale(counts, owner, shared=body.shared_volumes)
    return Plan(steps, list(selected))


def plan_removal(project: str, owner: str | None, body: Selection) -> Program[Plan]:
    selected = yield from _select(project, owner, body.services)
    steps = _removal(stages_of(selected, body.depends_on or {}), owner)
    listed = (yield from volumes_of(owner)) if body.volumes else {}
    for name in body.volumes:
        if name not in listed:
            continue
        is_given_up = body.lost and any(map(listed[name].get, ("missing", "lost", "unreachable")))
        if not is_given_up:
            yield from check_deletion(name, owner, list(selected), force=body.force)
        steps.append(DeleteVolume(name, is_given_up or bool(listed[name].get("missing")), owner=owner))
    if steps:
        steps.append(RecordProject(project, depends_on={}, owner=owner))
    return Plan(steps, list(selected))


def _select(project: str, owner: str | None, names: Sequence[str] | None) -> Program[dict[str, ServiceDocument]]:
    user = yield from user_name(owner)
    listed = yield from call(API.list_services(owner=user))
    services = {service["name"]: service for service in listed if service["project"] == project}
    if names is None:
        return services
    for name in names:
        if name not in services:
            raise problem(f"Project {project} has no service {name!r}.{did_you_mean(name, services)}", "not-found", 404)
    return {name: services[name] for name in names}


def stages_of(names: Collection[str], depends_on: Dependencies) -> list[list[str]]:
    """Group services, so that each group depends only on earlier groups."""
    sorter = TopologicalSorter({**dict.fromkeys(names, ()), **depends_on})
    stages = []
    try:
        sorter.prepare()
    except CycleError:  # Partial deployments of different files can store a cycle.
        return [list(names)]
    while stage := sorter.get_ready():
        sorter.done(*stage)
        stages.append([name for name in stage if name in names])
    return [stage_names for stage_names in stages if stage_names]


def _scale(replicas: Mapping[str, int], owner: str | None, *, shared: bool = False) -> list[Step]:
    steps: list[Step] = [Scale(name, count, shared, owner=owner) for name, count in replicas.items()]
    if not steps:
        return []
    return [*steps, AwaitServices(tuple(replicas), owner=owner)]


def _removal(stages: Sequence[Sequence[str]], owner: str | None) -> list[Step]:
    """Return the steps that stop services, each before those that it depends on, and then remove them."""
    stops = [step for stage in reversed(stages) for step in _scale(dict.fromkeys(stage, 0), owner)]
    return [*stops, *(RemoveService(name, owner=owner) for stage in stages for name in stage)]

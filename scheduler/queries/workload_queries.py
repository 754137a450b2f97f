"""Read-only queries of services, sites and schedules."""

from functools import partial

from scheduler.components import Components
from scheduler.model.service import Instance, service_key
from scheduler.model.site import SiteView
from scheduler.model.task import AllocationId
from scheduler.queries.dependencies import workloads
from scheduler.queries.host_work import stopped_by_drain, writers_on
from scheduler.queries.needed_images import needed_images
from scheduler.queries.rebalance_queries import blocking_services, inventory, queued_demands
from scheduler.services.projects import names_on_shared_network
from scheduler.services.segments import are_separated


class WorkloadQueries:
    """A part of `Queries`."""

    def __init__(self, parts: Components) -> None:
        self._parts = parts
        self.site = parts.sites.view
        self.failing_sites = parts.sites.failing
        self.site_spec = parts.sites.site
        self.controls_site = parts.sites.has
        self.has_site_writer = parts.sites.live_jobs.has_sole_writer
        self.site_home_rival = parts.sites.single_writer.rival_of
        self.site_claims = parts.sites.site_summaries
        self.is_site_offered = parts.sites.is_offered
        self.check_site_adoption = parts.sites.handover.check_adoption
        self.site_controllers = parts.view.site_controllers
        self.service = parts.service_requests.view
        self.services = parts.service_requests.views
        self.matching_service_names = parts.service_requests.matching_names
        self.service_to_deploy = parts.service_requests.name_to_deploy
        self.refused_services = parts.service_requests.refused
        self.service_growth = parts.service_requests.growth
        self.service_definition = parts.services.definitions.get
        self.service_definitions = parts.services.definitions.all
        self.service_keeper = parts.services.definitions.controller_of
        self.can_control_services = parts.services.definitions.can_control
        self.last_known_instances = parts.services.table.last_known
        self.last_announcements = parts.services.table.last_announcements
        self.retain_instances = partial(parts.services.table.restore, local_services=parts.executor.instances.services)
        self.upcoming_images = parts.services.upcoming_images
        self.schedule = parts.schedule_requests.view
        self.schedules = parts.schedule_requests.views
        self.schedule_definition = parts.schedules.definitions.get
        self.schedule_definitions = parts.schedules.definitions.all
        self.workloads = partial(workloads, parts)
        self.needed_images = partial(needed_images, parts)
        self.stopped_by_drain = partial(stopped_by_drain, parts)
        self.writers_on = partial(writers_on, parts)
        self.has_host = parts.view.has_host
        self.inventory = partial(inventory, parts)
        self.queued_demands = partial(queued_demands, parts)
        self.blocking_services = partial(blocking_services, parts)

    def is_host_removed(self, node: str) -> bool:
        return node in self._parts.view.removed

    def serving_instances(self, key: str) -> list[tuple[str, Instance]]:
        """Return the (node, instance) pairs to which this node routes a service's requests."""
        services = self._parts.services
        return services.table.with_last_resort(services.definitions.get(key), services.serving(key))

    def usable_instances(self) -> list[Instance]:
        """Return the instances that may keep their established flows, even if new ones go to other instances."""
        services = self._parts.services
        return [
            instance
            for key in services.table.services()
            if (service := services.definitions.get(key)) is not None
            for node, instance in services.table.of_service(key)
            if instance.is_healthy and not services.table.is_stranded(node, instance, service.version)
        ]

    def are_instances_known(self) -> bool:
        """Return whether this node has received the instances of all services since it started."""
        return self._parts.services.table.settled

    def sites(self, now: float) -> list[SiteView]:
        return [self._parts.sites.view(key, now) for key in self._parts.sites.site_keys()]

    def sites_for_host(self, host: str, now: float) -> list[SiteView]:
        return [self._parts.sites.view(key, now) for key in self._parts.sites.site_keys_for_host(host)]

    def served(self) -> dict[str, list[tuple[str, Instance]]] | None:
        """Return the (node, instance) pairs that serve each service, or None until all instances are known."""
        services = self._parts.services
        if not services.table.settled:
            return None
        return {key: self.serving_instances(key) for key in services.table.services()}

    def service_address_steps(self) -> dict[str, int]:
        """Map each service's key to its `address_step`, which selects another IP address after a collision.

        The keys are ordered from the oldest service to the newest, so that all nodes resolve collisions in the same
        way.
        """
        entries = self._parts.services.definitions.map.entries()
        steps = [(entry.value.born, entry.name, entry.value.address_step) for entry in entries if entry.value]
        return {key: step for _, key, step in sorted(steps)}

    def proven_volume_names(self, key: str) -> set[str]:
        """Return the names of the volumes that a service's latest healthy version mounts, if there is one."""
        service = self._parts.services.definitions.get(key)
        spec = service.spec_of(service.proven) if service is not None else None
        return {volume.name for volume in spec.files.volumes} if spec is not None else set()

    def published_ports(self) -> set[tuple[str, int]]:
        """Return the ports that services publish on every node, including old ports that an instance still serves."""
        specs = (service.spec_of(service.version) for service in self._parts.services.definitions.all())
        declared = {(port.protocol.value, port.host_port) for spec in specs if spec for port in spec.networking.publish}
        instances = (instance for served in (self.served() or {}).values() for _, instance in served)
        return declared | {(port.protocol, port.port) for instance in instances for port in instance.ports}

    def services_named(self, name: str) -> list[tuple[str, list[tuple[str, Instance]]]] | None:
        """Return the owner and the serving (node, instance) pairs of each service with this name.

        Return None until all instances are known.
        """
        if not self._parts.services.table.settled:
            return None
        named = (service for service in self._parts.services.definitions.all() if service.name == name)
        return [(service.owner, self.serving_instances(service.key)) for service in named]

    def resolve_service_name(self, container: str, name: str) -> str:
        """Resolve a service name, as used by a local container, to a service of the container's owner.

        Return "" if the name refers to no service that the container may reach.
        """
        allocation = self._parts.executor.find(AllocationId.parse(container))
        requests = self._parts.service_requests
        if allocation is None:
            return name
        owner = allocation.owner
        project = allocation.spec.project
        if project:
            target = requests.resolve_in_project(owner, name, project)
        else:
            candidates = requests.matching_names(owner, name)
            target = candidates[0] if len(candidates) == 1 else name
        definitions = self._parts.services.definitions
        service = definitions.get(service_key(owner, target))
        spec = service.spec_of(service.version) if service is not None else None
        if target and (spec is None or not are_separated(allocation.spec, spec)):
            return target
        shared = (other for other in definitions.all(owner) if name in names_on_shared_network(other, allocation.spec))
        return min((other.name for other in shared), default="")

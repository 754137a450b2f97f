"""The API's interface to services, both those that this node controls and its view of the others.

It adds the steps that need I/O: resolving image names, checking the host's ports and waking waiting clients.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence

import trio
from msgspec.structs import replace
from trio.lowlevel import ParkingLot

from node.base.errors import UNCHECKED_TAG, Conflict, InvalidValue, NotPermitted
from node.driver.home_service import HomeService
from node.images.tag_lookup import TagLookup
from node.network.listening_ports import listening_ports
from node.volumes.implied import image_change_risks
from scheduler.model.events import DeployService
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import as_advice
from scheduler.model.service import ServiceView, service_key
from scheduler.model.spec.files import ROOT_TARGET
from scheduler.model.spec.networking import Protocol, Publish
from scheduler.model.system_container import root_volume_name


def ingress_hint(spec: JobSpec, published: Publish) -> str:
    """Return a sentence, with a leading space, on how to serve a refused port through the ingress instead."""
    if published.protocol is not Protocol.TCP or published.loopback:
        return ""
    if not spec.project:
        return f" For a web server, use --ingress HOST:{published.port} instead."
    port = published.host_port or published.port
    value = "HOST" if port in (80, 443) else f"{port}=HOST"
    return f" For a web server, `fofoca compose up --ingress {value}` turns the port into an ingress rule."


class ServiceControl:
    """Deploys and queries services.

    `ports` are the ports that users may publish on every node, or None if containers have no network. `closed` returns
    ports that nobody may publish. `address_of` returns a service's stable address by its key. `gateways` are the
    addresses at which this node serves DNS.
    """

    def __init__(
        self,
        home: HomeService,
        ports: Sequence[int] | None,
        closed: Callable[[], Collection[int | None]],
        address_of: Callable[[str], str] = lambda key: "",
        gateways: Sequence[str] = (),
    ) -> None:
        self.machine = home.machine
        self._home = home
        self._ports = ports
        self._closed = closed
        self._gateways = gateways
        self.address_of = address_of
        self._waiting: dict[str, ParkingLot] = defaultdict(ParkingLot)

    async def deploy(
        self,
        owner: str,
        name: str,
        spec: JobSpec,
        replicas: int | None,
        at_once: int | None,
        *,
        check_risks: Callable[..., None],
        plan: bool = False,
        operator: bool = False,
        by: str = "",
        shared_volumes: bool = False,
        like: str = "",
        retained: int = 0,
        must_check_tag: bool = False,
        lookup: TagLookup | None = None,
    ) -> ServiceView:
        """Deploy a service, and return once that is durable. With `plan`, only report what would happen.

        `by` is the user named in events. A clone retains the image and secrets of the container `like`. Raises
        InvalidSpec, InvalidValue, UnknownImage or OperationNotAllowed without changing anything. `check_risks` receives
        the risks that depend on the image, and raises an error to refuse them. With `must_check_tag`, an image
        whose tag cannot be checked raises Conflict.
        """
        publish = tuple(replace(port, host_port=port.host_port or port.port) for port in spec.networking.publish)
        spec = replace(spec, name=name, networking=replace(spec.networking, publish=publish))
        existing = self.spec_of(service_key(owner, like or name))
        lookup = lookup or TagLookup()
        lookup.running = existing.image_digest if existing is not None else ""
        spec = await self._home.resolve_spec(owner, spec, existing, keep_sources=True, lookup=lookup)
        if lookup.unchecked and must_check_tag:
            raise Conflict(
                f"Cannot check the tag of {spec.image}: {lookup.unchecked[0].rstrip('.')}. "
                "To use the last known image, omit --pull always."
            )
        key = service_key(owner, name)
        former = self.spec_of(key)
        replica_count = replicas or 1
        if not replicas and former is not None:
            service = self.show(key).service
            replica_count = service.replicas or service.stopped_replicas
        spec, warnings, risks = await self._home.with_image_volumes(owner, spec, former, replica_count)
        fallback = "the deployed image" if spec.image_digest == lookup.running else "the last known image"
        for reason in lookup.unchecked:
            warnings.append(as_advice(f"{UNCHECKED_TAG} {spec.image}, so {fallback} is used: {reason}"))
        check_risks(*risks, *image_change_risks(former, spec))
        event = DeployService(
            owner=owner,
            name=name,
            spec=spec,
            replicas=replicas,
            at_once=at_once,
            unix_s=time.time(),
            plan=plan,
            by=by,
            operator=operator,
            shared_volumes=shared_volumes,
            retained=retained,
        )
        view = await self._home.deploy(event)
        return replace(view, warnings=(*view.warnings, *warnings))

    def as_clone(self, key: str, name: str) -> JobSpec:
        """Return a container's spec with another root volume, and without its names, MAC address and ports."""
        service = self.show(key).service
        spec = self.spec_of(key)
        if spec is None or not spec.files.root_volume:
            raise InvalidValue("like", service.name, "Use the name of a system container.")
        root = root_volume_name(name)
        mounts = []
        for volume in spec.files.volumes:
            is_root = volume.target == ROOT_TARGET
            mounts.append(replace(volume, folder=root) if is_root else volume)
        networking = replace(spec.networking, hostname=name, mac="", publish=())
        return replace(
            spec,
            files=replace(spec.files, volumes=tuple(mounts)),
            networking=networking,
            deploy=replace(spec.deploy, ingress=()),
        )

    def restart_event(self, key: str, by: str, retained: int = 0) -> DeployService:
        """Return the event that replaces all instances of a service with the same specification.

        May raise UnknownService.
        """
        service = self.show(key).service
        spec = self.spec_of(key)
        assert spec is not None
        return DeployService(
            owner=service.owner,
            name=service.name,
            spec=spec,
            replicas=None,
            at_once=None,
            unix_s=time.time(),
            by=by,
            force_restart=True,
            retained=retained,
        )

    def show(self, key: str) -> ServiceView:
        return self.machine.service(key, trio.current_time())

    def spec_of(self, key: str) -> JobSpec | None:
        """Return a service's current or most recent specification, or None if the service does not exist."""
        service = self.machine.service_definition(key)
        if service is None:
            return None
        return service.spec_of(service.version) or service.versions[-1].spec

    def all_of(self, owner: str) -> Sequence[ServiceView]:
        """Return this node's view of `owner`'s services, or of all services if `owner` is empty."""
        return self.machine.services(owner, trio.current_time())

    async def wait(self, key: str, revision: int, wait_s: float) -> ServiceView:
        """Return a service's status once its revision differs from `revision`, or after `wait_s`."""
        with trio.move_on_after(wait_s):
            while self.show(key).revision == revision:
                await self._waiting[key].park()
        return self.show(key)

    def changed(self, key: str) -> None:
        self._waiting.pop(key, ParkingLot()).unpark_all()

    def check_ports(self, spec: JobSpec, *, operator: bool) -> None:
        """Check that the ports may be published. A published port is taken on every node, even from other programs."""
        publish = spec.networking.publish
        if not publish:
            return
        if self._ports is None:
            expected = (
                "Publishing ports requires container networking, which this node does not have. "
                "Run `fofoca node check` on the host to find out why."
            )
            raise InvalidValue("networking.publish", publish[0].port, expected)
        # The agent itself listens on the services' ports on loopback. The scheduler checks which service owns those.
        busy_ports = listening_ports(self._gateways) - self.machine.published_ports()
        for published in publish:
            port = published.host_port or published.port
            protocol = published.protocol.value
            if port in self._closed() or (protocol, port) in busy_ports:
                expected = (
                    f"A node already uses this port. Publish another one, such as {port + 8000}:{published.port}."
                )
                raise InvalidValue("networking.publish", f"{port}/{protocol}", expected + ingress_hint(spec, published))
            if port not in self._ports and not operator:
                allowed_text = f"Other users may publish ports {self._ports[0]} to {self._ports[-1]}."
                hint = ingress_hint(spec, published)
                raise NotPermitted(f"Only operators may publish port {port} on every node. {allowed_text}{hint}")

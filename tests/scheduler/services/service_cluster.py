"""A simulated cluster that runs services."""

from collections.abc import Callable

from msgspec.structs import replace

from scheduler.model.condition import Condition, HealthState
from scheduler.model.events import (
    ContainerCondition,
    DeployService,
    ResourcesMeasured,
)
from scheduler.model.job import JobKind, JobSpec
from scheduler.model.resources import Resources
from scheduler.model.service import ServiceState, ServiceView
from scheduler.model.spec.health import Health
from scheduler.model.spec.life import Life
from scheduler.model.task import AllocationId, Result
from tests.scheduler.cluster import MIB, SPEC, Cluster

STEP_S = 0.1
KEY = "ana/web"
WEB = replace(
    SPEC, kind=JobKind.SERVICE, request=Resources(100, 64 * MIB), stop_grace_s=1.0, life=Life(health=Health(tcp=80))
)


def version(number: int):
    return replace(WEB, env=(("V", str(number)),))


class ServiceCluster(Cluster):
    """A cluster whose containers pass their health checks shortly after starting, unless their version is in `bad`."""

    def __init__(self, nodes: int = 3, racks: tuple[str, ...] = (), **config: object) -> None:
        super().__init__(nodes, run_mean_s=1e9, **config)
        features = ("checks", "tcp"), ("services", "instances"), ("volumes-writable", "data,own")
        features = (*features, ("files", "root-volume"))
        for position, host in enumerate(self.world.hosts.values()):
            host.labels = (*host.labels, *features, *([("rack", racks[position])] if racks else []))
            host.post(ResourcesMeasured(host.capacity, host.capacity, Resources(), host.labels))
        self.run(12.0)
        self.bad: set[str] = set()
        self._first_seen_s: dict[AllocationId, float] = {}

    def step(self) -> None:
        now = self.world.kernel.now
        for host in self.world.hosts.values():
            for id_, container in list(host.containers.items()):
                if container.running and container.result is None and host.agent is not None:
                    since_s = self._first_seen_s.setdefault(id_, now)
                    is_healthy = dict(container.allocation.spec.env)["V"] not in self.bad
                    state = HealthState.HEALTHY if is_healthy else HealthState.UNHEALTHY
                    if now - since_s >= 0.5:
                        host.post(
                            ContainerCondition(id_, Condition(health=state, why="" if is_healthy else "no answer"))
                        )
        self.run(STEP_S)

    def age_s(self, id_: AllocationId) -> float:
        """Return how long a container has been running, in seconds."""
        return self.world.kernel.now - self._first_seen_s.get(id_, self.world.kernel.now)

    def until(self, wanted: Callable[[], object], seconds: float = 120.0) -> None:
        for _ in range(round(seconds / STEP_S)):
            if wanted():
                return
            self.step()
        view = self.show()
        raise AssertionError(
            f"not within {seconds} s: {view.state}, {view.doing}, {view.service.why}, {view.instances}"
        )

    def advance(self, seconds: float) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.step()

    def request(self, event: object, at: str = "n1") -> ServiceView:
        responses: list[object] = []
        self.world.hosts[at].request(event, responses.append)
        self.run(STEP_S)
        (response,) = responses
        assert isinstance(response, ServiceView)
        return response

    def handle_directly(self, event: object) -> None:
        """Pass the event directly to n1's agent, so that a refusal is raised in the test."""
        self.agent("n1").handle(self.world.hosts["n1"].clock(), event)

    def deploy(
        self, number: int, replicas: int | None = None, at_once: int | None = None, **more: object
    ) -> ServiceView:
        return self.request(self.deploy_event(version(number), replicas, at_once, **more))

    def deploy_event(
        self, spec: JobSpec, replicas: int | None = None, at_once: int | None = None, **more: bool
    ) -> DeployService:
        return DeployService("ana", "web", spec, replicas, at_once, self.world.hosts["n1"].unix(), **more)

    def show(self, at: str = "n1") -> ServiceView:
        return self.agent(at).service(KEY, self.world.hosts[at].clock())

    def serving(self, at: str = "n1") -> list[int]:
        """Return the versions of the instances to which node `at` would route requests."""
        served = self.agent(at).served()
        return sorted(instance.version for _, instance in served.get(KEY, [])) if served is not None else []

    def healthy(self, number: int, at: str = "n1") -> bool:
        view = self.show(at)
        return view.state is ServiceState.HEALTHY and view.service.version == number


def running(cluster: ServiceCluster) -> list[str]:
    """Return the versions of the running containers."""
    return sorted(
        dict(container.allocation.spec.env)["V"]
        for host in cluster.world.hosts.values()
        for container in host.containers.values()
        if container.running and container.result is None
    )


def exit_all(cluster: ServiceCluster, code: int) -> None:
    for host in cluster.world.hosts.values():
        for id_, container in list(host.containers.items()):
            if container.running and container.result is None:
                host.runtime.end(id_, Result(exit_code=code))

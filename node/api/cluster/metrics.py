"""Prometheus and OpenMetrics metrics, and this node's health endpoints.

These endpoints need no token, because the metrics describe only nodes and the cluster and never name jobs or users.
That also bounds the number of series.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import KW_ONLY, asdict, dataclass

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
lazy from prometheus_client import ProcessCollector
lazy from prometheus_client.exposition import choose_encoder
lazy from prometheus_client.metrics_core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
lazy from prometheus_client.registry import Collector, CollectorRegistry

from cluster.host_status import REACHABLE_STATES, SLEEP_STATES, STATES
from cluster.problems.model import Kind
from node.api.framework import node_documents
from node.api.framework.providers import Providers
from node.api.framework.services import Services
from node.driver.timings import Histogram, MeasureSource
from node.host.inventory import Pressure, read_pressure
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.problems.problem_list import ProblemList, state_for_clients
from node.store.store import Store

SERVICE_STATES = ("healthy", "updating", "degraded", "down", "unproven")
COLLECTORS: list[Callable[..., Collector]] = []
"""The classes that collect the metrics for a scrape. Each is created from `Services` and the components it declares."""


def collector[Class: Callable[..., Collector]](kind: Class) -> Class:
    COLLECTORS.append(kind)
    return kind


@collector
@dataclass(eq=False)
class NodeCollector:
    """The metrics of this node and of the cluster."""

    services: Services
    _: KW_ONLY
    measures: MeasureSource
    store: Store
    protection: HighAvailability | None
    problems: ProblemList

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics, with names and units that follow Prometheus conventions."""
        services = self.services
        measures = self.measures.read()
        yield gauge("build_info", "The agent's version.", 1, {"version": services.version, "node": services.node})
        yield from self._node()
        host_pressure = read_pressure()
        yield _pressure("node_pressure_ratio", "a process on the host", host_pressure)
        yield _pressure("tasks_pressure_ratio", "one of the node's tasks", measures.pressure or host_pressure)
        yield self._problem_counts()
        yield from self._cluster()
        yield from self._high_availability()
        yield from self._queue()
        yield from self._service_states()
        for name, count in measures.counts.items():
            yield _counter(name, f"{name.replace('_', ' ').capitalize()} since the agent started.", count)
        yield _histogram(
            "container_start_seconds",
            "Time from the start request until the container's command is running.",
            measures.timings.starts,
        )
        yield _histogram("ledger_commit_seconds", "Duration of ledger commits.", measures.timings.commits)
        for prefix, numbers in (("gossip", measures.gossip), ("door", measures.door)):
            for name, value in numbers.items():
                if name in GAUGES:
                    yield gauge(f"{prefix}_{GAUGES[name]}", f"Current value of {prefix} statistic {name}.", value)
                else:
                    yield _counter(
                        f"{prefix}_{name}", f"Total of {prefix} statistic {name} since the agent started.", value
                    )

    def _node(self) -> Iterator[Metric]:
        services = self.services
        local_node = node_documents.document(services, services.node)
        if local_node is None:
            return
        cores = local_node.allocatable.cpu_milli * local_node.permitted.cpu / 1000
        memory_bytes = local_node.allocatable.memory_bytes * local_node.permitted.memory
        for name, help_text in AMOUNTS.items():
            amounts = getattr(local_node, name)
            yield gauge(f"node_{name}_cpu_cores", f"Cores that the node {help_text}.", amounts.cpu_milli / 1000)
            yield gauge(f"node_{name}_memory_bytes", f"Memory that the node {help_text}.", amounts.memory_bytes)
        yield gauge("node_permitted_cpu_cores", "Maximum cores that the node may commit.", cores)
        yield gauge("node_permitted_memory_bytes", "Maximum memory that the node may commit.", memory_bytes)
        for field, (name, help_text) in GPU_LOAD.items():
            if (value := getattr(local_node.gpu_load, field, None)) is not None:
                yield gauge(name, help_text, value)
        yield gauge("node_containers", "Containers on the node.", local_node.containers)
        yield gauge("node_accepting", "Whether the node accepts new tasks.", int(local_node.accepting))
        yield gauge("node_suspect", "Whether an array recently avoided the node.", int(bool(local_node.suspect)))
        yield gauge("node_draining", "Whether the node is draining.", int(local_node.draining))
        yield gauge(
            "node_unfit",
            "Whether the node reports a problem that prevents some of its work.",
            int(bool(local_node.trouble)),
        )

    def _problem_counts(self) -> Metric:
        counts = Counter(problem.kind for problem in self.problems.current())
        help_text = "Number of problems by kind, as seen by this node. `fofoca cluster` lists them."
        family = GaugeMetricFamily("fofoca_problems", help_text, labels=["kind", "severity"])
        for kind in Kind:
            family.add_metric([kind, kind.severity], counts[kind])
        return family

    def _cluster(self) -> Iterator[Metric]:
        states = Counter(host.state for host in self.services.hosts.statuses().values())
        help_text = "Number of nodes by state, as seen by this node."
        yield labelled_gauge(
            "state", "members", help_text, {state: states[state] for state in (*STATES, *SLEEP_STATES)}
        )
        yield from self._power()
        help_text = "Cluster objects that this node cannot decode or apply. Its log names them."
        yield gauge("unusable_objects", help_text, len(self.store.cache.unusable))

    def _power(self) -> Iterator[Metric]:
        hosts = self.services.hosts.records
        records = hosts.power.all.values()
        slept_s = sum(record.total_sleep_s(time.time()) for record in records)
        yield gauge("hosts_slept_seconds", "Total time that the cluster's hosts have slept.", slept_s)
        failed = sum(bool(record.error) for record in records)
        yield gauge("hosts_power_failed", "Hosts that could not be switched off or on.", failed)
        addresses = [profile.gossip_address[0] for profile in map(hosts.profile, hosts.power.off) if profile]
        help_text = "1 for the name and for the address of each host that is switched off on purpose."
        is_asleep = {self.services.node: 0} | dict.fromkeys([*hosts.power.off, *addresses], 1)
        yield labelled_gauge("host", "host_asleep", help_text, is_asleep)

    def _high_availability(self) -> Iterator[Metric]:
        if self.protection is None:
            return
        status = self.protection.status()
        help_text = "Number of additional hosts that can fail without losing a job."
        yield gauge("hosts_that_may_be_lost", help_text, status.hosts_that_may_be_lost)
        yield gauge("protected", "Whether the cluster is configured to be highly available.", int(status.protected))
        broken = {self.services.node: 0} | {member.node: int(bool(member.problem)) for member in status.members}
        help_text = "Whether a host is reachable, but its member of the managed etcd cannot run."
        yield labelled_gauge("member", "etcd_member_broken", help_text, broken)

    def _queue(self) -> Iterator[Metric]:
        """Yield the queue metrics. Nodes other than the queue leader report only `queue_leader`."""
        jobs = self.services.jobs
        is_leader = jobs.machine.leader == self.services.node
        yield gauge("queue_leader", "Whether this node is the queue leader.", int(is_leader))
        if not is_leader:
            return
        queue_length = jobs.machine.queue_length(trio.current_time())
        yield gauge("queue_jobs", "Jobs in the queue.", queue_length.queued)
        yield gauge(
            "queue_blocked_jobs",
            "Jobs that exceed a limit or that no node can run.",
            queue_length.known - queue_length.queued,
        )
        help_text = "Wait time of the oldest job in the queue."
        yield gauge("queue_oldest_wait_seconds", help_text, queue_length.oldest_wait_s)
        help_text = "Wait time of the oldest job for which there is free capacity, or 0 if there is none."
        yield gauge("queue_startable_wait_seconds", help_text, queue_length.startable_wait_s)

    def _service_states(self) -> Iterator[Metric]:
        """Yield the service metrics.

        Every node reports all services, so that none is missing while its controller is unreachable.
        """
        states = Counter(map(state_for_clients, self.services.services.all_of("")))
        help_text = (
            "Number of services by state, as seen by this node. down: no instance is ready. "
            "unproven: no instance has ever been ready."
        )
        yield labelled_gauge("state", "services", help_text, {state: states[state] for state in SERVICE_STATES})


AMOUNTS = {"capacity": "has", "allocatable": "offers to tasks", "committed": "has committed", "used": "uses"}
"""The amounts reported for each node, with the verb phrase for their help text."""
GPU_LOAD = {
    "utilization": ("node_gpu_utilization_ratio", "Mean utilization of the node's GPUs."),
    "used_memory_bytes": ("node_used_gpu_memory_bytes", "Memory in use on the node's GPUs."),
    "power_watts": ("node_gpu_power_watts", "Power that the node's GPUs draw."),
}
GAUGES = {
    "health": "health_score",
    "loop_lag_s": "loop_lag_seconds",
    "open_connections": "open_connections",
    "waiting": "waiting_requests",
    "tunnels": "open_tunnels",
}
"""Maps the gossip and gateway statistics that can decrease to their metric names."""


def _pressure(name: str, waiting: str, percent: Pressure | None) -> Metric:
    """Return the pressure stall information (PSI) by resource, if the kernel provides it."""
    help_text = f"Fraction of the last 10 s in which {waiting} waited for the resource."
    if percent is not None:
        shares = {resource: waited / 100 for resource, waited in asdict(percent).items()}
    else:
        shares = {}
    return labelled_gauge("resource", name, help_text, shares)


def labelled_gauge(label: str, name: str, help_text: str, values: Mapping[str, float]) -> Metric:
    family = GaugeMetricFamily(f"fofoca_{name}", help_text, labels=[label])
    for label_value, value in values.items():
        family.add_metric([label_value], value)
    return family


def gauge(name: str, help_text: str, value: float, labels: Mapping[str, str] | None = None) -> Metric:
    family = GaugeMetricFamily(f"fofoca_{name}", help_text, labels=list(labels or ()))
    family.add_metric(list((labels or {}).values()), value)
    return family


def _counter(name: str, help_text: str, value: float) -> Metric:
    return CounterMetricFamily(f"fofoca_{name}", help_text, value=value)


def _histogram(name: str, help_text: str, values: Histogram) -> Metric:
    return HistogramMetricFamily(f"fofoca_{name}", help_text, buckets=values.buckets(), sum_value=values.sum)


class Monitoring:
    """The handlers for the three monitoring endpoints."""

    def __init__(self, services: Services, providers: Providers) -> None:
        self._services = services
        self._collectors = [providers.bind(kind)(services) for kind in COLLECTORS]

    async def metrics(self, request: Request) -> Response:
        """Serve GET /metrics in the format that the scraper requests."""
        registry = CollectorRegistry()
        for each in self._collectors:
            registry.register(each)
        ProcessCollector(registry=registry)  # It registers itself.
        encoder, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encoder(registry), headers={"content-type": content_type})

    async def live(self, _request: Request) -> Response:
        """Serve GET /health/live. Any response shows that the agent is alive."""
        return JSONResponse({"live": True})

    async def ready(self, _request: Request) -> Response:
        """Serve GET /health/ready. Responds with 503 and the reasons if this node cannot accept requests and tasks."""
        services = self._services
        local_node = node_documents.document(services, services.node)
        reasons = []
        if local_node is None or local_node.state not in REACHABLE_STATES or not local_node.allocatable.cpu_milli:
            reasons.append("the node has not joined its cluster yet")
        elif local_node.trouble and not local_node.accepting:
            # One job's missing image is reported by every node, and must not remove them all from a load balancer.
            reasons.append(local_node.trouble)
        return JSONResponse({"ready": not reasons, "why": reasons}, status_code=503 if reasons else 200)

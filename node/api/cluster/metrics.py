"""Metrics for Prometheus and OpenMetrics, and the health checks of this node.

No token is needed: the numbers are about nodes and the cluster, and name no jobs or users. This also bounds the number
of series.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import asdict
from typing import TYPE_CHECKING

import trio
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from node.api.framework import node_documents
from node.api.framework.services import Services
from node.base.host.inventory import Pressure, read_pressure
from node.driver.timings import Histogram
from scheduler.model.service import ServiceState, ServiceView

if TYPE_CHECKING:
    from prometheus_client.metrics_core import Metric

SERVICE_STATES = ("healthy", "updating", "degraded", "down", "unproven")


class NodeCollector:
    """Makes the metrics of one scrape."""

    def __init__(self, services: Services) -> None:
        self._services = services

    def collect(self) -> Iterator[Metric]:
        """Yield all metrics; names and units after Prometheus' rules."""
        services, measures = self._services, self._services.measures()
        yield _gauge("build_info", "The agent's version.", 1, {"version": services.version, "node": services.node})
        yield from self._node()
        host = read_pressure()
        yield _pressure("node_pressure_ratio", "a process on the host", host)
        yield _pressure("tasks_pressure_ratio", "one of the node's tasks", measures.pressure or host)
        yield from self._cluster()
        yield from self._protection()
        yield from self._queue()
        yield from self._standing()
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
                    yield _gauge(f"{prefix}_{GAUGES[name]}", f"Current value of {prefix} statistic {name}.", value)
                else:
                    yield _counter(
                        f"{prefix}_{name}", f"Total of {prefix} statistic {name} since the agent started.", value
                    )

    def _node(self) -> Iterator[Metric]:
        services = self._services
        own = node_documents.document(services, services.node)
        if own is None:
            return
        cores = own.allocatable.cpu_milli * own.permitted.cpu / 1000
        memory_bytes = own.allocatable.memory_bytes * own.permitted.memory
        for name, about in AMOUNTS.items():
            amounts = getattr(own, name)
            yield _gauge(f"node_{name}_cpu_cores", f"Cores that the node {about}.", amounts.cpu_milli / 1000)
            yield _gauge(f"node_{name}_memory_bytes", f"Memory that the node {about}.", amounts.memory_bytes)
        yield _gauge("node_permitted_cpu_cores", "Maximum cores that the node may commit.", cores)
        yield _gauge("node_permitted_memory_bytes", "Maximum memory that the node may commit.", memory_bytes)
        yield _gauge("node_containers", "Containers on the node.", own.containers)
        yield _gauge("node_accepting", "Whether the node accepts new tasks.", int(own.accepting))
        yield _gauge("node_draining", "Whether the node is draining.", int(own.draining))
        yield _gauge(
            "node_unfit", "Whether the node reports a problem that prevents some of its work.", int(bool(own.trouble))
        )

    def _cluster(self) -> Iterator[Metric]:
        states = Counter(node_documents.host_states(self._services).values())
        about = "Number of nodes by state, as seen by this node."
        yield _by("state", "members", about, {state: states[state] for state in node_documents.STATES})

    def _protection(self) -> Iterator[Metric]:
        if self._services.protection is None:
            return
        status = self._services.protection.status()
        about = "Number of additional hosts that can fail without losing a job."
        yield _gauge("hosts_that_may_be_lost", about, status.hosts_that_may_be_lost)
        yield _gauge("protected", "Whether the cluster is configured to be highly available.", int(status.protected))

    def _queue(self) -> Iterator[Metric]:
        """Only the queue's leader has its numbers; other nodes say that they don't lead."""
        jobs = self._services.jobs
        leads = jobs.machine.leader == self._services.node
        yield _gauge("queue_leader", "Whether this node is the queue leader.", int(leads))
        if not leads:
            return
        line = jobs.machine.queue_length(trio.current_time())
        yield _gauge("queue_jobs", "Jobs in the queue.", line.queued)
        yield _gauge(
            "queue_blocked_jobs", "Jobs that exceed a limit or that no node can run.", line.known - line.queued
        )
        about = "Wait time of the oldest job in the queue."
        yield _gauge("queue_oldest_wait_seconds", about, line.oldest_wait_s)
        about = "Wait time of the oldest job for which there is free capacity, or 0 if there is none."
        yield _gauge("queue_startable_wait_seconds", about, line.startable_wait_s)

    def _standing(self) -> Iterator[Metric]:
        """Every node reports all services, so that none is missing while its keeper is away."""
        states = Counter(map(_state, self._services.services.all_of("")))
        about = (
            "Number of services by state, as seen by this node. down: no instance is ready. "
            "unproven: no instance has ever been ready."
        )
        yield _by("state", "services", about, {state: states[state] for state in SERVICE_STATES})


AMOUNTS = {"capacity": "has", "allocatable": "offers to tasks", "committed": "has committed", "used": "uses"}
"""The amounts reported for each node, with the verb that describes them."""
GAUGES = {
    "health": "health_score",
    "loop_lag_s": "loop_lag_seconds",
    "open_connections": "open_connections",
    "waiting": "waiting_requests",
    "tunnels": "open_tunnels",
}
"""The numbers of gossip and the door that can fall, with their names here."""


def _pressure(name: str, waiting: str, percent: Pressure | None) -> Metric:
    """How much is waited for, by resource, where the kernel tells (PSI)."""
    about = f"Fraction of the last 10 s in which {waiting} waited for the resource."
    shares = {resource: waited / 100 for resource, waited in asdict(percent).items()} if percent is not None else {}
    return _by("resource", name, about, shares)


def _state(view: ServiceView) -> str:
    """Return how a service looks to its clients."""
    if not view.service.replicas or any(each.ready for each in view.instances):
        return "degraded" if view.state is ServiceState.FAILED else view.state.value
    return "down" if view.service.proven else "unproven"


def _by(label: str, name: str, about: str, values: Mapping[str, float]) -> Metric:
    from prometheus_client.metrics_core import GaugeMetricFamily

    family = GaugeMetricFamily(f"fofoca_{name}", about, labels=[label])
    for which, value in values.items():
        family.add_metric([which], value)
    return family


def _gauge(name: str, about: str, value: float, labels: Mapping[str, str] | None = None) -> Metric:
    from prometheus_client.metrics_core import GaugeMetricFamily

    family = GaugeMetricFamily(f"fofoca_{name}", about, labels=list(labels or ()))
    family.add_metric(list((labels or {}).values()), value)
    return family


def _counter(name: str, about: str, value: float) -> Metric:
    from prometheus_client.metrics_core import CounterMetricFamily

    return CounterMetricFamily(f"fofoca_{name}", about, value=value)


def _histogram(name: str, about: str, values: Histogram) -> Metric:
    from prometheus_client.metrics_core import HistogramMetricFamily

    return HistogramMetricFamily(f"fofoca_{name}", about, buckets=values.buckets(), sum_value=values.sum)


class Monitoring:
    """The three paths that monitoring asks for."""

    def __init__(self, services: Services) -> None:
        self._services = services

    async def metrics(self, request: Request) -> Response:
        """GET /metrics, in the format that the scraper asks for."""
        from prometheus_client import ProcessCollector
        from prometheus_client.exposition import choose_encoder
        from prometheus_client.registry import CollectorRegistry

        registry = CollectorRegistry()
        registry.register(NodeCollector(self._services))
        ProcessCollector(registry=registry)
        encoder, content_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encoder(registry), headers={"content-type": content_type})

    async def live(self, _request: Request) -> Response:
        """GET /health/live: who gets an answer knows that the agent lives."""
        return JSONResponse({"live": True})

    async def ready(self, _request: Request) -> Response:
        """GET /health/ready: whether this node can take requests and tasks; 503 with the reasons if not."""
        services = self._services
        own = node_documents.document(services, services.node)
        why = []
        if own is None or own.state not in node_documents.REACHABLE_STATES or not own.allocatable.cpu_milli:
            why.append("the node has not joined its cluster yet")
        elif own.trouble:
            why.append(own.trouble)
        return JSONResponse({"ready": not why, "why": why}, status_code=503 if why else 200)

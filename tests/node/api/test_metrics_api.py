"""Tests for the metrics and health endpoints, which need no token. Metrics are checked with Prometheus's own parser."""

from prometheus_client.openmetrics.parser import text_string_to_metric_families as openmetrics
from prometheus_client.parser import text_string_to_metric_families as prometheus

from node.api.cluster.metrics import NodeCollector
from node.driver.timings import Measures, MeasureSource, Timings
from node.host.inventory import Pressure


async def test_metrics_parse_in_prometheus_and_openmetrics_formats(cluster) -> None:
    async with cluster["n1"].client(None) as client:
        plain = await client.get("/metrics")
        open_text = await client.get("/metrics", headers={"accept": "application/openmetrics-text; version=1.0.0"})
    values = {sample.name: sample.value for family in prometheus(plain.text) for sample in family.samples}
    assert values["fofoca_node_capacity_cpu_cores"] == 2.0
    assert values["fofoca_node_committed_memory_bytes"] == 1 << 30
    assert values["fofoca_queue_leader"] == 1
    assert "process_cpu_seconds_total" in values
    assert len(list(openmetrics(open_text.text))) > 20


async def test_task_pressure_is_reported_separately_from_host_pressure(cluster) -> None:
    def waiting(pressure: Pressure | None) -> dict[str, float]:
        node = cluster["n1"]
        node.components[MeasureSource] = MeasureSource(lambda: Measures(pressure=pressure))
        families = {
            family.name: family.samples for family in node.providers.bind(NodeCollector)(node.services).collect()
        }
        return {sample.labels["resource"]: sample.value for sample in families["fofoca_tasks_pressure_ratio"]}

    assert waiting(Pressure(cpu=2, memory=50, io=0)) == {"cpu": 0.02, "memory": 0.5, "io": 0}
    assert set(waiting(None)) <= {"cpu", "memory", "io"}, "the host's, where it has no more to say"


async def test_health_needs_no_token_and_explains_unreadiness(cluster) -> None:
    async with cluster["n1"].client(None) as client:
        assert (await client.get("/health/live")).json() == {"live": True}
        assert (await client.get("/health/ready")).json() == {"ready": True, "why": []}
        cluster["n1"].states["n1"] = "down"
        response = await client.get("/health/ready")
        assert (response.status_code, response.json()["ready"]) == (503, False)
        assert response.json()["why"]


def test_histogram_bucket_bounds_are_inclusive() -> None:
    timings = Timings()
    for value in (0.01, 0.011, 1000.0):
        timings.starts.add(value)
    counts = dict(timings.starts.buckets())
    assert (counts["0.01"], counts["0.025"], counts["300.0"], counts["+Inf"]) == (1, 2, 2, 3)
    assert Measures().counts == {}

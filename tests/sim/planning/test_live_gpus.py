"""A snapshot keeps the GPUs of its nodes, for forecasts and for replays of a history."""

import pytest

from scheduler.model.gpu_packing import describe_gpus
from scheduler.model.gpus import Gpu, GpuNeed
from scheduler.model.job import JobKind
from scheduler.model.resources import Resources
from sim.planning.cluster import format_types, parse_cluster_file, to_cluster
from sim.planning.what_if import Changes, what_if
from sim.purchase.live import batch_capacity
from sim.text_files import Findings
from tests.sim.planning.live_cluster import GIB, Cluster

GPUS = Gpu("0", "a100", 80 * GIB), Gpu("1", "t4", 16 * GIB), Gpu("2", "small", 10 * GIB, is_slice=True)
COUNTS = ("gpu", 3), ("gpu/a100", 1), ("gpu/small", 1), ("gpu/t4", 1)


@pytest.fixture
def cluster() -> Cluster:
    return Cluster(1, Resources(16_000, 64 * GIB, COUNTS) + describe_gpus(GPUS))


def test_node_type_has_the_models_sizes_and_slices(cluster: Cluster) -> None:
    (kind,) = to_cluster(cluster.snapshot()).types
    assert (kind.gpus, kind.slices, kind.gpu_sizes) == (2, {"small": 1}, {"a100": 80 * GIB, "t4": 16 * GIB})
    assert parse_cluster_file(format_types([kind]), "cluster.toml", None)[0].types == (kind,)


def test_gpu_that_a_service_shares_is_not_for_batch_jobs(cluster: Cluster) -> None:
    cluster.submit("web", kind=JobKind.SERVICE, gpu=GpuNeed(4 * GIB))
    nodes, _ = batch_capacity(cluster.snapshot(), Findings("snapshot"))
    assert nodes.types[0].gpu_counts == {"a100": 1}


def test_forecast_starts_a_part_when_its_memory_is_free(cluster: Cluster) -> None:
    for name, limit_s in (("long", 5000.0), ("short", 1000.0), ("waiting", 1000.0)):
        cluster.submit(name, gpu=GpuNeed(40 * GIB), time_limit_s=limit_s)
    (wait,) = what_if(cluster.snapshot(), Changes()).now.waits
    assert (wait.name, wait.first_s) == ("waiting", pytest.approx(1000, abs=30))

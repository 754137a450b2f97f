"""A plan for a live cluster leaves the services their resources."""

from __future__ import annotations

from scheduler.model.job import JobKind
from sim.purchase.live import batch_capacity
from sim.text_files import Findings
from tests.sim.planning.test_what_if import Cluster


def test_running_services_reduce_the_capacity_for_batch_jobs() -> None:
    cluster = Cluster(2)
    cluster.submit("web", cores=3, kind=JobKind.SERVICE)
    cluster.submit("batch", cores=1)
    nodes, _ = batch_capacity(cluster.snapshot(), Findings("live"))
    assert nodes.processors == 5


def test_overcommit_increases_the_capacity_for_batch_jobs() -> None:
    nodes, _ = batch_capacity(Cluster(2, cpu_ratio_permille=1500).snapshot(), Findings("live"))
    assert nodes.processors == 12

"""Build jobs, and send requests to the home nodes of a simulated cluster."""

from msgspec.structs import replace

from scheduler.model.events import SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from tests.scheduler.cluster import MIB, SPEC, Cluster


def sized(cpu_milli: int, **fields: object):
    return replace(SPEC, request=Resources(cpu_milli, 64 * MIB), stop_grace_s=0.5, **fields)


def request(cluster: Cluster, node: str, event) -> None:
    cluster.world.hosts[node].request(event, lambda _: None)
    cluster.run(1.5)


def submit(cluster: Cluster, spec: JobSpec = SPEC) -> int:
    """Submit a job at n1 with n1's current wall-clock time."""
    host = cluster.world.hosts["n1"]
    ids = []
    host.request(SubmitJob("user", spec, host.unix()), ids.append)
    cluster.run(0.1)
    return ids[0]

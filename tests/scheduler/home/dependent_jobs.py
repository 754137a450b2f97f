"""Helpers for tests of job dependencies."""

import msgspec

from scheduler.model.job import JobSpec, State
from scheduler.model.spec.queueing import After, Dependency, Queueing
from tests.scheduler.cluster import SPEC as SLOW_TO_STOP
from tests.scheduler.cluster import Cluster

SPEC = msgspec.structs.replace(SLOW_TO_STOP, stop_grace_s=0.0)
"""A simulated task uses its whole grace period, for which its dependents would wait."""


def depending(kind: After, *jobs: int, spec: JobSpec = SPEC, **queueing: object) -> JobSpec:
    after = tuple(Dependency(kind=kind, job=job) for job in jobs)
    return msgspec.structs.replace(spec, queueing=Queueing(after=after, **queueing))


def state(cluster: Cluster, job: int) -> State:
    return cluster.agent(f"n{job % 1000}").job_state(job)

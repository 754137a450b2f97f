"""A workload of whole GPUs and parts for two users, on nodes with unequal GPUs that fail and return."""

import random
from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace

from msgspec.structs import replace as replace_fields

from scheduler.model.gpus import GPU, Gpu, GpuNeed, with_gpu_need
from scheduler.model.resources import GIB, Resources
from sim.faults.plan import SHORT, ClientRequest, Fault, Plan

SHARING = "sharing"
"""The partition that lets users share a GPU."""
_LARGE = Gpu("", "large", 80 * GIB)
_SMALL = Gpu("", "small", 16 * GIB)
_SLICE = Gpu("", "slice", 10 * GIB, is_slice=True)
_HOSTS = ((), (_LARGE,), (_LARGE, _LARGE), (_LARGE, _SMALL), (_SMALL, _SLICE, Gpu("")))
_REQUESTS = (
    ((), GpuNeed(6 * GIB)),
    ((), GpuNeed(10 * GIB)),
    ((), GpuNeed(50 * GIB)),
    ((), GpuNeed(milli=400)),
    ((), GpuNeed(milli=300, type="large")),
    (((GPU, 1),), GpuNeed()),
    (((GPU, 2),), GpuNeed()),
    (((GPU, 1),), GpuNeed(20 * GIB)),
    (((GPU, 1), (f"{GPU}/slice", 1)), GpuNeed()),
)


def with_gpus(plan: Plan) -> Plan:
    """Give a plan's nodes GPUs, make most of its jobs request some, and add failures and cordons of GPUs."""
    rng = random.Random(f"gpu plan {plan.seed}")
    faults = [
        Fault(rng.uniform(1.0, plan.fault_phase_s), kind, (rng.choice(plan.nodes),), lasts_s, steps=rng.randrange(3))
        for kind in ("gpu failure", "gpu cordon")
        for lasts_s in rng.sample((0.2, 2.0, 8.0, 20.0), rng.randint(0, 3))
    ]
    # Dependencies and singletons apply only among the jobs of one user.
    owners = ("user",) if plan.features.dependencies or plan.features.singletons else ("user", "user", "other")
    requests = tuple(_with_request(rng, request, owners) for request in plan.requests)
    plan = replace(plan, requests=requests, faults=tuple(sorted((*plan.faults, *faults), key=lambda fault: fault.at_s)))
    return with_host_gpus(plan, [rng.choice(_HOSTS) for _ in plan.nodes])


def with_host_gpus(plan: Plan, hosts: Collection[Iterable[Gpu]]) -> Plan:
    """Return a plan whose nodes have these GPUs, which are named by their positions."""
    gpus = [tuple(replace_fields(gpu, id=str(position)) for position, gpu in enumerate(host)) for host in hosts]
    capacities = (replace_fields(size, extra=counts(own)) for size, own in zip(plan.capacities, gpus, strict=True))
    return replace(plan, capacities=tuple(capacities), gpus=dict(zip(plan.nodes, gpus, strict=True)))


def counts(gpus: Iterable[Gpu]) -> tuple[tuple[str, int], ...]:
    """Return the custom resources that an agent reports for GPUs."""
    names = (name for gpu in gpus for name in (GPU, f"{GPU}/{gpu.type}") if not name.endswith("/"))
    return tuple(sorted(Counter(names).items()))


def _with_request(rng: random.Random, request: ClientRequest, owners: tuple[str, ...]) -> ClientRequest:
    spec = request.spec
    if spec is None or spec.argv == SHORT or (spec.gang is not None and spec.gang.per_task) or rng.random() < 0.2:
        return request
    extra, need = rng.choice(_REQUESTS)
    amount = Resources(spec.request.cpu_milli, spec.request.memory_bytes, extra)
    spec = replace_fields(spec, request=with_gpu_need(amount, need), gpu=need)
    if not spec.queueing.partition and rng.random() < 0.4:
        spec = replace_fields(spec, queueing=replace_fields(spec.queueing, partition=SHARING))
    owner = "user" if spec.files.volumes else rng.choice(owners)
    return replace(request, spec=spec, owner=owner)

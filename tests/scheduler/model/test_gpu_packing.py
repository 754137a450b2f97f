"""A node's free vector predicts the choices of its table of GPUs."""

import random

import pytest

from scheduler.model.gpu_packing import describe_gpus, gpu_fit_count
from scheduler.model.gpu_table import GpuTable
from scheduler.model.gpus import Gpu, GpuNeed, visible_extra, with_gpu_need
from scheduler.model.resources import NOTHING, WHOLE, Resources
from scheduler.placement.fit import fits, shortage
from scheduler.queue.priority_queue import _pareto_front
from scheduler.queue.scopes import minimum
from sim.faults.gpus import counts

GIB = 1 << 30
GPUS = (
    Gpu("a", "large", 80 * GIB),
    Gpu("b", "small", 16 * GIB),
    Gpu("c", "large", 80 * GIB),
    Gpu("d", "mig", 10 * GIB, is_slice=True),
    Gpu("e"),
)


def idle(*gpus: Gpu) -> Resources:
    return Resources(1000, extra=counts(gpus)) + describe_gpus(gpus)


def whole(count: int = 1, type: str = "", gib: int = 0) -> Resources:
    extra = (("gpu", count), (f"gpu/{type}", count)) if type else (("gpu", count),)
    return with_gpu_need(Resources(extra=extra), GpuNeed(gib * GIB))


def part(gib: int = 0, milli: int = 0, type: str = "", group: str = "ana") -> Resources:
    return with_gpu_need(NOTHING, GpuNeed(gib * GIB, milli, type), group)


def free_with(request: Resources, *gpus: Gpu) -> Resources:
    table = GpuTable()
    table.set_gpus(gpus)
    table.add(0, request, table.choose(request))
    return idle(*gpus) - table.bound(0, request)


@pytest.mark.parametrize("seed", range(3))
def test_request_fits_exactly_if_the_table_has_a_choice(seed: int) -> None:
    rng = random.Random(seed)
    requests = [whole(), whole(2), whole(gib=20), whole(type="large"), whole(type="mig"), whole(type="small", gib=16)]
    requests += [part(6), part(30), part(50), part(10, group="ben"), part(milli=400), part(milli=300, type="large")]
    table = GpuTable()
    table.set_gpus(GPUS)
    held: dict[int, Resources] = {}
    for key in range(500):
        request = rng.choice(requests)
        free = idle(*GPUS) - sum(held.values(), NOTHING)
        choice = table.choose(request)
        assert fits(request, free) == (shortage(request, free) is None) == (choice is not None)
        if choice is None:
            released = rng.choice(list(held))
            table.remove(released)
            del held[released]
        else:
            table.add(key, request, choice)
            held[key] = table.bound(key, request)


def test_claim_takes_a_gpu_of_its_type() -> None:
    claimed = idle(*GPUS[:2]) - whole(type="large")
    assert (fits(part(16), claimed), fits(part(17), claimed)) == (True, False)


def test_no_gpu_is_free_beside_a_hold_that_does_not_fit() -> None:
    assert not fits(part(1), free_with(part(8), GPUS[0]) - whole())


def test_held_part_limits_the_surplus() -> None:
    free = idle(GPUS[0])
    assert gpu_fit_count(part(8).extra, minimum(free, free - part(50)).extra, 100) == 3


def test_node_with_a_shared_gpu_does_not_hide_an_idle_one() -> None:
    larger = free_with(part(8), GPUS[0]) + Resources(1000)
    assert any(fits(whole(), free) for free in _pareto_front([larger, idle(GPUS[0])]))


def test_count_of_tiny_parts() -> None:
    request = with_gpu_need(NOTHING, GpuNeed(1))
    assert gpu_fit_count(request.extra, idle(*GPUS).extra, 1 << 62) == (80 + 16 + 80) * 1024


def test_users_see_no_internal_resources() -> None:
    assert visible_extra(whole(gib=20) + part(1) + WHOLE) == {"gpu": 1}

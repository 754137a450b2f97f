"""Tests for `Limiter`: core assignment while some containers have exclusive cores, and limit changes on running
containers.
"""

from pathlib import Path
from typing import Any

import pytest
import trio

from node.containers.allocations.resources.limit_policy import LimitPolicy, NotOffered
from node.containers.allocations.resources.limiter import Limiter
from node.containers.runtime.errors import UpdateError
from node.containers.runtime.spec import ContainerSpec, FileMounts, VolumeMount
from node.host.devices.cores import CorePool
from node.host.mounts.volumes import VolumeRoot
from scheduler.model.spec.files import ROOT_MOUNT
from scheduler.model.spec.limits import Limits
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime

HOST_CORES = {0: range(4), 1: range(4, 8)}


class Bench:
    """A limiter for fake containers. `restart_agent` replaces the limiter as an agent restart would."""

    def __init__(self, directory: Path) -> None:
        self.host = FakeHost()
        self.runtime = FakeRuntime(self.host)
        self.directory = directory
        self.restart_agent()

    def restart_agent(self) -> None:
        self.pool = CorePool(self.directory / "cores.json", HOST_CORES, 7)
        self.limiter = Limiter(
            LimitPolicy(), self.pool, self.runtime.features, self.runtime.limits.update, cpu_milli=8000
        )

    async def start(self, name: str, limits: Limits, **fields: Any) -> ContainerSpec:
        spec = await self.limiter.add(
            ContainerSpec(name=name, argv=("stubborn",), memory_bytes=64 << 20, **fields), limits
        )
        await self.runtime.prepare(spec)
        await self.runtime.start(spec)
        await self.limiter.started(spec, limits)
        return spec

    async def end(self, name: str) -> None:
        await self.runtime.remove(name)
        await self.limiter.ended(name)

    def cores(self, name: str) -> tuple[int, ...]:
        return self.host.containers[name].spec.limits.groups.cores


@pytest.fixture
def bench(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bench:
    async def run_inline(work, *arguments):  # type: ignore[no-untyped-def]
        return work(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", run_inline)
    return Bench(tmp_path)


async def test_exclusive_cores_are_withheld_from_others_until_owner_exits(bench: Bench) -> None:
    await bench.start("1.0.1", Limits())
    assert bench.cores("1.0.1") == ()
    await bench.start("2.0.1", Limits(exclusive_cores=2))
    assert bench.cores("2.0.1") == (0, 1)
    await bench.start("3.0.1", Limits())
    await bench.start("4.0.1", Limits(cores="1-3"))
    assert bench.cores("1.0.1") == bench.cores("3.0.1") == (2, 3, 4, 5, 6, 7)
    assert bench.cores("4.0.1") == (2, 3)
    await bench.end("2.0.1")
    assert bench.cores("1.0.1") == bench.cores("3.0.1") == ()
    assert bench.cores("4.0.1") == (1, 2, 3)


async def test_system_containers_get_as_many_cores_as_their_cpu_limits_need(bench: Bench) -> None:
    await bench.start("1.0.1", Limits(exclusive_cores=2))
    files = FileMounts(volumes=(VolumeMount(VolumeRoot("own", Path("/")), "ana", "box", ROOT_MOUNT, True),))
    for name, limit_milli in (("2.0.1", 1500), ("3.0.1", 3000)):
        await bench.start(name, Limits(), files=files, cpu_limit_milli=limit_milli)
    first = bench.cores("2.0.1")
    second = bench.cores("3.0.1")
    assert (len(first), len(second), len({0, 1, *first, *second})) == (2, 3, 7)
    await bench.start("4.0.1", Limits(), cpu_limit_milli=1500)
    assert len(bench.cores("4.0.1")) == 6


async def test_explicitly_requested_cores_are_not_assigned_exclusively(bench: Bench) -> None:
    await bench.start("1.0.1", Limits(cores="0-1"))
    await bench.start("2.0.1", Limits(exclusive_cores=2))
    assert set(bench.cores("2.0.1")) & {0, 1} == set()


async def test_request_for_only_exclusively_owned_cores_is_rejected(bench: Bench) -> None:
    await bench.start("1.0.1", Limits(exclusive_cores=2))
    with pytest.raises(NotOffered, match="0-1 are reserved exclusively"):
        await bench.limiter.add(ContainerSpec(name="2.0.1", argv=("x",)), Limits(cores="0-1"))


async def test_exclusive_cores_survive_restart_unless_container_is_gone(bench: Bench) -> None:
    first = await bench.start("1.0.1", Limits(exclusive_cores=2))
    await bench.start("2.0.1", Limits(exclusive_cores=4))
    bench.restart_agent()
    await bench.limiter.keep_only(["1.0.1"])
    await bench.limiter.started(first, Limits(exclusive_cores=2))
    assert bench.pool.holders() == {"1.0.1": (0, 1)}
    await bench.start("3.0.1", Limits(exclusive_cores=2))
    assert not set(bench.cores("3.0.1")) & {0, 1}


async def test_change_rejected_by_runtime_leaves_limits_unchanged(bench: Bench) -> None:
    spec = await bench.start("1.0.1", Limits())
    with pytest.raises(UpdateError, match="in use"):
        await bench.limiter.change(ContainerSpec(name="1.0.1", argv=("stubborn",), memory_bytes=1 << 20), Limits())
    assert bench.limiter.spec("1.0.1") == spec


async def test_exclusive_cores_are_retained_when_other_limits_change(bench: Bench) -> None:
    spec = await bench.start("1.0.1", Limits(exclusive_cores=2))
    await bench.limiter.change(spec, Limits(exclusive_cores=2, memory_soft_bytes=1 << 20))
    assert bench.cores("1.0.1") == (0, 1)
    assert bench.host.containers["1.0.1"].spec.limits.groups.memory_soft_bytes == 1 << 20


async def test_limits_of_container_that_is_not_running_cannot_change(bench: Bench) -> None:
    with pytest.raises(NotOffered, match="is not running"):
        await bench.limiter.change(ContainerSpec(name="1.0.1", argv=("x",)), Limits())

"""Tests for `HealthChecker`: scheduling, bounded concurrency, frozen containers, and reporting of changes only."""

import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
import trio

from node.containers.allocations.monitoring.conditions import Conditions
from node.containers.allocations.monitoring.health import CHECKS_AT_ONCE_MAX, HealthChecker, supported_checks
from node.containers.runtime.runtime import Runtime
from scheduler.model.condition import Condition, HealthState
from scheduler.model.events import ContainerCondition, Event
from scheduler.model.spec.health import Health, HttpCheck
from scheduler.model.task import AllocationId
from tests.node.containers.runtime.fake_runtime import FakeHost, FakeRuntime

ALLOCATION_ID = AllocationId(1001, 0, 1)
CHECK = Health(tcp=80, interval_s=10.0, start_period_s=0.0, failures_max=2)


class FreezableRuntime(FakeRuntime):
    """A fake runtime that only reports which containers are frozen."""

    def __init__(self) -> None:
        super().__init__(FakeHost())
        self.frozen_names: set[str] = set()

    def is_frozen(self, name: str) -> bool:
        return name in self.frozen_names


class CheckerHarness:
    """A `HealthChecker` whose probes take one second and return `failure`."""

    def __init__(self) -> None:
        self.runtime = FreezableRuntime()
        self.events: list[Event] = []
        self.live = {ALLOCATION_ID}
        self.conditions = Conditions(self.events.append, self.live.__contains__)
        self.watch = HealthChecker(self.runtime, self.conditions, self.probe)
        self.failure = ""
        self.probe_times: list[float] = []
        self.concurrent = self.count_max = 0

    async def probe(self, runtime: Runtime, container: str, address: str, health: Health) -> str:
        self.probe_times.append(trio.current_time())
        self.concurrent += 1
        self.count_max = max(self.count_max, self.concurrent)
        await trio.sleep(1.0)
        self.concurrent -= 1
        return self.failure

    @property
    def entry_message(self) -> list[Condition]:
        return [event.condition for event in self.events if isinstance(event, ContainerCondition)]


@asynccontextmanager
async def watching(*ids: AllocationId) -> AsyncIterator[CheckerHarness]:
    harness = CheckerHarness()
    harness.live.update(ids)
    async with trio.open_nursery() as nursery:
        for id in ids:
            nursery.start_soon(harness.watch.watch, id, CHECK, "10.0.0.1")
        yield harness
        nursery.cancel_scope.cancel()


async def test_each_health_change_is_reported_once(autojump_clock: trio.testing.MockClock) -> None:
    async with watching(ALLOCATION_ID) as harness:
        await trio.sleep(60.5)
        harness.failure = "refused"
        await trio.sleep(60)
        harness.failure = ""
        await trio.sleep(60)
    states = [HealthState.STARTING, HealthState.HEALTHY, HealthState.UNHEALTHY, HealthState.HEALTHY]
    assert [event.health for event in harness.entry_message] == states
    assert [event.why for event in harness.entry_message] == ["", "", "refused", ""]


async def test_concurrent_checks_are_bounded_and_queueing_does_not_count_as_timeout(
    autojump_clock: trio.testing.MockClock,
) -> None:
    ids = [AllocationId(1001, index, 1) for index in range(40)]
    async with watching(*ids) as harness:
        await trio.sleep(6.5)
        assert len(harness.entry_message) == 2 * len(ids), "all were looked at once and are healthy"
    assert harness.count_max == CHECKS_AT_ONCE_MAX


async def test_frozen_container_is_not_checked_and_failure_count_resets(autojump_clock: trio.testing.MockClock) -> None:
    async with watching(ALLOCATION_ID) as harness:
        await trio.sleep(5)
        harness.failure = "refused"
        await trio.sleep(7)  # first of two failures
        harness.runtime.frozen_names.add(str(ALLOCATION_ID))
        before = len(harness.probe_times)
        await trio.sleep(300)
        assert len(harness.probe_times) == before
        harness.runtime.frozen_names.clear()
        await trio.sleep(5)
        assert len(harness.probe_times) == before + 1, "looked at soon after"
        assert harness.entry_message[-1].health is HealthState.HEALTHY, "what failed before does not count"
        await trio.sleep(10)
        assert harness.entry_message[-1].health is HealthState.UNHEALTHY


async def test_check_interrupted_by_freeze_is_ignored(autojump_clock: trio.testing.MockClock) -> None:
    async with watching(ALLOCATION_ID) as harness:
        await trio.sleep(5)
        harness.failure = "no answer within 3 s"
        await trio.sleep(5.5)  # during a probe
        harness.runtime.frozen_names.add(str(ALLOCATION_ID))
        await trio.sleep(0.6)
        harness.runtime.frozen_names.clear()
        harness.failure = ""
        await trio.sleep(30)
    assert [event.health for event in harness.entry_message] == [HealthState.STARTING, HealthState.HEALTHY]


def test_health_and_frozen_flags_update_independently_and_only_for_live_containers() -> None:
    events: list[Event] = []
    live = {ALLOCATION_ID}
    conditions = Conditions(events.append, live.__contains__)
    conditions.set(ALLOCATION_ID, health=HealthState.HEALTHY)
    conditions.set_frozen(str(ALLOCATION_ID), True)
    conditions.set_frozen(str(ALLOCATION_ID), True)
    assert events == [
        ContainerCondition(ALLOCATION_ID, Condition(health=HealthState.HEALTHY)),
        ContainerCondition(ALLOCATION_ID, Condition(health=HealthState.HEALTHY, frozen=True)),
    ]
    live.clear()
    conditions.forget(ALLOCATION_ID)
    conditions.set_frozen(str(ALLOCATION_ID), False)
    assert len(events) == 2


@pytest.mark.parametrize(
    ("features", "addressed", "able"),
    [
        ({"enter", "network"}, True, "command,image,tcp"),
        ({"enter", "network"}, False, "command,image"),
        (set(), False, "tcp"),
    ],
)
def test_node_advertises_supported_check_types(features: set[str], addressed: bool, able: str) -> None:
    assert supported_checks(frozenset(features), addressed=addressed) == able  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("uid_offset", "is_listening", "why"), [(0, True, ""), (1, True, "another"), (0, False, "nothing")]
)
@pytest.mark.parametrize("is_http", [False, True])
async def test_task_on_the_hosts_network_is_checked_only_at_a_port_of_its_account(
    autojump_clock: trio.testing.MockClock, uid_offset: int, is_listening: bool, why: str, is_http: bool
) -> None:
    autojump_clock.autojump_threshold = 0.01
    harness = CheckerHarness()
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        if is_listening:
            server.listen()
        port = server.getsockname()[1]
        check = Health(**{"http": HttpCheck(port)} if is_http else {"tcp": port}, start_period_s=0.0, failures_max=1)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(harness.watch.watch, ALLOCATION_ID, check, "127.0.0.1", os.getuid() + uid_offset)
            while len(harness.events) < 2:
                await trio.sleep(1)
            nursery.cancel_scope.cancel()
    assert why in harness.entry_message[-1].why
    assert bool(harness.probe_times) == (not why)

"""Tests that `SchedulerDriver` commits to the ledger before it performs actions.

No failure may expose an effect that a restarted agent would have no record of.
"""

from typing import Any, cast

import pytest
import trio

from node.base.errors import LedgerUnreachable, OutcomeUnknown
from node.driver.driver import BACKLOG_MAX, CHANGES_PER_COMMIT_MAX, WITHDRAWN, SchedulerDriver
from node.ledger.protocol import LedgerError, LedgerFull
from scheduler import Scheduler
from scheduler.core.commit_order import MESSAGES_MAX
from scheduler.model.actions import (
    Delete,
    JobChanged,
    Outcome,
    Publish,
    Put,
    RemoveContainer,
    Send,
    StartContainer,
    StopContainer,
)
from scheduler.model.codec import encode
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import (
    CancelJob,
    ContainerEvents,
    ContainerStarted,
    MemberUp,
    ResourcesMeasured,
    SubmitJob,
    Timer,
)
from scheduler.model.job import JobSpec
from scheduler.model.messages import Admit
from scheduler.model.resources import Resources
from scheduler.model.task import Allocation, AllocationId
from tests.node.ledger.memory_ledger import MemoryLedger
from tests.node.shell import SPEC, CountingLedger, Node, running


async def test_job_id_is_returned_only_after_commit(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    async with running(ledger) as node:
        await node.effects.flush()
        requested_s = trio.current_time()
        job_id = await node.submit()
        assert trio.current_time() >= requested_s + 1.0
        assert str(job_id) in ledger.durable["jobs"]


async def test_container_starts_only_after_allocation_is_committed(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    async with running(ledger) as node:

        def checked(action: Any) -> None:
            if isinstance(action, StartContainer):
                assert str(action.allocation.id) in ledger.durable["allocations"]

        node.watcher = checked
        await node.submit()
        await trio.sleep(10)
        assert len(node.of(StartContainer)) == 1


@pytest.mark.parametrize("has_successor", [True, False])
async def test_removal_of_a_container_shares_the_next_commit_or_follows_alone(
    autojump_clock: trio.abc.Clock, has_successor: bool
) -> None:
    ledger = CountingLedger()
    async with running(ledger) as node:
        await trio.sleep(10.5)
        ledger.commits.clear()
        removal = RemoveContainer(AllocationId(1001, 0, 1))
        node.effects.enqueue(Outcome([Delete("allocations", str(removal.id))], [removal]))
        await trio.sleep(0.01)
        assert node.of(RemoveContainer) == []
        if has_successor:
            node.effects.enqueue(Outcome([Put("jobs", "2001", b"row")]))
        await trio.sleep(0.001 if has_successor else 0.1)
        assert ledger.commits == [1 + has_successor]
        assert node.of(RemoveContainer) == [removal]


async def test_ledger_failure_suppresses_actions_and_stops_agent(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    job_ids: list[int] = []
    node = Node(ledger)

    async def submit() -> None:
        job_ids.append(await node.submit())

    with pytest.RaisesGroup(LedgerFull, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(node.effects.run, node.perform)
            node.effects.enqueue(node.effects.machine.restore(trio.current_time(), 0.0, {}))
            node.effects.post(ResourcesMeasured(Resources(4000, 1 << 33), Resources(4000, 1 << 33), Resources()))
            await trio.sleep(10)
            await node.effects.flush()
            node.done.clear()
            ledger.fail_with(LedgerFull("no space left"))
            nursery.start_soon(submit)
    assert job_ids == []
    assert node.of(Send) == node.of(StartContainer) == node.of(JobChanged) == []


async def test_crash_before_commit_loses_only_unacknowledged_jobs(
    autojump_clock: trio.abc.Clock,
) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    survivors: list[Any] = []
    job_ids: list[int] = []
    with pytest.RaisesGroup(LedgerError, flatten_subgroups=True):
        async with running(ledger) as node:
            job_ids.append(await node.submit())

            async def late() -> None:
                job_ids.append(await node.submit())

            async with trio.open_nursery() as nursery:
                nursery.start_soon(late)
                await trio.sleep(0.5)
                survivors.append(ledger.crash())
    rows = await survivors[0].load()
    assert [int(key) for key in rows["jobs"]] == job_ids


async def test_submission_rejected_for_unwritable_ledger_never_runs(
    autojump_clock: trio.abc.Clock,
) -> None:
    ledger = CountingLedger()
    async with running(ledger) as node:
        existing_job = await node.submit()
        await node.effects.flush()
        node.done.clear()
        ledger._commit_delay_s = 60.0  # etcd is unreachable.
        outage_s = trio.current_time() + 1
        node.effects._write_error = lambda: LedgerUnreachable("No etcd.") if trio.current_time() > outage_s else None

        async def submit_before_the_outage_is_known() -> None:
            with pytest.raises(LedgerUnreachable, match="withdrawn"):
                await node.effects.request(SubmitJob("ann", SPEC, 0.0, "key"))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(submit_before_the_outage_is_known)
            with pytest.raises(OutcomeUnknown, match="carried out as soon as it can be written"):
                await node.effects.request(CancelJob(existing_job, 0.0))
        for _ in range(2):  # The client retries.
            with pytest.raises(LedgerUnreachable, match="Nothing was submitted"):
                await node.effects.request(SubmitJob("ann", SPEC, 0.0, "key"))
        with pytest.raises(LedgerUnreachable, match="Nothing was changed"):
            await node.effects.request(CancelJob(existing_job, 0.0))
        await trio.sleep(200)
        ledger._commit_delay_s = 0.0
        node.effects._write_error = lambda: None
        await trio.sleep(200)
        assert node.of(StartContainer) == []
        taken = await node.effects.request(SubmitJob("ann", SPEC, 0.0, "key"))
        await trio.sleep(10)
        assert [action.allocation.id.job for action in node.of(StartContainer)] == [taken]  # type: ignore[union-attr]
        refused = [job for job in node.effects.machine.jobs() if job.id not in (existing_job, taken)]
        assert [job.state for job in refused] == ["cancelled"]


async def test_retry_with_idempotency_key_of_rejected_submission_is_also_rejected(
    autojump_clock: trio.abc.Clock,
) -> None:
    """Otherwise the second caller would receive the id of a job that never runs."""
    ledger = CountingLedger()
    responses = list[object]()
    async with running(ledger) as node:
        await node.effects.flush()
        ledger._commit_delay_s = 3.0
        node.effects._write_error = lambda: (
            LedgerUnreachable("etcd is unreachable.") if until_s - 1 < trio.current_time() < until_s else None
        )
        until_s = trio.current_time() + 2.5

        async def submit(after_s: float) -> None:
            await trio.sleep(after_s)
            try:
                responses.append(await node.effects.request(SubmitJob("ann", SPEC, 0.0, "key")))
            except LedgerUnreachable as error:
                responses.append(str(error))

        async with trio.open_nursery() as nursery:
            nursery.start_soon(submit, 0.0)
            nursery.start_soon(submit, 1.0)
        assert responses == [f"etcd is unreachable. {WITHDRAWN}"] * 2
        await trio.sleep(60)
        assert node.of(StartContainer) == []


async def test_concurrent_submissions_share_a_commit(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    async with running(ledger) as node:
        await node.effects.flush()
        ledger.commits.clear()
        started_s = trio.current_time()
        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(node.submit)
        assert trio.current_time() - started_s <= 2.0
        assert len(ledger.commits) <= 2


async def test_rejected_event_changes_nothing(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger()
    async with running(ledger) as node:
        await trio.sleep(10)
        await node.effects.flush()
        node.done.clear()
        ledger.commits.clear()
        with pytest.raises(InvalidSpec):
            await node.submit(JobSpec(name="no command", argv=(), request=Resources(1, 1)))
        node.effects.post(CancelJob(7001, 0.0))
        node.effects.received("n2", b"no message at all")
        await node.effects.flush()
        assert ledger.commits == []
        assert node.done == []


async def test_batched_messages_form_one_event_and_malformed_ones_are_dropped(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running(CountingLedger()) as node:
        node.effects.post(MemberUp("n2", 2, 1))
        await node.effects.flush()
        admits = [
            *encode([Admit(2, "ann", SPEC, ((0, 1),), 1)], 1 << 20),
            *encode([Admit(1002, "ann", SPEC, ((0, 1),), 1)], 1 << 20),
        ]
        node.done.clear()
        node.effects.received("n2", *admits)
        await node.effects.flush()
        assert len(node.of(StartContainer)) == 2
        assert len([action for action in node.of(Send) if isinstance(action, Send) and action.to == "n2"]) == 1
        node.effects.received("n2", b"nonsense", *encode([Admit(2002, "ann", SPEC, ((0, 1),), 1)], 1 << 20))
        await node.effects.flush()
        assert len(node.of(StartContainer)) == 3


async def test_commit_size_stays_within_ledger_limit(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    async with running(ledger) as node:
        for part in range(10):
            puts = [Put("jobs", f"{part}-{index}", b"x") for index in range(CHANGES_PER_COMMIT_MAX - 1)]
            node.effects.enqueue(Outcome(changes=list(puts)))
        await node.effects.flush()
        assert max(ledger.commits) <= CHANGES_PER_COMMIT_MAX
        assert sum(ledger.commits) >= 10 * (CHANGES_PER_COMMIT_MAX - 1)


async def test_slow_disk_applies_backpressure_to_incoming_messages(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=1.0)
    async with running(ledger) as node:
        for index in range(BACKLOG_MAX + 1):
            node.effects.enqueue(Outcome(changes=[Put("jobs", str(index), b"x")]))
        before_s = trio.current_time()
        await node.effects.wait_for_backlog()
        assert trio.current_time() > before_s
        assert len(node.effects._queue) <= BACKLOG_MAX


async def test_scheduler_timers_fire_on_time(autojump_clock: trio.abc.Clock) -> None:
    async with running(CountingLedger()) as node:
        await trio.sleep(30.5)
        due = node.effects.machine.next_timer()
        assert due is not None
        assert due >= trio.current_time()
        assert len(node.of(Publish)) >= 2, "reports are published again and again"


class BrokenScheduler:
    """A fake scheduler that raises an unexpected exception."""

    def handle(self, now: float, event: object) -> Outcome:
        raise ZeroDivisionError("a bug")

    def next_timer(self) -> float | None:
        return None


async def test_scheduler_bug_stops_agent_and_suppresses_pending_actions(autojump_clock: trio.abc.Clock) -> None:
    done: list[Any] = []
    effects = SchedulerDriver(cast(Scheduler, BrokenScheduler()), CountingLedger(commit_delay_s=1.0))
    with pytest.RaisesGroup(ZeroDivisionError, flatten_subgroups=True):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(effects.run, done.append)
            effects.enqueue(Outcome(actions=[JobChanged(1)]))
            with pytest.raises(ZeroDivisionError):
                effects.post(CancelJob(1, 0.0))
    assert done == []


class TimerScheduler:
    """A fake scheduler with a single timer. Every other event sets the timer's deadline."""

    def __init__(self) -> None:
        self.due_s: float | None = None
        self.fired: list[float] = []

    def handle(self, now: float, event: object) -> Outcome:
        if isinstance(event, Timer):
            self.fired.append(now)
            self.due_s = None
        else:
            self.due_s = cast(float, event)
        return Outcome()

    def next_timer(self) -> float | None:
        return self.due_s


async def test_timer_fires_only_at_its_latest_deadline(autojump_clock: trio.abc.Clock) -> None:
    machine = TimerScheduler()
    effects = SchedulerDriver(cast(Scheduler, machine), MemoryLedger())
    start_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(effects.run, lambda _: None)
        await trio.sleep(1)
        for due_s in (50, 20, 30):
            effects.post(cast(Any, start_s + due_s))
            await trio.sleep(1)
        await trio.sleep(100)
        nursery.cancel_scope.cancel()
    assert machine.fired == [pytest.approx(start_s + 30)]


class RecordingScheduler:
    """A fake scheduler that records the time of each batch of container events."""

    def __init__(self) -> None:
        self.batches: list[tuple[float, list[int]]] = []

    def handle(self, now: float, event: object) -> Outcome:
        if isinstance(event, ContainerEvents):
            self.batches.append((now, [container_event.id.job for container_event in event.events]))
        return Outcome()

    def next_timer(self) -> float | None:
        return None


async def test_first_container_event_is_immediate_and_bursts_are_batched(autojump_clock: trio.abc.Clock) -> None:
    machine = RecordingScheduler()
    driver = SchedulerDriver(cast(Scheduler, machine), MemoryLedger())
    start_s = trio.current_time()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(driver.run, lambda _: None)
        await driver.flush()
        for job in range(1, 101):
            driver.container_changed(ContainerStarted(AllocationId(job, 0, 1), 0.0))
            await trio.sleep(0.001)
        driver.container_changed(ContainerStarted(AllocationId(101, 0, 1), 0.0))
        await driver.flush()
        assert machine.batches[-1][1][-1] == 101
        nursery.cancel_scope.cancel()
    assert machine.batches[0] == (pytest.approx(start_s), [1])
    assert [job for _, jobs in machine.batches for job in jobs] == list(range(1, 102))
    assert len(machine.batches) < 10


async def test_stop_overtakes_stalled_commit_but_not_its_own_start(autojump_clock: trio.abc.Clock) -> None:
    starting = Allocation(AllocationId(1001, 0, 1), "n1", "ann", SPEC)
    stop_starting = StopContainer(starting.id, 0.0, "cancelled")
    stop_running = StopContainer(AllocationId(2001, 0, 1), 0.0, "cancelled")
    async with running(CountingLedger(commit_delay_s=10.0)) as node:
        node.effects.enqueue(Outcome([Put("meta", "row", b"")], [StartContainer(starting)]))
        node.effects.enqueue(Outcome(actions=[stop_starting, stop_running]))
        await trio.sleep(1)
        assert node.done == [stop_running]
        await node.effects.flush()
        assert node.of(StopContainer) == [stop_running, stop_starting]


async def test_long_outage_has_bounded_backlog_and_loses_no_change(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger(commit_delay_s=60.0)
    async with running(ledger) as node:
        node.effects.enqueue(Outcome([Put("meta", "row", b"")]))
        await trio.sleep(10)
        done = trio.Event()
        node.effects.enqueue(Outcome([Put("meta", "early", b"1")], [JobChanged(1001)]), done)
        for number in range(2 * MESSAGES_MAX):
            value = str(number).encode()
            node.effects.enqueue(Outcome([Put("meta", "row", value)], [Send("n2", value), Publish("key", value)]))
            await trio.sleep(0.001)
        assert not done.is_set()
        await node.effects.flush()
        assert done.is_set()
        assert ledger.durable["meta"].items() >= {("early", b"1"), ("row", value)}
        assert {JobChanged(1001), Send("n2", value), Publish("key", value)} <= set(node.done)
        assert sum(ledger.commits) < MESSAGES_MAX / 2
        assert len([send for send in node.of(Send) if send.to == "n2"]) < 1.5 * MESSAGES_MAX

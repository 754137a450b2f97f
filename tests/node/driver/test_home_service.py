"""Tests for `HomeService`, the API's interface to the home node: image resolution at submission, and waiting for
jobs.
"""

import msgspec
import pytest
import trio

from node.base.errors import Busy, DiskFull, InvalidValue, UnknownImage
from scheduler.model.actions import StartContainer
from scheduler.model.errors import UnknownJob
from scheduler.model.events import ContainerEnded, ContainerStarted
from scheduler.model.spec.life import Life
from scheduler.model.task import Result
from tests.node.driver.homes import DIGEST, home_of
from tests.node.shell import SPEC, CountingLedger, running


async def test_image_name_is_resolved_to_digest_at_submission(autojump_clock: trio.abc.Clock) -> None:
    async with running(CountingLedger()) as node:
        await home_of(node).submit("ann", msgspec.structs.replace(SPEC, image="busybox"))
        await trio.sleep(5)
        (start,) = node.of(StartContainer)
        assert isinstance(start, StartContainer)
        assert start.allocation.spec.image_digest == DIGEST


async def test_job_stop_signal_defaults_to_image_stop_signal(autojump_clock: trio.abc.Clock) -> None:
    async with running(CountingLedger()) as node:
        home = home_of(node)
        of_image = msgspec.structs.replace(SPEC, image="busybox")
        jobs = [SPEC, of_image, msgspec.structs.replace(of_image, life=Life(stop_signal="TERM"))]
        ids = [await home.submit("ann", job) for job in jobs]
        assert [home.machine.job(job_id).spec.life.stop_signal for job_id in ids] == ["", "QUIT", "TERM"]


async def test_job_without_known_image_is_rejected_and_not_stored(autojump_clock: trio.abc.Clock) -> None:
    ledger = CountingLedger()
    async with running(ledger) as node:
        home = home_of(node, image_required=True)
        with pytest.raises(UnknownImage):
            await home.submit("ann", msgspec.structs.replace(SPEC, image="nonsense"))
        with pytest.raises(InvalidValue, match="Specify an image"):
            await home.submit("ann", SPEC)
        assert home.machine.jobs() == []
        assert "jobs" not in ledger.durable


async def test_full_disk_rejects_new_jobs_but_accepts_idempotent_retries(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running(CountingLedger()) as node:
        home = home_of(node)
        one = await home.submit("ann", SPEC, "one")
        two = await home.submit_all("ann", [SPEC, SPEC], "two")

        def full() -> None:
            raise DiskFull("the disk is full; ask another node")

        home._require_space = home._require_storage = full
        assert await home.submit("ann", SPEC, "one") == one
        assert await home.submit_all("ann", [SPEC, SPEC], "two") == two
        for new in (home.submit("ben", SPEC, "one"), home.submit("ann", SPEC), home.submit_all("ann", [SPEC])):
            with pytest.raises(DiskFull):
                await new


async def test_failover_agent_accepts_only_submissions_that_are_retried_with_key(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running(CountingLedger()) as node:
        home = home_of(node)

        def refuse() -> None:
            raise Busy("taken over")

        home._require_space = refuse
        assert await home.submit("ann", SPEC, "lost") == await home.submit("ann", SPEC, "lost")
        with pytest.raises(Busy):
            await home.submit("ann", SPEC)


async def test_waiters_are_woken_and_cleaned_up_when_job_finishes(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running(CountingLedger()) as node:
        home = home_of(node)
        job_id = await home.submit("ann", SPEC)
        woken: list[float] = []

        async def wait() -> None:
            await home.wait(job_id, 1000)
            woken.append(trio.current_time())

        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(wait)
            await trio.sleep(5)
            (start,) = node.of(StartContainer)
            assert isinstance(start, StartContainer)
            node.effects.post(ContainerStarted(start.allocation.id, 0.0))
            await trio.sleep(5)
            assert woken == []
            node.effects.post(ContainerEnded(start.allocation.id, Result(exit_code=0)))
            ended_s = trio.current_time()
        assert woken == [pytest.approx(ended_s, abs=1)] * 3
        assert home._waiting == {}


async def test_timed_out_or_invalid_wait_is_cleaned_up_when_job_changes(
    autojump_clock: trio.abc.Clock,
) -> None:
    async with running(CountingLedger()) as node:
        home = home_of(node)
        job_id = await home.submit("ann", SPEC)
        start_s = trio.current_time()
        await home.wait(job_id, 7.0)
        assert trio.current_time() == pytest.approx(start_s + 7.0)
        with pytest.raises(UnknownJob):
            await home.wait(999_001, 7.0)
        home.changed(job_id)
        assert home._waiting == {}

"""A backup's report names the workloads that will lack data after a restore."""

import trio
from msgspec.structs import replace

from node.features.backup.missing import Stranded, find_needs, find_stranded, needed_archives
from scheduler.model.actions import StartContainer
from scheduler.model.events import CancelJob, ContainerEnded, ContainerStarted
from scheduler.model.spec.files import Files
from scheduler.model.spec.transfers import Input
from scheduler.model.task import Result
from tests.node.shell import SPEC, CountingLedger, running

NAMED = "sha256:" + "1" * 64
OTHER = "sha256:" + "2" * 64


async def test_only_unfinished_jobs_whose_data_is_lost_are_named(autojump_clock):
    ledger = CountingLedger()
    async with running(ledger) as node:

        async def hold(**fields):
            return await node.submit(replace(SPEC, queueing=replace(SPEC.queueing, hold=True), **fields))

        finished = await node.submit()
        await trio.sleep(5)
        (start,) = node.of(StartContainer)
        node.effects.post(ContainerStarted(start.allocation.id, 1.0))
        node.effects.post(ContainerEnded(start.allocation.id, Result(0, artifacts=OTHER)))
        await trio.sleep(5)
        step = await hold(files=Files(inputs=(Input(finished),)))
        pending = await hold(image="a", image_digest=NAMED)
        await hold(files=Files(inputs=(Input(pending),)), image="a", image_digest=f"a:1@{OTHER}")
        upload = await hold(files=Files(uploads=(OTHER,)))
        unnamed = await hold(image="a", image_digest=OTHER)
        await node.effects.request(CancelJob(await hold(files=Files(uploads=(OTHER,))), 0.0))
    needs = find_needs([ledger.durable], 100.0, {NAMED})
    assert find_stranded(needs) == Stranded([f"job {upload}"], [f"job {step}"], [f"job {unnamed}"])
    needed = needed_archives(needs)
    assert sorted((archive.is_image, archive.digest) for archive in needed) == [(False, OTHER), (True, OTHER)]
    assert find_stranded(needs, needed) == Stranded([], [], [])

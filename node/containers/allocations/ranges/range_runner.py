"""Works off ranges: starts their workers, follows their journals, and tells the scheduler by the piece.

Carries out StartRange, ShortenRange and RemoveRange, and posts RangeProgressed. Tasks that last are `runner.py`'s from
then on. Whatever goes wrong with a range before its tasks begin only gives them back, with the cause: alone, each is
told its own error.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field, replace
from math import inf

import trio

from node.base import logs
from node.containers.allocations.faults import EXPECTED
from node.containers.allocations.ranges.range_journal import RangeJournal
from node.containers.allocations.ranges.range_tasks import common_spec, own_texts, range_of
from node.containers.allocations.services import RunnerServices
from node.containers.images.reference import split_stack
from node.containers.images.stack import ImageStack
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.range_directory import Entry, RangeDirectory, Step
from node.containers.runtime.spec import ContainerSpec, unmet
from node.containers.runtime.supervisor import POLL_INTERVAL_S, Spawned
from node.containers.runtime.workers import Workers
from scheduler.model.events import RangeProgressed
from scheduler.model.task import Allocation
from scheduler.model.task_range import LASTING_S, RANGE_S, RangeId, TaskRange

log = logs.get("allocations")

LOOK_S = 0.1
"""How often a journal is read, and for how long free slots wait for the others: parted, they would stay so."""
FORMER_WORKERS_S = 2 * LASTING_S + 2.0
"""How long a new agent waits for the workers of the former one to end their tasks, or to leave with them."""


@dataclass(slots=True, eq=False)
class _Run:
    """A range between its start and its removal. Its workers are known by their numbers.

    `until_s`: when the last task may begin, on trio's clock. `slots`: as last told. `gone`: workers that have ended
    since the last look. `images`: what it holds.
    """

    journal: RangeJournal
    keep: int
    slots: int
    until_s: float = inf
    at_work: set[int] = field(default_factory=set)
    waiting: set[int] = field(default_factory=set)
    gone: list[int] = field(default_factory=list)
    cause: str = ""
    images: tuple[str, ...] = ()
    setting_up: trio.CancelScope = field(default_factory=trio.CancelScope)
    changed: trio.Event = field(default_factory=trio.Event)

    @property
    def is_over(self) -> bool:
        """Whether no more workers are needed."""
        return trio.current_time() >= self.until_s

    def end(self) -> None:
        self.until_s = min(self.until_s, trio.current_time())

    def name(self, worker: int) -> str:
        return f"{self.journal.work.id}.{worker}"


class RangeRunner:
    """`spec_of`: the container of an allocation with these images. `lasts`: told of a task that has a container's
    directory now, before the scheduler is."""

    def __init__(
        self,
        services: RunnerServices,
        spec_of: Callable[[Allocation, ImageStack | None], Awaitable[ContainerSpec]],
        lasts: Callable[[ContainerSpec], None],
        post: Callable[[RangeProgressed], None],
        nursery: trio.Nursery,
    ) -> None:
        self._services = services
        self._spec_of = spec_of
        self._lasts = lasts
        self._post = post
        self._nursery = nursery
        self._runs: dict[RangeId, _Run] = {}

    @property
    def _workers(self) -> Workers:
        return self._services.runtime.workers

    def _journal(self, work: TaskRange) -> RangeJournal:
        return RangeJournal(work, self._workers, self._services.output, self._services.host)

    async def recover(self, *, restarted: bool) -> list[RangeProgressed]:
        """After a restart, before containers are looked for: end the former agent's ranges; return what became of them.

        `restarted`: the host was, too.
        """
        directories = [each for each in self._workers.directories() if _has_stopped(each)]
        with trio.move_on_after(FORMER_WORKERS_S):
            while any(each.is_locked() for each in directories):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
        events = []
        for directory in directories:
            common = directory.spec()
            assert common is not None
            journal = self._journal(range_of(common))
            entries = journal.directory.read_journal()
            journal.keep_output(entries)
            journal.take(entries, common)
            journal.close(surely=not restarted and not directory.is_locked())
            events.append(RangeProgressed(journal.work.home, journal.news(0)))
        return events

    def start(self, work: TaskRange) -> None:
        journal = self._journal(work)
        run = self._runs[work.id] = _Run(journal, len(journal.indices), work.slots)
        self._nursery.start_soon(self._run, run)

    def shorten(self, id_: RangeId, keep: int) -> None:
        run = self._runs.get(id_)
        if run is not None and keep < run.keep:
            run.keep = keep
            run.changed.set()
            if not keep:
                run.setting_up.cancel()

    def remove(self, id_: RangeId) -> None:
        run = self._runs.pop(id_, None)
        for digest in run.images if run is not None else ():
            self._services.images.store.release(digest, str(id_))
        try:
            self._workers.directory(str(id_)).discard()
        except OSError as error:
            log.warning("cannot remove a range's directory until the agent restarts", range=str(id_), why=str(error))

    # --- one range

    async def _run(self, run: _Run) -> None:
        surely = True
        try:
            with run.setting_up:
                common = await self._common(run)
            if run.keep:
                self._fill(run, common)
                surely = False
                await self._work_off(run, common)
        except* EXPECTED as errors:
            run.cause = str(errors.exceptions[0])
            log.warning("returning a range to the scheduler", range=str(run.journal.work.id), why=run.cause)
        except* Exception:
            run.cause = "internal error in the node's agent (see its log)"
            log.exception("a range failed with an internal error", range=str(run.journal.work.id))
        finally:
            run.journal.directory.close()
        for worker in run.at_work:
            self._workers.leave(run.name(worker), tidy=False)
        if run.slots:
            _has_stopped(run.journal.directory)
            run.journal.close(surely=surely)
            self._tell(run, 0)

    async def _common(self, run: _Run) -> ContainerSpec:
        work, runtime, images = run.journal.work, self._services.runtime, self._services.images
        if work.spec.image_digest and "rootfs" in runtime.features:
            run.images = await images.acquire(split_stack(work.spec.image_digest), str(work.id))
        first = work.allocation(run.journal.indices[0])
        spec = await self._spec_of(first, images.stack(run.images) if run.images else None)
        self._services.grants.forget(spec.name)  # with secrets it shares no container, and is given back
        if missing := unmet(spec, runtime.features):
            raise UnsupportedError(runtime.name, missing)
        return common_spec(spec, work, first)

    def _fill(self, run: _Run, common: ContainerSpec) -> None:
        journal = run.journal
        tasks = [own_texts(journal.work.allocation(index), self._services.host) for index in journal.indices]
        journal.directory.fill(common, self._workers.files(common), tasks)

    async def _work_off(self, run: _Run, common: ContainerSpec) -> None:
        everyone, kept = range(run.slots), len(run.journal.indices)
        together = 1 if self._workers.need_containers else run.slots
        run.waiting.update(everyone)
        async with trio.open_nursery() as nursery:
            for first in everyone[::together]:
                nursery.start_soon(self._work, run, common, everyone[first : first + together])
            while run.slots:
                if run.keep < kept:
                    kept = run.keep
                    run.journal.give_back(run.journal.directory.shorten(kept))
                    if not kept:
                        run.end()
                await self._look(run, common)
                with trio.move_on_after(LOOK_S if run.slots else 0):
                    await run.changed.wait()
                run.changed = trio.Event()

    async def _work(self, run: _Run, common: ContainerSpec, workers: range) -> None:
        """Start these workers once they have a place, unless the others have done all by then."""
        name = run.name(workers.start)
        try:
            orders = await self._workers.enter(replace(common, name=name))
            if run.is_over:
                self._workers.leave(name, tidy=True)
                return
            run.until_s = min(run.until_s, trio.current_time() + RANGE_S)
            until_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + run.until_s - trio.current_time()) * 1000)
            orders += [("until_ms", until_ms), ("lasting_ms", int(LASTING_S * 1000))]
            orders += [("containers", self._workers.containers)]
            spawned = run.journal.directory.start(self._workers.program, workers, orders)
        except EXPECTED as error:
            self._workers.leave(name, tidy=True)
            run.cause = str(getattr(error, "reason", error))
            run.end()
            run.changed.set()
            return
        finally:
            run.waiting.difference_update(workers)
        run.at_work.update(workers)
        self._nursery.start_soon(_reap, spawned)
        await spawned.started()
        run.gone.extend(workers)
        run.changed.set()

    async def _look(self, run: _Run, common: ContainerSpec) -> None:
        journal, gone, run.gone = run.journal, run.gone, []
        entries = journal.directory.read_journal()
        if any(each.step is Step.WROTE for each in entries):
            await trio.to_thread.run_sync(journal.keep_output, entries)
        journal.take(entries, common)
        left = self._follow_workers(run, entries)
        for worker in run.at_work.intersection(gone):
            run.at_work.remove(worker)
            journal.worker_gone(worker)
            self._workers.leave(run.name(worker), tidy=False)
        needed = len(run.at_work) + (0 if run.is_over else len(run.waiting))
        if not needed:
            run.end()
            journal.close()
        gathers = needed and run.is_over and trio.current_time() < run.until_s + LOOK_S
        self._tell(run, run.slots - left if gathers else needed)

    def _follow_workers(self, run: _Run, entries: list[Entry]) -> int:
        """Tell the runtime what its workers did; return how many left with their tasks, and so with their slots."""
        lasting = 0
        for entry in entries:
            name = run.name(entry.worker)
            if entry.step is Step.LEFT:
                self._workers.leave(name, tidy=True)
                run.end()
            elif entry.step is Step.LASTS:
                spec = run.journal.lasting.pop(entry.place)
                self._workers.hand_over(name, spec.name)
                self._lasts(spec)
                lasting += 1
            else:
                if entry.step is not Step.BEGAN and self._workers.need_containers:
                    self._workers.worked(name, entry.exit.ran_s, LOOK_S)
                continue
            run.at_work.remove(entry.worker)
        return lasting

    def _tell(self, run: _Run, slots: int) -> None:
        news, had, run.slots = run.journal.news(slots, run.cause), run.slots, slots
        if slots != had or news.indices():
            self._post(RangeProgressed(run.journal.work.home, news))


def _has_stopped(directory: RangeDirectory) -> bool:
    """Let no worker begin another task. False for a directory that is not whole: it is removed."""
    try:
        directory.shorten(0)
        if directory.spec() is not None and (directory.path / "journal").exists():
            return True
    except FileNotFoundError:
        log.debug("a range was never started", range=directory.name)
    directory.discard()
    return False


async def _reap(spawned: Spawned) -> None:
    await spawned.wait_over()
    spawned.is_over()

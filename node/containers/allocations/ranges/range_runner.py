"""Run ranges: start their workers, follow their journals, and report progress to the scheduler in batches.

This module executes StartRange, ShortenRange and RemoveRange, and posts RangeProgressed. Long-running tasks are handed
over to `runner.py`.

If a range fails before its tasks start, the tasks are returned to the scheduler with the cause. Each task then gets its
own error when it is started individually.
"""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from math import inf

import trio

from node.base import logs
from node.containers.allocations.allocation_spec import allocation_spec
from node.containers.allocations.faults import EXPECTED_ERRORS
from node.containers.allocations.ranges.range_journal import RangeJournal
from node.containers.allocations.ranges.range_tasks import common_spec, range_of, task_fields
from node.containers.allocations.ranges.task_containers import NeedsIndividualStart, TaskContainers
from node.containers.allocations.services import RunnerServices
from node.containers.runtime.errors import UnsupportedError
from node.containers.runtime.launcher import exceeds_buffers
from node.containers.runtime.range_directory import JournalEntry, JournalStep, RangeDirectory
from node.containers.runtime.spec import ContainerSpec, missing_features
from node.containers.runtime.supervisor import POLL_INTERVAL_S, SpawnedSupervisor
from node.containers.runtime.workers import WorkerEnvironment, Workers
from node.images.reference import split_stack
from scheduler.model.events import RangeProgressed
from scheduler.model.task_range import LONG_RUNNING_S, RANGE_S, RangeId, TaskRange

log = logs.get("allocations")

POLL_S = 0.1
"""The interval between journal reads.

Free slots also wait this long for the range's other slots, because slots that are released separately would stay
fragmented.
"""
CONTAINERS_POLL_S = 0.4
"""POLL_S for ranges that create a container for each task. Such tasks finish too rarely to fill a report sooner."""
PREVIOUS_WORKERS_TIMEOUT_S = 2 * LONG_RUNNING_S + 2.0
"""How long a new agent waits for the previous agent's workers to finish their tasks or to leave the range with them."""
REMEMBERED_JOBS_MAX = 64


@dataclass(slots=True, eq=False)
class _Run:
    """The state of a range between its start and its removal. Workers are identified by number."""

    journal: RangeJournal
    environment: WorkerEnvironment
    keep: int
    """The number of leading tasks that may start. Shortening the range lowers it."""
    slots: int
    """The number of slots that was last reported to the scheduler."""
    until_s: float = inf
    """The deadline for starting a task, on trio's clock."""
    active: set[int] = field(default_factory=set)
    waiting: set[int] = field(default_factory=set)
    exited: list[int] = field(default_factory=list)
    """The workers that have exited since the last poll."""
    cause: str = ""
    images: tuple[str, ...] = ()
    """The images that the range holds."""
    containers: TaskContainers | None = None
    """Set if each task gets a new container."""
    started: int = 0
    """The number of tasks that the workers have taken."""
    began_s: float = field(default_factory=trio.current_time)
    setting_up: trio.CancelScope = field(default_factory=trio.CancelScope)
    changed: trio.Event = field(default_factory=trio.Event)

    @property
    def is_expired(self) -> bool:
        """Whether the deadline has passed, so that no more workers are needed."""
        return trio.current_time() >= self.until_s

    @property
    def poll_s(self) -> float:
        return POLL_S if self.containers is None else CONTAINERS_POLL_S

    def expire(self) -> None:
        self.until_s = min(self.until_s, trio.current_time())

    def name(self, worker: int) -> str:
        return f"{self.journal.work.id}.{worker}"


@dataclass(eq=False)
class RangeRunner:
    """Runs the ranges of one node.

    `on_long_running` is called when a task gets its own container directory, before the scheduler is notified.
    `remove_soon` removes a container in the background.
    """

    services: RunnerServices
    on_long_running: Callable[[ContainerSpec], None]
    remove_soon: Callable[[str], None]
    post: Callable[[RangeProgressed], None]
    nursery: trio.Nursery

    def __post_init__(self) -> None:
        self._runs: dict[RangeId, _Run] = {}
        self._start_rates: dict[int, float] = {}
        """The containers per second that each job's last range started here. The most recent job is last."""

    @property
    def _workers(self) -> Workers:
        return self.services.runtime.workers

    def _journal(self, work: TaskRange) -> RangeJournal:
        return RangeJournal(work, self.services)

    async def recover(self, *, restarted: bool) -> list[RangeProgressed]:
        """Stop the previous agent's ranges and return their progress. Call this before recovering containers.

        `restarted` is whether the host has also rebooted.
        """
        directories = [directory for directory in self._workers.directories() if _stop_range(directory)]
        with trio.move_on_after(PREVIOUS_WORKERS_TIMEOUT_S):
            while any(directory.is_locked() for directory in directories):  # noqa: ASYNC110
                await trio.sleep(POLL_INTERVAL_S)
        events = []
        for directory in directories:
            common = directory.spec()
            assert common is not None
            journal = self._journal(range_of(common))
            entries = journal.directory.read_journal()
            journal.store_output(entries)
            journal.apply(entries, common)
            journal.close(certain=not restarted and not directory.is_locked())
            events.append(RangeProgressed(journal.work.home, journal.take_progress(slots=0)))
        return events

    def start(self, work: TaskRange) -> None:
        journal = self._journal(work)
        run = _Run(journal, self._workers, keep=len(journal.indices), slots=work.slots)
        self._runs[work.id] = run
        self.nursery.start_soon(self._run, run)

    def owners(self) -> set[str]:
        return {run.journal.work.owner for run in self._runs.values()}

    def shorten(self, id_: RangeId, keep: int) -> None:
        run = self._runs.get(id_)
        if run is not None and keep < run.keep:
            run.keep = keep
            run.changed.set()
            if not keep:
                run.setting_up.cancel()

    def remove(self, id_: RangeId) -> None:
        run = self._runs.pop(id_, None)
        if run is not None:
            for digest in run.images:
                self.services.images.store.release(digest, str(id_))
        try:
            self._workers.directory(str(id_)).discard()
        except OSError as error:
            log.warning(
                "cannot remove a task range's directory until the agent restarts", range=str(id_), why=str(error)
            )

    # --- Running one range

    async def _run(self, run: _Run) -> None:
        certain = True
        try:
            with run.setting_up:
                common = await self._build_common_spec(run)
            if run.keep:
                await self._fill(run, common)
                certain = False
                await self._run_workers(run, common)
        except* NeedsIndividualStart as errors:
            run.cause = str(errors.exceptions[0])
            log.info("starting a job's tasks individually", job=run.journal.work.id.job, why=run.cause)
        except* EXPECTED_ERRORS as errors:
            run.cause = str(errors.exceptions[0])
            log.warning(
                "cannot run a task range; returning its unstarted tasks", range=str(run.journal.work.id), why=run.cause
            )
        except* Exception:
            run.cause = "internal error in the node's agent (see its log)"
            log.exception("a task range failed with an internal error", range=str(run.journal.work.id))
        finally:
            run.journal.directory.close()
        for worker in run.active:
            self._leave(run, run.name(worker), clean=False)
        for worker in run.journal.worker_limits:  # includes the workers whose setup was interrupted
            self.services.limiter.release_worker(run.name(worker))
        if run.slots:
            _stop_range(run.journal.directory)
            run.journal.close(certain=certain)
            await self._report(run, slots=0)
        if run.containers is not None:
            run.containers.close()

    async def _build_common_spec(self, run: _Run) -> ContainerSpec:
        work = run.journal.work
        runtime = self.services.runtime
        images = self.services.images
        if self.services.hooks is not None and self.services.hooks.apply_to(work.spec):
            raise NeedsIndividualStart("this node runs a prolog or an epilog for each task")
        if work.spec.image_digest and "rootfs" in runtime.features:
            run.images = await images.acquire(split_stack(work.spec.image_digest), str(work.id))
        first = work.allocation(run.journal.indices[0])
        spec = await allocation_spec(self.services, first, images.stack(run.images) if run.images else None)
        self.services.grants.forget(spec.name)  # a task with secrets cannot share a container and is returned
        if exceeds_buffers(spec):
            raise NeedsIndividualStart("the environment and the arguments are too large for a worker")
        if missing := missing_features(spec, runtime.features):
            raise UnsupportedError(runtime.name, missing)
        return common_spec(spec, work, first)

    async def _fill(self, run: _Run, common: ContainerSpec) -> None:
        journal = run.journal
        tasks: list[Iterable[str]]
        if self._workers.needs_template(common):
            run.containers = TaskContainers(self.services, journal.work, self.remove_soon)
            # Preparing a task takes time and an address, so only the tasks that are likely to start are prepared.
            rate = self._start_rates.get(journal.work.id.job, run.slots / RANGE_S)
            expected = max(run.slots, round(2 * rate * journal.work.duration_s))
            run.environment, tasks = await run.containers.prepare(common, journal.indices[: min(run.keep, expected)])
            journal.returns_failed_starts = True
        else:
            tasks = [task_fields(common, journal.work, index, self.services.host) for index in journal.indices]
        run.keep = min(run.keep, journal.directory.fill(common, run.environment.files(common), tasks))

    def _remember_rate(self, job: int, run: _Run) -> None:
        self._start_rates.pop(job, None)
        self._start_rates[job] = run.started / max(POLL_S, trio.current_time() - run.began_s)
        if len(self._start_rates) > REMEMBERED_JOBS_MAX:
            oldest_job = next(iter(self._start_rates))
            del self._start_rates[oldest_job]

    async def _run_workers(self, run: _Run, common: ContainerSpec) -> None:
        all_workers = range(run.slots)
        task_count = len(run.journal.indices)
        batch_size = 1 if run.environment.need_containers else run.slots
        run.waiting.update(all_workers)
        async with trio.open_nursery() as nursery:
            for first in all_workers[::batch_size]:
                nursery.start_soon(self._start_workers, run, common, all_workers[first : first + batch_size])
            while run.slots:
                if run.keep < task_count:
                    task_count = run.keep
                    run.journal.return_unstarted(run.journal.directory.shorten(task_count))
                    if not task_count:
                        run.expire()
                await self._poll(run, common)
                with trio.move_on_after(run.poll_s if run.slots else 0):
                    await run.changed.wait()
                run.changed = trio.Event()

    async def _start_workers(self, run: _Run, common: ContainerSpec, workers: range) -> None:
        """Start these workers once they have an environment, unless the range is finished by then."""
        name = run.name(workers.start)
        try:
            spec = self.services.limiter.dedicate(replace(common, name=name), run.journal.work.spec)
            run.journal.worker_limits[workers.start] = spec.limits
            directives = await run.environment.enter(spec)
            if run.is_expired:
                self._leave(run, name, clean=True)
                return
            run.until_s = min(run.until_s, trio.current_time() + run.journal.work.duration_s)
            until_ms = int((time.clock_gettime(time.CLOCK_BOOTTIME) + run.until_s - trio.current_time()) * 1000)
            directives += [("until_ms", until_ms), ("lasting_ms", int(LONG_RUNNING_S * 1000))]
            directives += [("containers", self._workers.containers), ("failures_max", run.journal.work.failures_max)]
            spawned = run.journal.directory.start(self._workers.program, workers, directives)
        except EXPECTED_ERRORS as error:
            self._leave(run, name, clean=True)
            run.cause = str(getattr(error, "reason", error))
            run.expire()
            run.changed.set()
            return
        finally:
            run.waiting.difference_update(workers)
        run.active.update(workers)
        self.nursery.start_soon(_reap, spawned)
        await spawned.started()
        run.exited.extend(workers)
        run.changed.set()

    async def _poll(self, run: _Run, common: ContainerSpec) -> None:
        journal = run.journal
        exited = run.exited
        run.exited = []
        entries = journal.directory.read_journal()
        if any(entry.step is JournalStep.WROTE for entry in entries):
            await trio.to_thread.run_sync(journal.store_output, entries)
        journal.apply(entries, common)
        run.cause = run.cause or journal.start_error
        handed_over = self._follow_workers(run, entries)
        for worker in run.active.intersection(exited):
            run.active.remove(worker)
            journal.worker_exited(worker)
            self._leave(run, run.name(worker), clean=False)
        needed_slots = len(run.active) + (0 if run.is_expired else len(run.waiting))
        if not needed_slots:
            run.expire()
            journal.close()
        is_batching = needed_slots and run.is_expired and trio.current_time() < run.until_s + run.poll_s
        await self._report(run, run.slots - handed_over if is_batching else needed_slots)

    def _follow_workers(self, run: _Run, entries: list[JournalEntry]) -> int:
        """Report the workers' activity to the runtime. Return how many left with a long-running task and its slot."""
        long_running = 0
        for entry in entries:
            name = run.name(entry.worker)
            if entry.step is JournalStep.LEFT:
                self._leave(run, name, clean=True)
                run.expire()
            elif entry.step is JournalStep.LASTS:
                spec = run.journal.long_running.pop(entry.place)
                run.environment.hand_over(name, spec.name)
                self.services.limiter.release_worker(name, spec.name)
                self.on_long_running(spec)
                long_running += 1
            else:
                if entry.step is JournalStep.BEGAN:
                    run.started += 1
                elif run.environment.need_containers:
                    run.environment.record_run(name, entry.exit.ran_s, POLL_S)
                continue
            run.active.remove(entry.worker)
        return long_running

    def _leave(self, run: _Run, worker: str, *, clean: bool) -> None:
        run.environment.leave(worker, clean=clean)
        self.services.limiter.release_worker(worker)

    async def _report(self, run: _Run, slots: int) -> None:
        progress = run.journal.take_progress(slots, run.cause)
        previous_slots = run.slots
        run.slots = slots
        if run.containers is not None:
            await run.containers.release(progress)
            if not slots:
                self._remember_rate(progress.id.job, run)
        if slots != previous_slots or progress.indices():
            self.post(RangeProgressed(run.journal.work.home, progress))


def _stop_range(directory: RangeDirectory) -> bool:
    """Prevent workers from starting more tasks. If the directory is incomplete, remove it and return False."""
    try:
        directory.shorten(0)
        if directory.spec() is not None and (directory.path / "journal").exists():
            return True
    except FileNotFoundError:
        log.debug("a range was never started", range=directory.name)
    directory.discard()
    return False


async def _reap(spawned: SpawnedSupervisor) -> None:
    await spawned.wait_exited()
    spawned.try_reap()

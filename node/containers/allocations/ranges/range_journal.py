"""Convert a range's journal into progress reports for the scheduler, and collect the output of its tasks.

Each task is reported exactly once: as finished, long-running, never started, or with an unknown outcome.
"""

from collections.abc import Iterable
from dataclasses import replace

import msgspec

from node.base import logs
from node.containers.allocations.container_spec import result
from node.containers.allocations.faults import is_node_fault
from node.containers.allocations.ranges.range_tasks import full_spec, task_spec
from node.containers.allocations.services import RunnerServices
from node.containers.allocations.task_logs.last_lines import last_lines, with_last_lines
from node.containers.allocations.task_logs.output import Claim
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.range_directory import JournalEntry, JournalStep, RangeDirectory
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.start_failure import start_error_for
from scheduler.model.task import AllocationId, Result
from scheduler.model.task_range import FIRST_ATTEMPT, RangeProgress, TaskRange

log = logs.get("allocations")


class RangeJournal:
    """Tracks the tasks of one range by their position in it.

    `long_running` holds the specs of the tasks that have left the range to run as ordinary containers.
    """

    def __init__(self, work: TaskRange, services: RunnerServices) -> None:
        workers = services.runtime.workers
        self.work = work
        self.indices = work.indices()
        self.directory: RangeDirectory = workers.directory(str(work.id))
        self.long_running: dict[int, ContainerSpec] = {}
        self.worker_limits: dict[int, AdditionalLimits] = {}
        """The limits of each worker's container, which differ in their dedicated cores."""
        self.returns_failed_starts = False
        """Whether a task whose container failed to start counts as unstarted, so that it gets an individual start."""
        self.start_error = ""
        """The reason for the last such failure."""
        self._workers = workers
        self._output = services.output
        self._host = services.host
        self._network = services.network
        self._unstarted = set(range(len(self.indices)))
        self._stored_whole: set[int] = set()
        self._running: dict[int, int] = {}
        """The worker of each task that has started and not finished."""
        self._progress = RangeProgress(work.id, slots=0)

    def name(self, position: int) -> str:
        return str(AllocationId(self.work.id.job, self.indices[position], FIRST_ATTEMPT))

    def store_output(self, entries: Iterable[JournalEntry]) -> None:
        """Move the output of finished tasks to the output store. Run this method in a thread, before `apply`."""
        for entry in (entry for entry in entries if entry.step is JournalStep.WROTE):
            name = self.name(entry.place)
            claim = Claim.of(self.work.owner, self.work.spec, entry.exit)
            try:
                if self._output.move_in(name, self.directory.path / name, claim):
                    self._stored_whole.add(entry.place)
            except OSError as error:
                log.warning("cannot store a task's output", allocation=name, why=str(error))

    def apply(self, entries: Iterable[JournalEntry], common: ContainerSpec) -> None:
        ended = []
        long_running = []
        unstarted = []
        for entry in entries:
            if entry.step is JournalStep.LEFT:
                self.worker_exited(entry.worker)  # mid-task if the disk was too full to record the exit
                continue
            self._unstarted.discard(entry.place)
            self._running[entry.place] = entry.worker
            if entry.step is JournalStep.BEGAN:
                continue
            if entry.step is JournalStep.LASTS:
                long_running.append(self.indices[entry.place])
                self._write_spec(entry, common)
            elif self._is_returned(entry):
                unstarted.append(self.indices[entry.place])
            else:
                ended.append((self.indices[entry.place], self._result(entry, common)))
            del self._running[entry.place]
        progress = self._progress
        self._progress = msgspec.structs.replace(
            progress,
            ended=(*progress.ended, *ended),
            long_running=(*progress.long_running, *long_running),
            untouched=(*progress.untouched, *unstarted),
        )

    def _is_returned(self, entry: JournalEntry) -> bool:
        if not self.returns_failed_starts:
            return False
        exit_ = entry.exit
        if exit_.started_unix_s is not None:
            return False
        self.start_error = f"a container failed to start: {exit_.error}"
        return True

    def worker_exited(self, worker: int) -> None:
        """Record that a worker has exited. The outcome of the task that it was running is unknown."""
        for position in [position for position, owner in self._running.items() if owner == worker]:
            del self._running[position]
            self._progress = msgspec.structs.replace(
                self._progress, unknown=(*self._progress.unknown, self.indices[position])
            )

    def return_unstarted(self, first: int = 0, *, certain: bool = True) -> None:
        """Report the unstarted tasks from position `first` on, which will no longer be started.

        If `certain` is false, the journal may be missing some starts, so these tasks are reported as unknown.
        """
        positions = sorted(position for position in self._unstarted if position >= first)
        self._unstarted.difference_update(positions)
        indices = [self.indices[position] for position in positions]
        progress = self._progress
        if certain:
            self._progress = msgspec.structs.replace(progress, untouched=(*progress.untouched, *indices))
        else:
            self._progress = msgspec.structs.replace(progress, unknown=(*progress.unknown, *indices))

    def close(self, *, certain: bool = True) -> None:
        """Account for all remaining tasks."""
        for worker in set(self._running.values()):
            self.worker_exited(worker)
        self.return_unstarted(certain=certain)

    def take_progress(self, slots: int, cause: str = "") -> RangeProgress:
        """Return the progress since the last call."""
        progress = self._progress
        self._progress = RangeProgress(self.work.id, slots=0)
        return msgspec.structs.replace(progress, slots=slots, cause=cause[:1000])

    def _result(self, entry: JournalEntry, common: ContainerSpec) -> Result:
        exit_ = entry.exit
        name = self.name(entry.place)
        if entry.step is JournalStep.ENDED:
            self._output.forget(name)
        if exit_.started_unix_s is None:
            error = start_error_for(name, exit_)
            return Result(error=error.reason, unfit=is_node_fault(error), not_started=True)
        if exit_.exit_code:  # The explanation depends on the program, which can differ between rows.
            exit_ = self._workers.explain(task_spec(common, self.work, self.indices[entry.place]), exit_)
        task_result = result(exit_, self.work.spec)
        if entry.place not in self._stored_whole:
            task_result = self._output.with_loss(task_result, self.work.spec)
        if task_result.success or entry.step is JournalStep.ENDED:
            return task_result
        return with_last_lines(task_result, last_lines(self._output.read, name))

    def _write_spec(self, entry: JournalEntry, common: ContainerSpec) -> None:
        """Write the spec of a long-running task, whose worker could only lock an empty spec file.

        If a spec exists or the directory is gone, a previous agent has already handled the task.
        """
        directory = ContainerDirectory(self._workers.containers / self.name(entry.place))
        allocation = self.work.allocation(self.indices[entry.place])
        network = self._network.spec_of(allocation) if self._network is not None else None
        spec = task_spec(common, self.work, allocation.id.index, network)
        spec = full_spec(spec, allocation, self._host, entry.details)
        spec = replace(spec, limits=self.worker_limits.get(entry.worker, spec.limits))
        self.long_running[entry.place] = spec
        try:
            if directory.exists() and directory.spec() is None:
                directory.write_updated_spec(spec)
        except OSError as error:
            log.warning(
                "cannot write a task's spec, so exec and update will not work for it",
                allocation=spec.name,
                why=str(error),
            )

"""Turns what a range's workers wrote down into what the scheduler is told, and takes over what their tasks left.

Owns which tasks are accounted for: each is told of once. May not know how workers are started.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from node.base import logs
from node.containers.allocations.container_spec import result
from node.containers.allocations.faults import is_nodes_fault
from node.containers.allocations.ranges.range_tasks import whole_spec
from node.containers.allocations.resources.host_grants import HostGrants
from node.containers.allocations.task_logs.last_lines import last_lines
from node.containers.allocations.task_logs.output import OutputStore
from node.containers.runtime.directory import ContainerDirectory
from node.containers.runtime.range_directory import Entry, RangeDirectory, Step
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.start_failure import not_started
from node.containers.runtime.workers import Workers
from scheduler.model.task import AllocationId, Result
from scheduler.model.task_range import FIRST_ATTEMPT, RangeProgress, TaskRange

log = logs.get("allocations")


class RangeJournal:
    """Of one range; its tasks are known by their places in it. `lasting`: the specs of those that have left it."""

    def __init__(self, work: TaskRange, workers: Workers, output: OutputStore, host: HostGrants) -> None:
        self.work, self.indices = work, work.indices()
        self.directory: RangeDirectory = workers.directory(str(work.id))
        self.lasting: dict[int, ContainerSpec] = {}
        self._workers, self._output, self._host = workers, output, host
        self._untouched = set(range(len(self.indices)))
        self._running: dict[int, int] = {}
        """The worker of each task that has begun, and not ended."""
        self._news = RangeProgress(work.id, 0)

    def name(self, place: int) -> str:
        return str(AllocationId(self.work.id.job, self.indices[place], FIRST_ATTEMPT))

    def keep_output(self, entries: Iterable[Entry]) -> None:
        """Before `take`: move what ended tasks wrote to where it is kept. In a thread."""
        for name in (self.name(each.place) for each in entries if each.step is Step.WROTE):
            try:
                self._output.take(name, self.directory.path / name)
            except OSError as error:
                log.warning("cannot store a task's output", allocation=name, why=str(error))

    def take(self, entries: Iterable[Entry], common: ContainerSpec) -> None:
        ended, lasting = [], []
        for entry in entries:
            if entry.step is Step.LEFT:
                self.worker_gone(entry.worker)  # in the middle of a task if the disk had no room for its end
                continue
            self._untouched.discard(entry.place)
            self._running[entry.place] = entry.worker
            if entry.step is Step.LASTS:
                lasting.append(self.indices[entry.place])
                self._give_spec(entry, common)
            elif entry.step is not Step.BEGAN:
                ended.append((self.indices[entry.place], self._result(entry, common)))
            if entry.step is not Step.BEGAN:
                del self._running[entry.place]
        news = self._news
        self._news = msgspec.structs.replace(news, ended=(*news.ended, *ended), lasting=(*news.lasting, *lasting))

    def worker_gone(self, worker: int) -> None:
        """Nothing more comes of a worker: the task that it was in the middle of went with it."""
        for place in [place for place, its in self._running.items() if its == worker]:
            del self._running[place]
            self._news = msgspec.structs.replace(self._news, unknown=(*self._news.unknown, self.indices[place]))

    def give_back(self, first: int = 0, *, surely: bool = True) -> None:
        """No task from this place on is begun any more. Not `surely`: the journal may lack some that were."""
        places = sorted(place for place in self._untouched if place >= first)
        self._untouched.difference_update(places)
        field = "untouched" if surely else "unknown"
        indices = (*getattr(self._news, field), *map(self.indices.__getitem__, places))
        self._news = msgspec.structs.replace(self._news, **{field: indices})

    def close(self, *, surely: bool = True) -> None:
        """Account for all that is left."""
        for worker in set(self._running.values()):
            self.worker_gone(worker)
        self.give_back(surely=surely)

    def news(self, slots: int, cause: str = "") -> RangeProgress:
        """Return what became of tasks since the last call."""
        news, self._news = self._news, RangeProgress(self.work.id, 0)
        return msgspec.structs.replace(news, slots=slots, cause=cause[:1000])

    def _result(self, entry: Entry, common: ContainerSpec) -> Result:
        ending, name = entry.exit, self.name(entry.place)
        if entry.step is Step.ENDED:
            self._output.forget(name)
        if ending.started_unix_s is None:
            error = not_started(name, ending)
            return Result(error=error.reason, unfit=is_nodes_fault(error))
        ended = result(self._workers.explain(common, ending), self.work.spec)
        if ended.success or entry.step is Step.ENDED:
            return ended
        return msgspec.structs.replace(ended, last_lines=last_lines(self._output.read, name))

    def _give_spec(self, entry: Entry, common: ContainerSpec) -> None:
        """Its worker could only lock an empty one. One that has a spec was a former agent's, and may be gone."""
        directory = ContainerDirectory(self._workers.containers / self.name(entry.place))
        spec = whole_spec(common, self.work.allocation(self.indices[entry.place]), self._host, entry.more)
        self.lasting[entry.place] = spec
        try:
            if directory.exists() and directory.spec() is None:
                directory.write_changed(spec)
        except OSError as error:
            log.warning(
                "cannot write a task's spec, so it cannot be entered or updated", allocation=spec.name, why=str(error)
            )

"""Submit the jobs of a `map`, and provide one handle if it needs several."""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Any

from fofoca.client import Job
from fofoca.errors import ResultLost
from fofoca.functions.driver import event, graph, wait_until
from fofoca.functions.jobs import Inputs, Jobs
from fofoca.functions.machine.job_queue import can_resolve, resolve
from fofoca.functions.machine.model import Call, Outcome
from fofoca.functions.payload import MapShape, batches_archive, title
from fofoca.operations import Stream
from fofoca.results import JobStatus, Task

_SUCCESS = "succeeded"
"""The file through which the first of the two jobs that join a map's parts passes their success to the second."""


def submit_batches(
    jobs: Jobs, shape: MapShape, calls: list[Call], ranges: Iterable[range], parallelism: int | None
) -> Job | None:
    """Submit an array job for each range of batches. This blocks until those jobs can depend on their inputs."""
    name = calls[0].work.name
    submitted: list[Job] = []
    try:
        ranges = list(ranges)
        with event():
            for call in calls:
                graph.add(call)
                graph.hurry(call.needs)
        # With `parallelism`, each job waits for the previous one of its lane.
        lanes = min(parallelism or len(ranges), len(ranges))
        limit = "" if parallelism is None else f"%{parallelism // lanes}"
        fields = jobs.batch_fields(shape.chunksize)
        fields["argv"] = jobs.command(shape)
        for indices in ranges:
            fields["array"] = f"{indices[0]}-{indices[-1]}{limit}"
            if len(submitted) >= lanes:
                fields["queueing"] = {"after": [{"kind": "afterany", "job": submitted[-lanes].id}]}
            if job := _submit_part(jobs, {index: calls[index] for index in indices}, fields):
                submitted.append(job)
    except BaseException:  # The caller gets no handle for the jobs that have been submitted.
        with event():
            for call in calls:
                graph.cancel(call)
        raise
    return MapJobs(submitted, jobs, shape, name) if len(submitted) > 1 else next(iter(submitted), None)


def _submit_part(jobs: Jobs, batches: dict[int, Call], fields: dict[str, Any]) -> Job | None:
    """Submit batches that await the same inputs. Return None if those have failed, and with them the batches."""
    calls = list(batches.values())
    works = [call.work for call in calls]
    needs = None
    while needs is None:
        inputs = wait_until(partial(_inputs_of, calls))
        if any(call.is_finished for call in calls):
            return None
        uploads = dict.fromkeys(jobs.store({blob: None for work in works for blob in work.blobs}, works[0].code))
        with suppress(ResultLost):  # The next check repeats the lost input, or fails the batches.
            needs = [jobs.provide(own, uploads) for own in inputs or ()]
    header = pickle.dumps((min(batches), [(call.end, own) for call, own in zip(calls, needs, strict=True)]))
    archive = batches_archive([header, works[0].sections[0], *(work.sections[1] for work in works)])
    job = jobs.submit(calls, works[0], archive, [need for own in needs for need in own], list(uploads), fields)
    for call in calls:
        call.job = job
    jobs.watch_batches(job, batches)
    return job


def _inputs_of(calls: list[Call]) -> list[Inputs] | None:
    """Return the inputs of batches once a job can have them. If one batch has failed, so do the others."""
    for call in calls:
        graph.check_inputs(call)
    if any(call.is_finished for call in calls):
        for call in calls:
            graph.finish(call, Outcome([], ResultLost("An argument of another call in this job has been released.")))
    return [resolve(call.needs) for call in calls] if all(can_resolve(call.needs) for call in calls) else None


class MapJobs(Job):
    """Several array jobs with different task indices. The methods apply to all of them."""

    def __init__(self, jobs: Sequence[Job], owner: Jobs, shape: MapShape, name: str) -> None:
        self.jobs = jobs
        self._client = owner.client
        self._operations = owner.operations
        self._run = owner.run
        self._owner = owner
        self._shape = shape
        self._name = name

    @classmethod
    def of(cls, whole: Job, parts: Sequence[Job], owner: Jobs) -> MapJobs:
        """Return the handle for an existing job that stands for these parts."""
        status = whole.status()
        shape = MapShape.of(status.raw["asked"]["command"])
        assert shape is not None
        handle = cls(parts, owner, shape, status.name)
        handle.id = whole.id
        return handle

    @cached_property
    def id(self) -> int:  # type: ignore[override]
        """The ID of a small job that finishes after all parts, and that succeeds only if they all have.

        It is submitted at the first access. A single job with `afterok` would be cancelled at the first failure, while
        other parts still run.
        """
        ids = [job.id for job in self.jobs]
        verdict = self._owner.submit_script(
            self._name,
            f": > {_SUCCESS}",
            files={"artifacts": [_SUCCESS]},
            queueing={"after": [{"kind": "afterok", "job": job_id} for job_id in ids], "unmet": "cancel"},
        )
        advice = "To repeat it, call attach_map(ID).job.rerun(failed=True) of an Executor."
        failure = f"echo 'A part of this map has not succeeded. {advice}' >&2; exit 1"
        whole = self._owner.submit_script(
            self._name,
            f"{title(self._shape)}\ntest -e {_SUCCESS} || {{ {failure}; }}",
            files={"inputs": [{"job": verdict.id}]},
            queueing={"after": [{"kind": "afterany", "job": job_id} for job_id in (*ids, verdict.id)]},
        )
        self._owner.watcher.watch(whole.id, {0: _Cancellation(self.cancel)})
        return whole.id

    def __repr__(self) -> str:
        return f"Job({', '.join(str(job.id) for job in self.jobs)})"

    def _current(self) -> tuple[Job, JobStatus]:
        """Return an unfinished part, or else an unsuccessful one, or else the last one."""
        parts = [(job, job.status()) for job in reversed(self.jobs)]
        return min(parts, key=lambda part: (part[1].is_finished, part[1].state == "succeeded"))

    def _with_task(self, index: int | None) -> Job:
        parts = (job for job in self.jobs if index is None or any(task.index == index for task in job.tasks()))
        return next(parts, self.jobs[-1])

    def status(self) -> JobStatus:
        return self._current()[1]

    def explain(self) -> str:
        return self._current()[0].explain()

    def tasks(self) -> list[Task]:
        return [task for job in self.jobs for task in job.tasks()]

    def logs(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> str:
        return self._with_task(task).logs(task, rank=rank, stream=stream)

    def follow(self, task: int | None = None, *, rank: int = 0, stream: Stream = "both") -> Iterator[str]:
        return self._with_task(task).follow(task, rank=rank, stream=stream)

    def wait(self, timeout: float | None = None, *, check: bool = False) -> JobStatus:
        began = time.monotonic()
        for job in self.jobs:
            job.wait(None if timeout is None else max(0.0, began + timeout - time.monotonic()), check=check)
        return self.status()

    def download(self, directory: str | os.PathLike[str] = ".") -> list[Path]:
        stored = [job for job in self.jobs if any(task.artifacts for task in job.tasks())]
        return [path for job in stored or self.jobs for path in job.download(directory)]

    def rerun(self, *, failed: bool = False, **options: Any) -> Job:
        repeated = [job for job in self.jobs if not failed or job.state != "succeeded"]
        reruns = [job.rerun(failed=failed, **options) for job in repeated or self.jobs]
        return MapJobs(reruns, self._owner, self._shape, self._name)

    def cancel(self) -> None:
        for job in reversed(self.jobs):  # Later jobs can wait for earlier ones.
            job.cancel()

    def hold(self) -> None:
        for job in self.jobs:
            job.hold()

    def release(self) -> None:
        for job in self.jobs:
            job.release()


@dataclass
class _Cancellation:
    """A `Receiver` that cancels the parts of a map when someone cancels the job that stands for them."""

    cancel: Callable[[], None]

    def mark_started(self) -> None:
        pass

    def deliver(self, outcomes: list[Outcome]) -> None:
        pass

    def fail(self, error: BaseException | None) -> None:
        if error is None:
            self.cancel()

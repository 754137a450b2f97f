"""Submit the batches of a `map` as one array job, in which each task has its own files and dependencies."""

import pickle
from contextlib import suppress
from functools import partial

from fofoca.client import Job
from fofoca.errors import ResultLost
from fofoca.functions.driver import event, graph, wait_until
from fofoca.functions.jobs import Inputs, Jobs, TaskFiles
from fofoca.functions.machine.job_queue import can_resolve, resolve
from fofoca.functions.machine.model import Call, Need, Work
from fofoca.functions.map_plan import archive_ranges
from fofoca.functions.payload import MapShape, batches_archive

DEPENDENCIES_MAX = 5_000
"""The unfinished inputs of a map. This is half of the cluster's limit, because finished ones can count too."""
_FAILED_INPUT = "The call cannot run, because a future among its arguments has failed or was released."


def submit_batches(
    jobs: Jobs, shape: MapShape, calls: list[Call], parallelism: int | None, *, shares_state: bool
) -> Job | None:
    """Return the job of a map, or None if all its inputs have failed. This blocks until the job can depend on them."""
    batches = {call: (call.work, len(call.needs)) for call in calls}  # A finished call drops both.
    try:
        with event():
            for call in calls:
                graph.add(call)
                graph.hurry(call.needs)
        # Checking all batches at each event would slow down the submission of their inputs.
        for call in (call for call in calls if call.needs):
            wait_until(partial(_inputs_of, [call]))
        while True:
            inputs = wait_until(partial(_inputs_of, calls))
            assert inputs is not None
            if all(call.is_finished for call in calls):
                return None
            with suppress(ResultLost):  # The next check repeats the lost input, or fails its batch.
                tasks = _upload(jobs, batches, inputs)
                break
        limit = "" if parallelism is None else f"%{parallelism}"
        fields = {"argv": jobs.command(shape), "array": f"0-{len(calls) - 1}{limit}"}
        job = jobs.submit(
            batches[calls[0]][0], tasks, fields | jobs.batch_fields(shape.chunksize, shares_state=shares_state)
        )
    except BaseException:
        with event():
            for call in calls:
                graph.cancel(call)
        raise
    for call in calls:
        call.job = job
    jobs.watch_batches(job, dict(enumerate(calls)))
    return job


def _inputs_of(calls: list[Call]) -> list[Inputs | None] | None:
    """Return each batch's inputs once the job can have them. Those of a batch with a failed input are None."""
    live = [call for call in calls if graph.check_inputs(call)]
    awaited = [call.awaited for call in live]
    shared = set.intersection(*awaited) if awaited else set()
    own_count = sum(len(values - shared) for values in awaited)
    if own_count > DEPENDENCIES_MAX or not all(can_resolve(call.needs) for call in live):
        return None
    return [None if call.is_finished else resolve(call.needs) for call in calls]


def _upload(jobs: Jobs, batches: dict[Call, tuple[Work, int]], inputs: list[Inputs | None]) -> list[TaskFiles]:
    """Upload the calls and their arguments, and return the files of each task. Raises ClientError.

    A batch with a failed input still gets a task, which fails, so that the job does not succeed without it.
    """
    works = [work for work, _ in batches.values()]
    tasks = []
    for (call, (work, need_count)), own in zip(batches.items(), inputs, strict=True):
        uploads = dict.fromkeys(jobs.store(work.blobs, work.code))
        needs: list[Need] = [_FAILED_INPUT] * need_count if own is None else jobs.provide(own, uploads)
        tasks.append(TaskFiles([call], uploads, needs))
    for indices in archive_ranges(works):
        header = pickle.dumps((indices[0], [(tasks[index].calls[0].end, tasks[index].needs) for index in indices]))
        archive = batches_archive([header, works[0].sections[0], *(works[index].sections[1] for index in indices)])
        source = jobs.upload_argument(archive)
        for index in indices:
            tasks[index].uploads[source] = None
    return tasks

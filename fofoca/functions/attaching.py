"""Find the jobs of a call or a map that any process submitted earlier."""

from collections import defaultdict
from collections.abc import Container
from typing import SupportsInt, cast

from fofoca.client import Client, Job
from fofoca.documents import JobDocument
from fofoca.errors import InvalidArgument, UnsafeCall
from fofoca.functions import payload
from fofoca.functions.payload import MapShape
from fofoca.functions.worker.risks import PARTIAL_MAP, with_option

BUFFERED = "_buffered"
"""The end of the token of a job that runs only a part of a map."""


def existing_job(client: Client, job_id: SupportsInt, *, is_map: bool) -> Job:
    """Return a map's job, or a call's newest run. Results are unpickled, so the job must be the user's own."""
    job = client.job(job_id)
    status = job.status()
    if status.owner != client.whoami().user:
        raise InvalidArgument("job", job.id, "It belongs to another user, whose results are unsafe to unpickle.")
    if not payload.is_command(status.raw["asked"].get("command", ())):
        raise InvalidArgument("job", job.id, "It runs a command, not a Python function. Use Client.job instead.")
    if bool(status.raw["asked"].get("array")) != is_map:
        origin, method = ("submit", "attach") if is_map else ("map", "attach_map")
        raise InvalidArgument("job", job.id, f"It was created by Executor.{origin}. Use {method} instead.")
    runs = cast("JobDocument", status.raw).get("runs")
    return client.job(runs[-1]["id"]) if runs and not is_map else job


def batch_sizes_by_job(client: Client, job: Job, risks: Container[str]) -> dict[Job, dict[int, int]]:
    """Return the size of each batch of a map, by the newest job that has the batch and by its task index."""
    status = job.status()
    shape = MapShape.of(status.raw["asked"]["command"])
    sizes = dict(enumerate(shape.batch_sizes())) if shape else {}
    if shape and shape.token.endswith(BUFFERED) and PARTIAL_MAP not in risks:
        text = f"Job {job.id} has only one part of a map with buffersize=. To attach to a map, create it without that."
        raise UnsafeCall(with_option(PARTIAL_MAP, text))
    by_run = defaultdict[int, dict[int, int]](dict)
    for task in job.tasks():
        by_run[task.job][task.index] = sizes.pop(task.index, 0)
    if sizes and PARTIAL_MAP not in risks:
        text = f"The cluster no longer has the jobs of {len(sizes)} batches of job {job.id}. Submit the map again."
        raise UnsafeCall(with_option(PARTIAL_MAP, text))
    return {client.job(run, this_run=True): batches for run, batches in by_run.items()}

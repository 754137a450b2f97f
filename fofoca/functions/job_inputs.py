"""Check the jobs whose results a call's job needs.

A home node that is reinstalled without high availability loses its jobs. The cluster lets their dependents wait,
because such a job may still be running. Nothing can deliver its result, so the call should fail instead.
"""

import logging
import time
from collections.abc import Container
from itertools import zip_longest

from fofoca.errors import ClientError, DependencyFailed, NotFound
from fofoca.operations import Operations
from fofoca.results import JobStatus
from fofoca.routes import API
from fofoca.steps import Operation

CHECK_S = 20.0
"""The time for which a job waits before its inputs are checked, and the interval between the checks of one input."""

log = logging.getLogger("fofoca")


class JobInputs:
    def __init__(self, operations: Operations) -> None:
        self.by_job: dict[int, set[int]] = {}
        """The inputs of unfinished jobs. A dependency from `fields=` may be another user's job, which is invisible."""
        self._operations = operations
        self._checked: set[int] = set()
        self._checked_at = time.monotonic()

    def failure(self, job: JobStatus, index: int) -> Operation[DependencyFailed | None]:
        """Return the exception for a cancelled task if one of its inputs has failed or is lost."""
        asked = job.raw["asked"]
        for dependency, tasks in zip_longest(asked.get("after", ()), asked.get("after_for_tasks", ())):
            if not dependency.startswith("afterok:") or (tasks and not tasks[0] <= index <= tasks[1]):
                continue
            needed_id = int(dependency.split(":")[1].partition("+")[0])
            try:
                needed = yield from self._operations.status(needed_id)
            except NotFound:
                reason = f"Job {job.id} needs its result, but its home node no longer has it. Submit both calls again."
                return DependencyFailed(needed_id, "lost", reason)
            if needed.is_finished and needed.state != "succeeded":
                reason = f"Job {job.id} needs its result. The future of the failed call has the cause."
                return DependencyFailed(needed.id, needed.state, reason)
        return None

    def cancel_if_lost(self, job: JobStatus, unfinished: Container[int]) -> Operation[None]:
        """Cancel a pending job that waits for a lost input. `unfinished` has the jobs that are being watched."""
        input_ids = self.by_job.get(job.id, set())
        if time.time() < job.submitted_unix_s + CHECK_S or any(input_id in unfinished for input_id in input_ids):
            return
        if time.monotonic() > self._checked_at + CHECK_S:
            self._checked, self._checked_at = set(), time.monotonic()
        try:
            for input_id in input_ids - self._checked:
                if (yield from self._is_lost(input_id)):
                    explanation = yield from self._operations.cluster.call(API.explain_job(job.id))
                    if any(reason["kind"] == "dependency" for reason in explanation.json()["reasons"]):
                        yield from self._operations.cancel(job.id)
                    return
                self._checked.add(input_id)
        except ClientError as error:  # An unreachable home node may return.
            log.debug("Cannot check the inputs of job %d: %s", job.id, error)
            self._checked |= input_ids

    def _is_lost(self, job_id: int) -> Operation[bool]:
        try:
            yield from self._operations.cluster.call(API.get_job(job_id, count=0), until=time.monotonic())
        except NotFound:
            return True
        return False

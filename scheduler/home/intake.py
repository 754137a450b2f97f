"""Validate and accept job submissions, and track their idempotency keys.

A rejected submission changes nothing. While no job is waiting, an accepted job is placed immediately.
"""

from collections.abc import Sequence

import msgspec

from scheduler.core.counts import Count
from scheduler.core.effects import Effects
from scheduler.core.equal_parts import EqualParts
from scheduler.core.records import JOBS, Rows, put_job, read_jobs
from scheduler.home.archived import ArchivedKeys, submission_hash
from scheduler.home.backlog import Backlog
from scheduler.home.deadlines import check_deadline
from scheduler.home.eligibility import Eligibility
from scheduler.home.environments import Environments
from scheduler.home.fast_path import FastPath
from scheduler.home.job_ids import JobIds
from scheduler.home.job_table import JobTable
from scheduler.home.jobs import Job
from scheduler.home.needs import with_needs
from scheduler.home.notices import notify_submitted
from scheduler.home.queue_client import QueueClient
from scheduler.home.quota_reporter import QuotaReporter
from scheduler.home.reruns import require_one_writer
from scheduler.home.user_holds import OWNER
from scheduler.model.environment import base_of
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, Overloaded
from scheduler.model.events import SubmitJob
from scheduler.model.job import ArrayRange, JobRecord, JobSpec
from scheduler.model.spec.script import SENT_BYTES_MAX, Script
from scheduler.model.validate import validate
from scheduler.model.workflow_id import NEW_WORKFLOW
from scheduler.settings.shared import Component, Shared

POINTER_BYTES = 8
"""The memory that a job needs for a variable that it shares with others."""


class IdempotencyKeys:
    """An index of jobs by (owner, idempotency key), so that a repeated submission returns the first job's ID.

    A key is stored in its job's record. It is therefore durable, and moves to `archived` with the job.
    """

    def __init__(self, archived_count: int) -> None:
        self.archived = ArchivedKeys(archived_count)
        self._jobs: dict[tuple[str, str], Job] = {}

    def find(self, event: SubmitJob) -> int | None:
        """Return the ID of the job that was submitted earlier with the same idempotency key, or None.

        Raises OperationNotAllowed if the key was used for a different submission.
        """
        earlier = self._lookup(event.owner, event.key)
        if earlier is None:
            return None
        job_id, earlier_hash = earlier
        if earlier_hash != submission_hash(event.spec):
            raise OperationNotAllowed(
                f"The idempotency key {event.key!r} was already used for a different submission, job {job_id}. "
                "Use a new key."
            )
        return job_id

    def has(self, owner: str, key: str) -> bool:
        return self._lookup(owner, key) is not None

    def job_id(self, owner: str, key: str) -> int | None:
        earlier = self._lookup(owner, key)
        if earlier is None:
            return None
        job_id, _ = earlier
        return job_id

    def _lookup(self, owner: str, key: str) -> tuple[int, int] | None:
        if not key:
            return None
        job = self._jobs.get((owner, key))
        if job is None:
            return self.archived.get(owner, key)
        return (job.id, submission_hash(job.spec))

    def remember(self, job: Job) -> None:
        if job.record.key:
            self._jobs[job.record.owner, job.record.key] = job

    def forget(self, job: Job) -> None:
        self._jobs.pop((job.record.owner, job.record.key), None)


class Intake(Component):
    """Adds new jobs to the home's `jobs`, and to `changed`, which the home processes at the end of the event."""

    def __init__(
        self,
        shared: Shared,
        jobs: JobTable,
        changed: dict[int, None],
        eligibility: Eligibility,
        fast_path: FastPath,
        queue_client: QueueClient,
        job_ids: JobIds,
        quotas: QuotaReporter,
    ) -> None:
        super().__init__(shared)
        self._jobs = jobs
        self._changed = changed
        self._eligibility = eligibility
        self._fast_path = fast_path
        self._queue_client = queue_client
        self._job_ids = job_ids
        self._quotas = quotas
        self.idempotency_keys = IdempotencyKeys(shared.config.history_jobs)
        self._valid: JobSpec | None = None
        self.backlog = Backlog(shared.config)
        self._equal_parts = EqualParts(
            "request", "limit", "image", "image_digest", "constraints", "queueing", "script", "limits", "user"
        )
        self._environments = Environments()
        self._size = 0
        """The encoded size of the most recently validated spec, in bytes."""
        self._script_bytes = 0
        """The total size of all large scripts, including those of finished jobs."""

    def restore(self, fx: Effects, rows: Rows, unix_s: float) -> None:
        self._job_ids.restore(rows)
        self.idempotency_keys.archived.restore(rows)
        records = read_jobs(rows)
        # The pages of a job list rely on the table's order.
        for record in sorted(records, key=lambda record: (record.submitted_unix_s, record.id)):
            waited_s = max(0.0, unix_s - record.submitted_unix_s)
            job = Job(record, since_s=fx.now - waited_s)
            self._register(job, len(rows[JOBS][str(record.id)]))
        self._environments.delete_unused(fx, rows)

    def forget(self, fx: Effects, job: Job) -> None:
        """Release a deleted job's idempotency key and storage, and ensure that its ID is never reused."""
        self.idempotency_keys.forget(job)
        self._environments.remove(fx, job.record)
        self._script_bytes -= _large_script_size(job.spec)
        self._job_ids.save_sequence(fx)

    def free_key(self, job: Job) -> None:
        """Release a job's idempotency key for another submission."""
        self.idempotency_keys.forget(job)
        job.record = msgspec.structs.replace(job.record, key="")

    def on_submit_job(self, fx: Effects, event: SubmitJob) -> int:
        """Accept a job, place the tasks that fit now, and return the job ID. If this raises, nothing has changed."""
        spec_or_id = self.check(event)
        if isinstance(spec_or_id, int):
            return spec_or_id
        return self._accept(fx, event, spec_or_id)

    def check(self, event: SubmitJob) -> JobSpec | int:
        """Run all checks of `on_submit_job` without changing anything.

        Returns the spec as it would be queued, or the job's id if the submission is a repetition.
        """
        earlier_id = self.idempotency_keys.find(event)
        if earlier_id is not None:
            return earlier_id
        spec = self.validate_submission(event)
        if not event.is_replacement:
            self._quotas.check_submissions(event.owner, (spec,))
        self.backlog.check(event.owner, incoming=1, size=self._size)
        return spec

    def on_submit_jobs(self, fx: Effects, events: Sequence[SubmitJob]) -> list[int]:
        """Accept all jobs of a bulk submission or none, and return their IDs. The jobs must have the same owner."""
        ids: list[int] = []
        specs: list[JobSpec] = []
        workflow = ""
        for event, checked in zip(events, self.check_all(events), strict=True):
            if isinstance(checked, int):
                ids.append(checked)
                specs.append(event.spec)
            else:
                if checked.workflow == NEW_WORKFLOW:
                    workflow = workflow or str(self._job_ids.allocate())
                    checked = msgspec.structs.replace(checked, workflow=workflow)
                if needed := [(ids[need], specs[need]) if isinstance(need, int) else need for need in event.needs]:
                    checked = with_needs(checked, needed, passes_on=not self._cluster_version.allows(11))
                specs.append(checked)
                ids.append(self._accept(fx, event, checked))
        return ids

    def check_all(self, events: Sequence[SubmitJob]) -> list[JobSpec | int]:
        """Run all checks of `on_submit_jobs` without changing anything, and return what `check` would for each job."""
        earlier_ids = [self.idempotency_keys.find(event) for event in events]
        owner = events[0].owner if events else ""
        incoming = earlier_ids.count(None)
        size = 0
        if incoming:
            self.backlog.check(owner, incoming, size=0)
        specs_or_ids: list[JobSpec | int] = []
        for position, (event, id_) in enumerate(zip(events, earlier_ids, strict=True)):
            try:
                if event.needs:  # The IDs are not assigned yet, so validate with placeholders.
                    needed = [(need + 1, events[need].spec) if isinstance(need, int) else need for need in event.needs]
                    validate(with_needs(event.spec, needed))
                if id_ is None:
                    require_one_writer(self._jobs, event)
                    specs_or_ids.append(self.validate_submission(event))
                    size += self._size
                else:
                    specs_or_ids.append(id_)
            except InvalidSpec as error:
                raise InvalidSpec(
                    f"[{position}].{error.field}", error.value, error.expected, code=error.error_code
                ) from None
        if incoming:
            self.backlog.check(owner, incoming, size)
            self._quotas.check_submissions(owner, (spec for spec in specs_or_ids if isinstance(spec, JobSpec)))
        return specs_or_ids

    def validate_submission(self, event: SubmitJob) -> JobSpec:
        """Validate a submission and return the spec as it will be queued. Raises InvalidSpec or Overloaded."""
        self._size = validate(event.spec, self._valid)
        self._valid = event.spec if event.spec.script is None else None
        self._check_script_quota(event.spec)
        self._eligibility.check(event.owner, event.spec.queueing.after)
        spec = self._job_policy.apply(event.owner, event.spec, event.unix_s)
        check_deadline(spec, event.unix_s)
        return spec

    def _check_script_quota(self, spec: JobSpec) -> None:
        size = _large_script_size(spec)
        if size and size + self._script_bytes > self._config.scripts_bytes_max:
            limit_mib = self._config.scripts_bytes_max >> 20
            raise Overloaded(
                f"This node has reached its limit of {limit_mib} MiB of large scripts (scripts_bytes_max). "
                "Submit through another node."
            )

    def _accept(self, fx: Effects, event: SubmitJob, spec: JobSpec) -> int:
        fx.count(Count.SUBMISSION)
        job_id = self._job_ids.allocate()
        if spec.array is not None:
            spec = msgspec.structs.replace(spec, array=self._with_ids(fx, spec.array, event.unix_s))
        elif spec.script is not None and spec.script.components:
            spec = msgspec.structs.replace(spec, script=self._with_component_ids(fx, spec.script))
        if spec.env:
            env = self._environments.share(fx, event.owner, spec.env)
            spec = msgspec.structs.replace(spec, env=env)
        held = OWNER if event.spec.queueing.hold else ""
        record = JobRecord(
            job_id,
            event.owner,
            spec,
            event.unix_s,
            key=event.key,
            held=held,
            rerun_of=event.rerun_of or msgspec.UNSET,
            whole=msgspec.UNSET if event.whole is None else event.whole,
        )
        job = Job(record, fx.now)
        may_place_directly = self._fast_path.is_open(fx.now)
        row_bytes = put_job(fx, record)
        self._register(job, row_bytes)
        notify_submitted(fx, job)
        self._eligibility.enter(fx, job)
        self._changed[job.id] = None
        if may_place_directly:
            self._fast_path.place(fx, job)
            # Queue an unplaced job immediately, so that the next job of the same bulk submission cannot overtake it.
            self._queue_client.update(job)
        fx.job_changed(job.id)
        return job.id

    def _with_ids(self, fx: Effects, array: ArrayRange, unix_s: float) -> ArrayRange:
        """Try to reserve a job ID for each element of a new array.

        Return the array with `elements_have_ids` set to whether that succeeded.
        """
        has_ids = self._job_ids.reserve_element_ids(len(array) - 1, unix_s)
        if has_ids:
            self._job_ids.save_sequence(fx)
        return msgspec.structs.replace(array, elements_have_ids=has_ids)

    def _with_component_ids(self, fx: Effects, script: Script) -> Script:
        """Give each component of a new job its own ID, except for the first, which has the job's ID."""
        components = tuple(
            msgspec.structs.replace(component, id=self._job_ids.allocate() if offset else 0)
            for offset, component in enumerate(script.components)
        )
        self._job_ids.save_sequence(fx)
        return msgspec.structs.replace(script, components=components)

    def _register(self, job: Job, size: int) -> None:
        job.record = msgspec.structs.replace(job.record, spec=self._equal_parts.share(job.spec))
        self._jobs.add(job)
        size += POINTER_BYTES * len(job.spec.env)
        self.backlog.add(job.id, job.record.owner, size, base_of(job.spec.env))
        job.size_bytes = size + self._environments.add(job.record)
        self._script_bytes += _large_script_size(job.spec)
        self.idempotency_keys.remember(job)


def _large_script_size(spec: JobSpec) -> int:
    """Return the length of a job's script if it exceeds `SENT_BYTES_MAX`, or else 0."""
    size = len(spec.script.text) if spec.script is not None else 0
    return size if size > SENT_BYTES_MAX else 0

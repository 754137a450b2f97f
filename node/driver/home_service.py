"""The API's interface to the scheduler, for this home node's jobs and the cluster's state.

It adds the steps that need I/O: resolving image names, encrypting secrets and waking waiting clients.
"""

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import msgspec
import trio
from trio.lowlevel import ParkingLot

from cluster.store.quorum import Change
from node.base import logs
from node.base.errors import Busy, Conflict, InvalidValue, UnknownImage
from node.driver.cluster_limits import ClusterLimits
from node.driver.driver import SchedulerDriver
from node.driver.home_activity import HomeActivity
from node.history.archive import JobArchive
from node.history.segments import SegmentUnavailable
from node.images.errors import ImageError
from node.images.exchange import ImageExchange
from node.images.reference import uses_latest_tag
from node.images.tag_lookup import TagLookup
from node.peers.rpc import Peers
from node.security.job_secrets import JobSecrets
from node.volumes import implied
from node.volumes.names import ambiguous_names, resolve_names
from node.volumes.project_plan import plan_together
from node.volumes.user_volumes import UserVolumes
from scheduler import Scheduler
from scheduler.core.records import SETTINGS
from scheduler.home.archived import FinishedJob
from scheduler.home.explain import Explanation
from scheduler.home.jobs import Job
from scheduler.home.updates import UpdateStatus
from scheduler.home.workflows import Step
from scheduler.model.errors import UnknownJob
from scheduler.model.events import (
    DeployService,
    Event,
    SetSchedule,
    SetSetting,
    SubmitJob,
    SubmitJobs,
    UpdateJob,
)
from scheduler.model.instance_volumes import LIFETIME
from scheduler.model.job import Constraint, JobKind, JobSpec, Operator, State
from scheduler.model.job_warning import WarningText, as_advice
from scheduler.model.risk import Risk
from scheduler.model.schedule import Schedule, ScheduleView
from scheduler.model.service import ServiceView, service_key
from scheduler.model.settings import AnySetting
from scheduler.model.spec.deploy import Pull
from scheduler.model.spec.files import PERSONAL_VOLUMES_ROOT, Files
from scheduler.model.spec.user import HOST_IMAGE
from scheduler.model.used_options import require_version
from scheduler.queries.forecast import Forecast, with_verdict
from scheduler.services.instance_spec import instance_spec
from scheduler.settings.associations import has_qos
from scheduler.settings.job_policy import NODE

_NO_FILES = Files()

log = logs.get("history")


class HomeService:
    """Submits, queries and updates the jobs of this home node."""

    def __init__(
        self,
        driver: SchedulerDriver,
        images: ImageExchange,
        secrets: JobSecrets,
        *,
        image_required: bool,
        volumes: UserVolumes | None = None,
        host_volumes: Callable[[], Collection[str]] = tuple,
        require_space: Callable[[], None] = lambda: None,
        require_storage: Callable[[], None] = lambda: None,
        peers: Peers | None = None,
        archive: JobArchive | None = None,
    ) -> None:
        """Create the service. `require_space` must raise DiskFull if no new work can be stored.

        `require_storage` replaces it for reruns and for submissions with an idempotency key. A failover agent accepts
        those, because no other node can. `host_volumes` returns the names of those that the cluster defines.
        """
        self.machine = driver.machine
        self.request: Callable[[Event], Awaitable[Any]] = driver.request
        self.post = driver.post
        """Passes an event to the scheduler unchanged, and returns its result once that is durable."""
        self.on_submitted: Callable[[Sequence[JobSpec]], Awaitable[None]] | None = None
        """Called with the resolved specs of accepted jobs, before their IDs are returned."""
        self.activity: HomeActivity | None = None
        self.archive = archive
        self._recall_wanted = trio.Event()
        self._driver = driver
        self._images = images
        self._secrets = secrets
        self.image_required = image_required
        self._volumes = volumes
        self._host_volumes = host_volumes
        self._require_space = require_space
        self._require_storage = require_storage
        self._waiting: dict[int, ParkingLot] = defaultdict(ParkingLot)
        self.limits = ClusterLimits(driver.machine, peers)

    async def submit(self, owner: str, spec: JobSpec, key: str = "", pins: str = "") -> int:
        """Submit a job and return its ID. From then on the job survives a crash of this node.

        A repeated submission with the same owner and `key` returns the first ID. Raises InvalidSpec, UnknownImage,
        InvalidValue or DiskFull without changing anything. `pins` are the tags that a deployment has resolved.
        """
        self._require_space_for(owner, key)
        lookup = TagLookup(pins) if pins else None
        event = SubmitJob(owner, await self.resolve_spec(owner, spec, lookup=lookup), time.time(), key)
        job_id = await self._commit(event)
        assert isinstance(job_id, int)
        if self.on_submitted is not None:
            await self.on_submitted([event.spec])
        return job_id

    async def _commit(self, event: SubmitJob | SubmitJobs | SetSchedule | DeployService) -> Any:
        """Apply the limits to admitted work, then create its volumes, and then record it. A dry run only checks.

        In this order, a refused request leaves no volume behind.
        """
        match event:
            case SubmitJob() | SubmitJobs():
                jobs = (event,) if isinstance(event, SubmitJob) else event.jobs
                dependency_ids = _dependency_ids(job.spec for job in jobs)
                await self.recall(dependency_ids)
                await self.limits.check_submissions(jobs)
                if any(job.spec.files.personal_volumes for job in jobs):
                    await self._provide_job_volumes(event)
                await self.recall(dependency_ids)  # More jobs may have been archived meanwhile.
            case SetSchedule() if event.schedule.spec.files.personal_volumes:
                self._driver.dry_run(msgspec.structs.replace(event, test=True))
                await self._provide_volumes(event.schedule.owner, event.schedule.spec, dry_run=event.test)
            case DeployService():
                self._driver.dry_run(msgspec.structs.replace(event, plan=True))
                await self.limits.check_services((service_key(event.owner, event.name), event.spec, event.replicas))
                if event.spec.files.personal_volumes:
                    await self._provide_volumes(event.owner, event.spec, dry_run=event.plan)
        result = await self.request(event)
        if self.activity is not None:
            await self.activity.announce()
        return result

    async def _provide_job_volumes(self, event: SubmitJob | SubmitJobs) -> None:
        """Run the scheduler's checks, and create the new volumes of the jobs that are not repeated submissions."""
        if isinstance(event, SubmitJob):
            if isinstance(self.machine.check_submission(event), JobSpec):
                await self._provide_volumes(event.owner, event.spec)
        elif self._volumes is not None:
            owner = event.jobs[0].owner
            planned = dict[str, str]()
            for index, checked in enumerate(self.machine.check_submissions(event.jobs)):
                if isinstance(checked, JobSpec):
                    with _at_position(index):
                        planned |= await self._volumes.plan(self.machine, owner, event.jobs[index].spec, planned)
            await self._volumes.create(owner, planned)

    def _require_space_for(self, owner: str, key: str) -> None:
        """Require disk space unless the submission is a repeat.

        If a repeat were rejected, the client would try another node, which would run the job a second time. For the
        same reason, a client whose first request was lost can retry it only at this home, even after a takeover.
        """
        if not key:
            self._require_space()
        elif not self.machine.has_submission(owner, key):
            self._require_storage()

    async def resolve_spec(
        self,
        owner: str,
        spec: JobSpec,
        existing: JobSpec | None = None,
        *,
        keep_sources: bool = False,
        lookup: TagLookup | None = None,
    ) -> JobSpec:
        """Return `spec` with its image resolved, its secrets encrypted and its volumes assigned. May raise
        UnknownImage.

        If `existing` is given, unchanged secrets retain their ciphertext, and an already resolved image is left as it
        is. `keep_sources` retains the names of stored secrets. `lookup` is passed to `ImageExchange.digest_of`.
        """
        if existing is None or not spec.image_digest:
            spec = await self._resolve_image(owner, spec, existing, lookup)
        if spec.queueing.qos and not has_qos(self.machine.cluster_settings):
            # The QOS is ignored now, and must not begin to apply to a stored service or schedule later.
            spec = msgspec.structs.replace(spec, queueing=msgspec.structs.replace(spec.queueing, qos=""))
        files = existing.files if existing is not None else _NO_FILES
        spec = self._secrets.encrypt(owner, spec, files, keep_sources=keep_sources)
        return self._with_user_volumes(owner, spec)

    def with_current_secrets(self, owner: str, spec: JobSpec) -> tuple[JobSpec, list[WarningText]]:
        """Return a service's spec with the current contents of its stored secrets, and warnings."""
        return self._secrets.refresh(owner, spec)

    async def resolve_site_spec(self, owner: str, spec: JobSpec) -> JobSpec:
        """Resolve a site's spec and check its volumes. A new volume is created when the site's container starts."""
        require_version(spec, self.machine.version)  # The gateway also defines sites, without the API.
        spec = await self.resolve_spec(owner, spec)
        await self._provide_volumes(owner, spec, dry_run=True)
        return spec

    async def _provide_volumes(self, owner: str, spec: JobSpec, *, dry_run: bool = False) -> dict[str, str]:
        """Create the new volumes of a resolved spec, and return the node of each. A dry run only chooses the nodes.

        Call this after all other checks of a request, so that a refused request leaves no volume behind.
        """
        if self._volumes is None:
            return {}
        planned = await self._volumes.plan(self.machine, owner, spec, {})
        if not dry_run:
            await self._volumes.create(owner, planned)
        return planned

    async def place_volumes(self, owner: str, specs: Sequence[JobSpec], *, dry_run: bool) -> dict[str, str]:
        """Create the new volumes of several services, and return the node of each. A dry run only chooses the nodes."""
        if self._volumes is None:
            return {}
        resolved = [await self.resolve_spec(owner, spec) for spec in specs if spec.files.volumes]
        planned = await plan_together(self._volumes, self.machine, owner, resolved)
        if not dry_run:
            await self._volumes.create(owner, planned)
        return planned

    async def submit_all(
        self, owner: str, specs: Sequence[JobSpec], key: str = "", steps: Sequence[Step] = ()
    ) -> list[int]:
        """Submit a list of jobs atomically and return their IDs. From then on they survive a crash of this node.

        Each job's idempotency key is `key` plus its index. Raises the same errors as `submit`, with the index before
        the field name, as in `[3].cpu`. `steps` has each job's links to other jobs.
        """
        self._require_space_for(owner, _key_of(key, index=0))
        unix_s = time.time()
        jobs: list[SubmitJob] = []
        for index, spec in enumerate(specs):
            with _at_position(index):
                resolved = await self.resolve_spec(owner, spec)
            jobs.append(SubmitJob(owner, resolved, unix_s, _key_of(key, index), steps[index].needs if steps else ()))
        ids = await self._commit(SubmitJobs(tuple(jobs), unix_s))
        assert isinstance(ids, list)
        if self.on_submitted is not None:
            await self.on_submitted([job.spec for job in jobs])
        return ids

    async def resubmit(self, owner: str, steps: Sequence[Step], key: str) -> list[int]:
        """Like `submit_all`, but for the specs of earlier jobs, whose images and secrets are already resolved."""
        if not self.has_rerun(owner, key):
            self._require_storage()
        unix_s = time.time()
        return cast("list[int]", await self._commit(SubmitJobs(self._submissions(owner, steps, key, unix_s), unix_s)))

    def check_steps(self, owner: str, steps: Sequence[Step]) -> None:
        """Raise the errors with which the scheduler would refuse `resubmit`, without submitting anything."""
        self.machine.check_submissions(self._submissions(owner, steps, key="", unix_s=time.time()))

    def _submissions(self, owner: str, steps: Sequence[Step], key: str, unix_s: float) -> tuple[SubmitJob, ...]:
        stores_whole = self.machine.version.allows(11)
        return tuple(
            SubmitJob(
                owner,
                step.spec,
                unix_s,
                _key_of(key, index),
                step.needs,
                rerun_of=step.rerun_of,
                whole=step.whole if stores_whole else None,
            )
            for index, step in enumerate(steps)
        )

    async def resolve_all(self, owner: str, specs: Sequence[JobSpec], existing: Mapping[str, JobSpec]) -> list[JobSpec]:
        """Resolve a list of jobs. Unchanged config files retain the ciphertext of the job with their name."""
        resolved = []
        for index, spec in enumerate(specs):
            with _at_position(index):
                earlier = msgspec.structs.replace(existing.get(spec.name, spec), image="")  # The tag may have moved.
                resolved.append(await self.resolve_spec(owner, spec, earlier))
        return resolved

    async def has_other_image(self, owner: str, spec: JobSpec) -> bool:
        """Return whether the name of a stored job's image now stands for other content in this cluster."""
        if not spec.has_image:
            return False
        try:
            return await self._images.digest_of(spec.image, owner, may_pull=False) != spec.image_digest
        except UnknownImage:
            return False

    def has_rerun(self, owner: str, key: str) -> bool:
        """Return whether a list of jobs was submitted with this idempotency key."""
        return self.machine.has_submission(owner, _key_of(key, index=0))

    async def submitted_with(self, owner: str, key: str) -> list[int]:
        """Return the IDs of the list of jobs that was submitted with an idempotency key, once they are durable."""
        steps: list[Step] = []
        while True:
            job_id = self.machine.submitted_job(owner, _key_of(key, index=len(steps)))
            if job_id is None:
                break
            job = await self.find(job_id)
            steps.append(Step(job.spec))
        return await self.resubmit(owner, steps, key) if steps else []

    async def set_schedule(self, schedule: Schedule, *, new: bool, test: bool, by: str) -> ScheduleView:
        """Create or update a schedule. If `test` is true, only validate it.

        Raises the same errors as `submit`, and OperationNotAllowed if `new` is true and the schedule exists.
        """
        if schedule.spec.retries or schedule.spec.files.has_work_directory:
            # Uploads expire.
            expected = "A schedule cannot have retries, uploads or artifacts. Use a volume for its files."
            raise InvalidValue("every", schedule.every, expected)
        spec = await self.resolve_spec(schedule.owner, schedule.spec)
        event = SetSchedule(msgspec.structs.replace(schedule, spec=spec), time.time(), new, test, by)
        view = cast("ScheduleView", await self._commit(event))
        if self.on_submitted is not None and not test:  # Like a held job, it needs its image only later.
            held = msgspec.structs.replace(spec.queueing, hold=True)
            await self.on_submitted([msgspec.structs.replace(spec, queueing=held)])
        return view

    async def change_settings(
        self, values: Mapping[str, Callable[[], AnySetting | None]], by: str, others: Sequence[Change] = ()
    ) -> None:
        """Change settings in order, and `others`, in one transaction.

        Each function in `values` runs within the transaction, and returns a setting's value or None to remove it.
        """

        def request(name: str) -> SetSetting:
            return SetSetting(name, values[name](), time.time(), by)

        assert self._driver.change_objects is not None
        await self._driver.change_objects({f"{SETTINGS}/{name}": partial(request, name) for name in values}, others)

    async def deploy(self, event: DeployService) -> ServiceView:
        """Deploy a service whose spec is resolved, or only plan that. Raises the same errors in both cases."""
        require_version(event.spec, self.machine.version)  # The image may have added volumes.
        view = cast("ServiceView", await self._commit(event))
        if event.plan and (view.starts or any(instance.action == "replace" for instance in view.instances)):
            spec = instance_spec(view.service, view.service.version)
            return with_verdict(view, await self._forecast_resolved(event.owner, spec))
        return view

    async def forecast(self, owner: str, spec: JobSpec) -> Forecast:
        """Predict how a job would be scheduled. Raises the same errors as a submission."""
        self._require_space()
        spec = await self.resolve_spec(owner, spec)
        event = SubmitJob(owner, spec, time.time())
        await self.recall(_dependency_ids([spec]))
        self.machine.check_submission(event)
        await self.limits.check_submissions([event])
        return await self._forecast_resolved(owner, spec)

    async def _forecast_resolved(self, owner: str, spec: JobSpec) -> Forecast:
        planned_volumes = await self._provide_volumes(owner, spec, dry_run=True)
        volume_nodes = set(planned_volumes.values())
        if volume_nodes:
            at_volumes = Constraint(NODE, Operator.IN, tuple(volume_nodes))
            spec = msgspec.structs.replace(spec, constraints=(*spec.constraints, at_volumes))
        if self._volumes is not None:
            missing = await self._volumes.describe_missing(owner, spec)
        else:
            missing = ""
        headroom = await self.limits.headroom(owner, spec)
        forecast = self.machine.forecast(owner, spec, trio.current_time(), headroom)
        if headroom is None:
            note = "; the queue leader did not report the usage of quotas and licences"
            causes = (forecast.why.causes or forecast.why.summary) + note
            explanation = msgspec.structs.replace(forecast.why, summary=forecast.why.summary + note, causes=causes)
            forecast = msgspec.structs.replace(forecast, places={}, why=explanation)
        if not missing:
            return forecast
        explanation = msgspec.structs.replace(
            forecast.why, summary=f"the volume {missing}", causes="", fitting=0, unfit=(missing,)
        )
        return msgspec.structs.replace(
            forecast, places={}, start_in_s=None, why=explanation, needs_preemption=False, expected_nodes=()
        )

    def warnings(self, owner: str, spec: JobSpec) -> Sequence[WarningText]:
        """Return the reasons why a job would stay pending even on an idle cluster."""
        return self.machine.warnings(owner, self._with_user_volumes(owner, spec), trio.current_time())

    def _with_user_volumes(self, owner: str, spec: JobSpec) -> JobSpec:
        if self._volumes is None or not spec.files.volumes:
            return spec
        return implied.with_root_volume(resolve_names(self.machine, spec, self._host_volume_names(owner, spec)))

    def _host_volume_names(self, owner: str, spec: JobSpec) -> set[str]:
        """Return the cluster's host volumes, and those with which a service has run, which only a file may define."""
        names = set(self._host_volumes())
        if spec.kind is JobKind.SERVICE:
            names |= self.machine.proven_volume_names(service_key(owner, spec.name))
        return names - {PERSONAL_VOLUMES_ROOT}

    def volume_name_warnings(self, owner: str, spec: JobSpec) -> list[WarningText]:
        if self._volumes is None or not spec.files.volumes:
            return []
        registry = self._volumes.registry
        texts = ambiguous_names(
            self.machine, spec, self._host_volume_names(owner, spec), lambda name: bool(registry.node_of(owner, name))
        )
        return list(map(as_advice, texts))

    async def subdirectory_warnings(self, owner: str, spec: JobSpec) -> list[WarningText]:
        """Return a warning for each subdirectory that a job mounts and its user volume does not have."""
        if self._volumes is None or not spec.files.volumes:
            return []
        return await self._volumes.subdirectory_warnings(owner, self._with_user_volumes(owner, spec))

    async def with_image_volumes(
        self, owner: str, spec: JobSpec, former: JobSpec | None, replicas: int
    ) -> tuple[JobSpec, list[WarningText], list[Risk]]:
        """Return a service's resolved spec with a volume for each `VOLUME` of its image, warnings and risks.

        `former` is the service's current spec. A volume that it has is never dropped because `replicas` has grown.
        """
        paths, risks = await self._image_volume_paths(spec, former)
        stored_paths = [volume.target for volume in implied.image_volumes(former)] if former is not None else []
        # A volume that is still mounted stays, even if the new image does not declare its path.
        mounted_paths = [volume.target for volume in implied.image_volumes(spec)]
        paths = [*paths, *(path for path in stored_paths if path in mounted_paths and path not in paths)]
        spec = implied.without_image_volumes(spec)
        if former is not None:
            risks += await self.unsaved_file_risks(former, spec)
        warnings = []
        per_instance_paths: list[str] = []
        for path in implied.unmounted(spec, paths):
            extended = implied.with_image_volume(spec, path)
            loss = f"the files in the image's VOLUME {path} are lost when an instance restarts"
            if extended is None:
                danger = f"{loss}: no volume can be mounted there"
            elif path in stored_paths:
                spec = extended
                continue
            elif replicas > 1 or spec.deploy.is_global:
                danger = f"each instance has its own volume for the image's VOLUME {path}. {LIFETIME}"
            elif reason := await self._volume_refusal(owner, extended):
                danger = f"{loss}: {reason}"
            else:
                spec = extended
                warnings.append(
                    as_advice(
                        f"the image's VOLUME {path} is stored in the volume "
                        f"{spec.files.volumes[-1].folder}, which ties "
                        "the service to one node. If its files are temporary, mount a tmpfs there"
                    )
                )
                continue
            if extended is not None:
                per_instance_paths.append(path)  # This also records that the user has accepted the loss.
            if not implied.is_loss_accepted(spec, former, path):
                risks.append(implied.loss_risk(spec, path, danger))
        risks += implied.unmounted_volume_risks(former, self._with_user_volumes(owner, spec))
        return implied.with_instance_volumes(spec, per_instance_paths), warnings, risks

    async def _image_volume_paths(self, spec: JobSpec, former: JobSpec | None) -> tuple[list[str], list[Risk]]:
        """Return the `VOLUME` paths of a spec's image. If they are unknown, return the earlier ones and any risk."""
        earlier_paths = implied.earlier_paths(spec, former)
        is_unchanged = former is not None and former.image_digest == spec.image_digest
        try:
            paths = await self._images.volumes(spec.image_digest)
        except (ImageError, OSError) as error:
            return earlier_paths, [] if is_unchanged else implied.unknown_volume_risks(spec, str(error))
        if is_unchanged:  # The name that had the paths may now refer to another image.
            return sorted({*paths, *earlier_paths}), []
        if paths or not spec.image_digest or self._images.knows_volumes(spec.image_digest):
            return paths, []
        # An existing service reaches such an image by a rollback.
        reason = "only the name of an imported image records that, and it has none"
        return earlier_paths, implied.unknown_volume_risks(spec, reason) if former is None else []

    async def unsaved_file_risks(self, running: JobSpec, successor: JobSpec) -> list[Risk]:
        """Return the risks of replacing instances that have no volume for a `VOLUME`, as release 0.10 allowed."""
        try:
            paths = await self._images.volumes(running.image_digest)
        except (ImageError, OSError) as error:
            log.info("cannot check the VOLUME paths of a service's image", service=running.name, why=str(error))
            return []
        return implied.unsaved_file_risks(running, successor, paths)

    async def _volume_refusal(self, owner: str, spec: JobSpec) -> str:
        """Return why a spec's last volume cannot be created, or "" if it can be or exists."""
        name = spec.files.volumes[-1].folder
        try:
            planned = await self._provide_volumes(owner, spec, dry_run=True)
        except (Conflict, Busy) as error:
            return str(error)
        exists = self._volumes is not None and self._volumes.registry.node_of(owner, name)
        if exists or name in planned:
            return ""
        return "no node that can run the service has a volume quota. An operator can set one"

    def explain(self, job_id: int) -> Explanation:
        """Explain why a job is pending, or why it was placed where it runs."""
        explanation = self.machine.explain(job_id, trio.current_time())
        user_volumes = self.machine.spec(job_id).files.personal_volumes
        if not user_volumes or self._volumes is None or explanation.state is not State.PENDING:
            return explanation
        node = self._volumes.registry.node_of(self.machine.job(job_id, count=0).owner, user_volumes[0])
        if node and f" on {node}" not in explanation.summary:
            return msgspec.structs.replace(
                explanation, summary=f'{explanation.summary}; its volume "{user_volumes[0]}" is on {node}'
            )
        return explanation

    async def update_job(self, change: UpdateJob) -> UpdateStatus:
        """Change the limits of a job or some of its running tasks, and return the outcome once it is known.

        Raises InvalidSpec, UnknownJob, OperationNotAllowed or OperatorRequired without changing anything.
        """
        if not change.operator:
            await self.limits.check_unfinished([self.machine.update_growth(change.job_id, change.spec)])
        await self.recall(_dependency_ids([change.spec]))
        job_id = change.job_id
        revision = await self.request(change)
        while True:
            status = self.machine.update_status(job_id)
            if status.done or status.revision != revision:
                return status
            await self._wait_for_change(job_id)

    async def wait(self, job_id: int, wait_s: float) -> None:
        """Wait until a job has finished, for at most `wait_s`. Raises UnknownJob if it does not exist."""
        with trio.move_on_after(wait_s):
            while not self.machine.job_state(job_id).final:
                await self._wait_for_change(job_id)

    async def _wait_for_change(self, job_id: int) -> None:
        await self._waiting[job_id].park()

    def changed(self, job_id: int) -> None:
        self._waiting.pop(job_id, ParkingLot()).unpark_all()
        if self.activity is not None:
            self.activity.on_job_changed()

    # --- Archived jobs

    async def recall(self, ids: Iterable[int]) -> None:
        """Load those of the jobs that this home has archived, for `JobTable.find`. Raises SegmentUnavailable."""
        if self.archive is not None:
            await self.archive.recall(self.machine, set(ids), self._driver.post)

    async def find(self, job_id: int) -> Job:
        """Return a job from the ledger or the archive. Raises UnknownJob or SegmentUnavailable."""
        await self.recall([job_id])
        resolved = self.machine.find_job(job_id)
        if resolved is None:
            raise UnknownJob(f"Job {job_id} not found.")
        job, _ = resolved
        return job

    def recall_soon(self) -> None:
        self._recall_wanted.set()

    async def recall_watched_jobs(self) -> None:
        """Load the archived jobs that other jobs wait for, until cancelled. Watchers repeat unanswered requests."""
        while True:
            await self._recall_wanted.wait()
            self._recall_wanted = trio.Event()
            for job_id in sorted(self.machine.watched_archived_jobs()):
                try:
                    await self.recall([job_id])
                except SegmentUnavailable as error:
                    log.warning("cannot read a job that another job depends on", job=job_id, why=str(error))

    def view_of(self, finished: FinishedJob) -> HomeService:
        """Return a service that has only one archived job. It responds like the job's home, but stores no change."""
        machine = Scheduler.of_archived_job(self.machine.config, finished, trio.current_time(), time.time())

        async def request(event: Event) -> object:
            await trio.lowlevel.checkpoint()
            return machine.handle(trio.current_time(), event).answer

        view = HomeService(SchedulerDriver(machine, None), self._images, self._secrets, image_required=False)
        view.request = request
        return view

    async def _resolve_image(
        self, owner: str, spec: JobSpec, existing: JobSpec | None, lookup: TagLookup | None
    ) -> JobSpec:
        if spec.image == HOST_IMAGE:
            return spec
        if spec.image:
            digests = _retained_image(spec, existing)
            if not digests:
                may_pull = spec.deploy.pull is not Pull.NEVER
                digests = await self._images.digest_of(spec.image, owner, may_pull=may_pull, lookup=lookup)
            life = spec.life
            if not life.stop_signal:
                stop_signal = self._images.stop_signal(digests)
                if stop_signal:
                    life = msgspec.structs.replace(life, stop_signal=stop_signal)
            return msgspec.structs.replace(spec, image_digest=digests, life=life)
        if self.image_required:
            expected = "Only batch jobs of local accounts can use the nodes' own software. Specify an image."
            raise InvalidValue("image", "", expected)
        return spec


def _retained_image(spec: JobSpec, existing: JobSpec | None) -> str:
    """Return the digests of the pulled image that a service must continue to run, or ""."""
    if existing is None or existing.image != spec.image or spec.deploy.pull is not Pull.MISSING:
        return ""
    if spec.project and uses_latest_tag(spec.image):  # The Compose specification always pulls this tag.
        return ""
    is_from_registry = all("@" in digest for digest in existing.image_digest.split(";"))
    return existing.image_digest if is_from_registry else ""


@contextmanager
def _at_position(position: int) -> Iterator[None]:
    """Prefix the field of an InvalidValue with the job's position in its list."""
    try:
        yield
    except InvalidValue as error:
        raise error.for_field(f"[{position}].{error.field}") from None


def _dependency_ids(specs: Iterable[JobSpec]) -> set[int]:
    return {dependency.job for spec in specs for dependency in spec.queueing.after}


def _key_of(key: str, index: int) -> str:
    return f"{key} [{index}]" if key else ""

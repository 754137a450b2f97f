"""A harness that drives a `SiteController`."""

from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from scheduler.core.effects import Effects
from scheduler.core.timers import Timers
from scheduler.home.explain import Explanation
from scheduler.home.jobs import Job
from scheduler.model.actions import Action, ProbeSite
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import OperationNotAllowed
from scheduler.model.events import (
    CancelJob,
    EnsureSite,
    SiteReady,
    SubmitJob,
    UpdateJob,
)
from scheduler.model.job import JobKind, JobRecord, JobSpec, State
from scheduler.model.resources import Resources
from scheduler.model.site import (
    Site,
    SitePhase,
    SiteView,
)
from scheduler.model.task import AllocationId, Endpoint, TaskRecord
from scheduler.placement.diagnosis import ExhaustedDimension
from scheduler.sites.controller import SiteController
from scheduler.sites.site_state import HomeJobs
from tests.scheduler.parts import make_shared

SPEC = JobSpec("site", ("httpd",), Resources(250, 64 << 20), kind=JobKind.SERVICE)
KEY = "b:u:shimoo:1"


def site(key: str = KEY, owner: str = "shimoo", **changes: object) -> Site:
    return Site(key, owner, SPEC, 8080, hosts=("shimoo.com.br",), idle_s=300, frozen_s=900, **changes)  # type: ignore[arg-type]


@dataclass
class SiteHarness:
    """A site controller with a fake home that submits and cancels jobs immediately.

    The test starts and stops the containers.
    """

    config: SchedulerConfig = field(default_factory=SchedulerConfig)
    members: list[str] = field(default_factory=lambda: ["n1"])
    now: float = 100.0
    none_runs: bool = False
    """Whether a cancelled job finishes immediately, as it does when no container is running."""
    is_over_quota: bool = False
    """Whether the home refuses all submissions and updates."""
    updates: list[JobSpec] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.timers = Timers()
        self.jobs: dict[int, Job] = {}
        self.rows: dict[str, dict[str, bytes]] = {"sites": {}}
        self.actions: list[Action] = []
        self.controller = self.make()

    def make(self) -> SiteController:
        jobs = HomeJobs(self._submit, self._cancel, self.jobs.get, self._explain, lambda *_: "", self._update)
        shared = make_shared(self.config, self.timers)
        self.policy = shared.job_policy
        shared.view.alive_nodes = lambda: self.members
        shared.view.has_host = lambda name: True
        return SiteController(shared, jobs, lambda job: self.policy.apply(job.owner, job.spec, job.unix_s))

    def _submit(self, fx: Effects, event: SubmitJob) -> int:
        if self.is_over_quota:
            raise OperationNotAllowed("The request exceeds a quota.")
        job = 1001 + 1000 * len(self.jobs)
        self.jobs[job] = Job(JobRecord(job, event.owner, event.spec, event.unix_s), fx.now)
        return job

    def _update(self, fx: Effects, event: UpdateJob) -> int:
        self.updates.append(event.spec)
        if self.is_over_quota:
            raise OperationNotAllowed("The request exceeds a quota.")
        return 0

    def _explain(self, job: int) -> Explanation:
        never = 3 if self.jobs[job].spec.request.memory_bytes > 1 << 30 else 0
        short = (ExhaustedDimension("memory", self.jobs[job].spec.request.memory_bytes, 0, 3, never),)
        return Explanation(job, State.PENDING, "memory is short", 1, 3, 0, short)

    def _cancel(self, fx: Effects, event: CancelJob) -> None:
        job = self.jobs[event.job_id]
        job.cancel("", event.unix_s)
        if self.none_runs:
            job.put(0, msgspec.structs.replace(job.task(0), state=State.CANCELLED))
        fx.job_changed(event.job_id)

    def call(self, act: str, *arguments: object, **kwargs: object) -> object:
        return self.apply(getattr(self.controller, act), *arguments, **kwargs)

    def apply(self, act: Callable[..., object], *arguments: object, **kwargs: object) -> object:
        fx = Effects(self.now)
        result = act(fx, *arguments, **kwargs)
        outcome = fx.outcome()
        self.actions += outcome.actions
        for change in outcome.changes:
            if hasattr(change, "value"):
                self.rows[change.table][change.key] = change.value
            else:
                self.rows[change.table].pop(change.key, None)
        return result

    def ensure(self, wanted: Site | None = None) -> SiteView:
        view = self.call("on_ensure", EnsureSite(wanted or site()))
        assert isinstance(view, SiteView)
        return view

    def start_container(self, job: int, attempt: int = 1, tries: int = 0, node: str = "n2") -> AllocationId:
        """Mark the container as running but not yet ready, and return the attempt's ID."""
        self.jobs[job].put(0, TaskRecord(State.RUNNING, attempt, node, admitted=True, tries=tries))
        self.jobs[job].endpoints[0] = Endpoint(("10.77.2.5",))
        self.call("on_job", job)
        return AllocationId(job, 0, attempt)

    def make_ready(self, job: int, attempt: int = 1, tries: int = 0, node: str = "n2") -> None:
        """Mark the container as running, and report a successful readiness probe."""
        id_ = self.start_container(job, attempt, tries, node)
        (probe,) = self.pop_actions(ProbeSite)
        assert isinstance(probe, ProbeSite)
        assert (probe.id, probe.address, probe.port) == (id_, "10.77.2.5", 8080)
        self.call("on_ready", SiteReady(probe.key, id_))

    def stop_container(self, job: int) -> None:
        self.jobs[job].put(0, TaskRecord(State.CANCELLED, 1, "n2", reason="cancelled"))
        self.call("on_job", job)

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while (due := self.timers.next()) is not None and due <= end:
            self.now = max(self.now, due)
            key = self.timers.pop_due(self.now, self.timers.mark)
            assert key is not None
            self.apply(self.timers.fire, key)
        self.now = end

    def phase(self, key: str = KEY) -> SitePhase:
        return self.controller.view(key, self.now).phase

    def pop_actions(self, kind: type[Action]) -> list[Action]:
        actions = [action for action in self.actions if isinstance(action, kind)]
        self.actions.clear()
        return actions


def awake(harness: SiteHarness, wanted: Site | None = None) -> int:
    job = harness.ensure(wanted).job
    harness.make_ready(job)
    assert harness.phase() is SitePhase.AWAKE
    return job

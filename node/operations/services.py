"""The steps that change a service or run a job, and the texts that describe a service's status."""

from collections.abc import Sequence

from fofoca.documents import JobDocument, ServiceDocument
from fofoca.routes import API
from node.base.errors import ApiProblem
from node.base.plain_text import printable
from node.operations.job_outcome import describe_outcome
from node.operations.program import (
    FAILED,
    Definition,
    Memo,
    Pause,
    Program,
    Step,
    call,
    is_temporary,
    problem,
    progress,
    result,
    unless_missing,
    user_name,
    warning,
    warnings_of,
)
from node.operations.service_status import described, is_stopping
from scheduler.model.job_warning import WarningText

Versions = Sequence[tuple[str, int]]
POLL_S = 10.0
WATCH_S = 2.0
"""The interval at which a monitored deployment checks its other services."""
ROLLBACK_S_MAX = 60.0
"""How long to wait for the rollback to the previous version after a deployment has failed."""
EARLIER = "earlier services"
"""The memo's key for the name, version and replicas of each service. The version is None for a new service."""


class Deploy(Step, frozen=True):
    """Create or replace a service. With `recreate`, its instances are replaced even if nothing has changed."""

    name: str
    body: Definition
    shared: bool = False
    recreate: bool = False
    warnings: tuple[WarningText, ...] = ()
    pins: str | None = None

    @property
    def title(self) -> str:
        return f"deploy {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        query = {"shared": 1 if self.shared else None, "owner": self.owner, "pins": self.pins}
        if self.recreate:
            planned = yield from call(API.deploy_service(self.name, self.body, **query, plan=1))
        else:
            planned = None
        status = yield from call(API.deploy_service(self.name, self.body, **query))
        yield from warnings_of(status)
        for text in self.warnings:
            yield warning(text)
        if planned is not None and any(instance["action"] == "keep" for instance in planned["instances"]):
            status = yield from call(API.restart_service(status["name"], owner=self.owner))
        remember(memo, self.name, status)


class Scale(Step, frozen=True):
    """Set the number of a service's instances. `key` replaces the name in the memo, if several owners have services."""

    name: str
    replicas: int
    shared: bool = False
    key: str = ""

    @property
    def title(self) -> str:
        if not self.replicas:
            return f"stop {self.name}"
        return f"scale {self.name} to {self.replicas}"

    def perform(self, memo: Memo) -> Program[None]:
        query = {"shared": 1 if self.shared else None, "owner": self.owner}
        request = API.scale_service(self.name, {"replicas": self.replicas}, **query)
        # An operation that was ahead in the queue may have removed a service that this one only stops.
        status = yield from (call(request) if self.replicas else unless_missing(request))
        if status is not None:
            remember(memo, self.key or self.name, status)


class RollBack(Step, frozen=True):
    """Return a service to a stored version."""

    name: str
    version: int

    @property
    def title(self) -> str:
        return f"roll {self.name} back to version {self.version}"

    def perform(self, memo: Memo) -> Program[None]:
        status = yield from call(
            API.roll_back_service(self.name, {"version": self.version}, owner=self.owner, shared=1)
        )
        yield from warnings_of(status)
        remember(memo, self.name, status)


class RemoveService(Step, frozen=True):
    """Remove a service."""

    name: str
    quiet: bool = False

    @property
    def title(self) -> str:
        return f"remove {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        yield from unless_missing(API.remove_service(self.name, owner=self.owner))
        if not self.quiet:
            yield result(f"{self.name}: removed")


class AwaitServices(Step, frozen=True):
    """Wait for services that earlier steps have changed, and report each once.

    `only_started` accepts a service that runs but is unhealthy, because it may in turn need its dependents. A later
    step must then wait for it again. `detach` reports the services without waiting. `monitored` also waits until the
    versions that have changed since `NoteServices` are proved, and fails as soon as any of them does.
    """

    names: tuple[str, ...]
    only_started: bool = False
    detach: bool = False
    monitored: bool = False

    @property
    def title(self) -> str:
        return f"wait for {', '.join(self.names[:5])}"

    def perform(self, memo: Memo) -> Program[None]:
        errors = []  # One unhealthy service must not hide the others.
        for key in self.names:
            if key not in memo:
                continue
            try:
                yield from self._await(memo, key)
            except ApiProblem as error:
                if is_temporary(error) or self.monitored:
                    raise
                errors.append(str(error))
        if errors:
            raise problem(" ".join(f"{error.rstrip('.')}." for error in errors), FAILED)

    def _await(self, memo: Memo, key: str) -> Program[None]:
        name, version = memo[key]
        status = yield from call(API.get_service(name, owner=self.owner))
        earlier = {earlier_name: number for earlier_name, number, _ in memo.get(EARLIER, ())}
        monitored = self.monitored and earlier.get(name) != version
        # The other entries of the memo belong to jobs.
        pending = [entry for other, entry in memo.items() if other not in (key, EARLIER) and not isinstance(entry, int)]
        others = [(other, number) for other, number in pending if self.monitored and earlier.get(other) != number]
        if not self.detach:
            status = yield from follow(status, version, self.owner, monitored=monitored, others=others)
        if self.only_started and status["version"] == version and _unhealthy_reason(status):
            return
        yield result(summary(status))
        if not self.detach:
            require_deployed(status, version, monitored=monitored)
        del memo[key]


class RunOnce(Step, frozen=True):
    """Submit a service's command as a job. `key` makes a repeated submission return the same job."""

    name: str
    body: Definition
    key: str | None = None
    warnings: tuple[WarningText, ...] = ()
    pins: str | None = None

    @property
    def title(self) -> str:
        return f"run {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        for text in self.warnings:
            yield warning(text)
        yield from self._await_earlier_jobs()
        accepted = yield from call(API.submit_job(self.body, key=self.key, pins=self.pins, owner=self.owner))
        memo[self.name] = accepted["id"]
        yield progress(f"{self.name}: running once as job {accepted['id']}")

    def _await_earlier_jobs(self) -> Program[None]:
        """Wait for the job of a cancelled deployment, which continues because a migration may not be interruptible."""
        owner = yield from user_name(self.owner)
        jobs = yield from call(API.list_jobs(owner=owner, name=self.body["name"], state="pending,running", whole=1))
        for job in jobs:
            request = job["asked"]
            if request.get("project", "") == self.body.get("project", "") and request.get("kind") != "service":
                yield progress(
                    f"{self.name}: waiting for its earlier run. To stop that, run `fofoca job cancel {job['id']}`."
                )
                yield from _finished_job(job["id"])


class AwaitJob(Step, frozen=True):
    """Wait until the job of a `RunOnce` step has succeeded."""

    name: str

    @property
    def title(self) -> str:
        return f"wait for {self.name}"

    def perform(self, memo: Memo) -> Program[None]:
        job = yield from _finished_job(memo[self.name])
        if job["state"] != "succeeded":
            raise problem(
                f"{self.name} must succeed before the services that depend on it can start: {describe_outcome(job)}. "
                f"See `fofoca logs {job['id']}`.",
                FAILED,
            )
        yield result(f"{self.name}: succeeded as job {job['id']}")


def _finished_job(job_id: int) -> Program[JobDocument]:
    while True:
        job = yield from call(API.get_job(job_id, wait_s=POLL_S))
        if job["state"] in ("succeeded", "failed", "cancelled", "lost"):
            return job


def remember(memo: Memo, key: str, status: ServiceDocument) -> None:
    """Record the full name and the desired version of a changed service, for `AwaitServices`."""
    memo[key] = status["name"], status["version"]


def follow(
    status: ServiceDocument, version: int, owner: str | None, *, monitored: bool = False, others: Versions = ()
) -> Program[ServiceDocument]:
    """Report a deployment's progress until the service settles, possibly on another version. Return its last status.

    With `monitored`, wait for the monitoring period even if the service does not request that. `others` has the new
    versions of further services. Raises ApiProblem as soon as one of them fails.
    """
    name = status["name"]
    reported = ""
    rollback_started_s = None
    while not _is_settled(status, version, monitored=monitored):
        activity = "waiting for the instances to exit" if is_stopping(status) else status["doing"]
        if not activity and status["state"] == "healthy":
            activity = f"monitoring version {version}"
        if activity and activity != reported:
            reported = activity
            yield progress(f"{name}: {activity}")
        if status["version"] != version:
            now_s = yield Pause(0)
            if rollback_started_s is None:
                rollback_started_s = now_s
            if now_s - rollback_started_s > ROLLBACK_S_MAX:
                break
        for other, number in others:
            other_status = yield from call(API.get_service(other, owner=owner))
            # An unhealthy service may recover once its dependents run.
            if other_status["version"] != number or not _unhealthy_reason(other_status):
                require_deployed(other_status, number, monitored=True)
        wait_s = WATCH_S if others else POLL_S
        status = yield from call(API.get_service(name, wait_s=wait_s, revision=status["revision"], owner=owner))
    return status


def require_deployed(status: ServiceDocument, version: int, *, monitored: bool = False) -> None:
    """Raise ApiProblem unless a settled service runs `version` and is healthy."""
    if status["version"] != version:
        raise problem(_deployment_error(status, version), FAILED)
    if reason := _unhealthy_reason(status):
        raise problem(f"{status['name']} is unhealthy but still running: {reason}", FAILED)
    reason = status.get("update_failure", "") if _awaits_proof(status, version, monitored=monitored) else ""
    if monitored:
        reason = reason or status.get("final_failure", "")
    if reason:
        raise problem(f"Version {version} of {status['name']} has failed: {printable(reason).rstrip('.')}.", FAILED)


def _awaits_proof(status: ServiceDocument, version: int, *, monitored: bool) -> bool:
    if status["version"] != version or "monitoring" not in status:
        return False
    return monitored or status["monitoring"] == "awaited"


def _unhealthy_reason(status: ServiceDocument) -> str:
    """Return why an instance of the current version failed a report-only health check, or ""."""
    for instance in status["instances"]:
        if instance.get("unhealthy") and instance["version"] == status["version"]:
            return printable(instance["reason"]) or "its health checks failed"
    return ""


def _is_settled(status: ServiceDocument, version: int, *, monitored: bool) -> bool:
    """Return whether the service is healthy, unhealthy, failed, or superseded by a newer version."""
    if _awaits_proof(status, version, monitored=monitored):
        return "update_failure" in status or bool(_unhealthy_reason(status))
    return (
        (status["state"] in ("healthy", "failed") and not is_stopping(status))
        or status["version"] > version
        or bool(_unhealthy_reason(status))
    )


def _deployment_error(status: ServiceDocument, version: int) -> str:
    if status["failed_version"] == version:
        reason = status["failed_reason"]
        if status["version"]:
            rollback_note = f"It was rolled back to version {status['version']}."
        else:
            rollback_note = "There is no previous version to roll back to."
        return f"Deployment of version {version} of {status['name']} failed: {reason.rstrip('.')}. {rollback_note}"
    return f"{status['name']} is running version {status['version']}, because another deployment superseded yours."


def display_state(status: ServiceDocument) -> str:
    return described(status)["status"]


def ready_count(status: ServiceDocument) -> str:
    """Return READY/WANTED for a table."""
    return f"{described(status)['serving']}/{status['replicas']}"


def summary(status: ServiceDocument) -> str:
    text = f"{status['name']}: version {status['version']}, {display_state(status)}"
    if not status["replicas"]:
        return text
    activity = f": {status['doing']}" if status["doing"] else ""
    return f"{text}, {described(status)['readiness']}{activity}"

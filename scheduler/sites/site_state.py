"""The controller's state for one site, and its interface to the home role that runs the site's container."""

import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from operator import attrgetter

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.explain import DescribeUnavailable, Explanation
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.actions import SiteChanged
from scheduler.model.events import CancelJob, SiteUsed, SubmitJob, UpdateJob
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources
from scheduler.model.site import (
    APPLICATION_VARIABLE,
    NO_HISTORY,
    PORT_VARIABLE,
    ControlledSite,
    Site,
    SiteHistory,
    SitePhase,
    SiteRecord,
)
from scheduler.model.spec.networking import Protocol
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint

_encode = msgspec.msgpack.Encoder().encode

UP_PHASES = (SitePhase.STARTING, SitePhase.AWAKE, SitePhase.FREEZING, SitePhase.FROZEN, SitePhase.THAWING)
"""The phases in which a site has, or is getting, a container that is not being stopped."""


INCIDENTS_MAX = 5


@dataclass(slots=True)
class SiteMove:
    """A move of the container of `job` to the node `target` (see `moves.py`)."""

    key: str
    job: int
    target: str
    reason: str
    since_s: float
    successor: int = 0
    failure: str = ""


@dataclass(slots=True)
class SiteState:
    """The state of a site that this node controls.

    A *version* here is the `definition_hash` of the definition that a container runs.
    """

    site: Site
    fingerprint: int = 0
    desired_version: int = 0
    """The version of the current definition."""
    desired_since_s: float = 0.0
    """The time at which the desired version last changed."""
    running_version: int = 0
    """The version of the current container."""
    next_version: int = 0
    """The version of the successor."""
    rejected_version: int = 0
    """The version that failed to become healthy."""
    moving: bool = False
    """Whether the container must be replaced by one on another node."""
    move: SiteMove | None = None
    """The latest move that was not caused by a drain."""
    departure: tuple[str, str] | None = None
    """The node that the site has left and the reason, until its next container is ready."""
    held_since_s: float | None = None
    """The time since which gateways hold new requests (see `single_writer.py`)."""
    next_hold_s: float = 0.0
    fallback: tuple[JobSpec, int] | None = None
    """The spec and the version of a container that was stopped for an update, until its successor is ready."""
    replaced_s: float = 0.0
    revision: int = 0
    phase: SitePhase = SitePhase.ASLEEP
    job: int = 0
    attempt: int = 0
    ignored_failures: int = 0
    """The number of the job's container exits that do not count, because it became ready afterwards."""
    next_job: int = 0
    """The successor, which is starting in order to replace `job`."""
    retired: tuple[int, ...] = ()
    """Replaced jobs that run until their in-flight requests complete."""
    probed: tuple[AllocationId, ...] = ()
    """The attempts with a readiness probe in progress."""
    used_s: float = 0.0
    awake_s: float = 0.0
    woken_unix_s: float = 0.0
    busy_until_s: float = 0.0
    open: dict[str, SiteUsed] = field(default_factory=dict)
    """The open connections, by gateway."""
    has_direct_clients: bool = False
    """Whether reverse proxies got the container's address, so it may have connections that bypass gateways."""
    wake_pending: bool = False
    """Whether a request arrived while the site could not serve it."""
    unfreezable: bool = False
    failures: int = 0
    broken_until_s: float = 0.0
    reason: str = ""
    update_error: str = ""
    needs: Resources | None = None
    """The latest measured usage."""
    measured: tuple[int, int] | None = None
    """The job and the attempt whose usage `needs` is, if known."""
    outgrown_s: float | None = None
    """The time since which the container has used more than its request, or of the last attempt to raise that."""
    loss: str = ""
    """The reason why the last container was lost without a result, until the next one is ready."""
    history: SiteHistory = NO_HISTORY
    written_sizes: tuple[int, int] = (0, 0)
    """The peak and the memory usage for which the site's row was last written."""
    last_result: tuple[int, int] = (0, 0)
    """The job and the attempt of the latest result that was recorded."""
    limited_job: int = 0
    """The latest job that has reached its process limit."""
    last_killed: tuple[int, int] = (0, 0)
    """The job and the attempt of the latest container that counts in `history.kills`."""
    cron_job: int = 0
    changed_unix_s: float = 0.0
    offered_to: str = ""
    """The node to which the site is being handed over (see `handover.py`)."""

    @property
    def is_moving_its_job(self) -> bool:
        """Whether the latest move concerns the current container."""
        return self.move is not None and self.move.job == self.job

    @property
    def is_update_rejected(self) -> bool:
        return self.rejected_version != 0 and self.rejected_version == self.desired_version

    def has_requests_to(self, job: int) -> bool:
        """Return whether a gateway has reported an open connection to the container of `job`."""
        return any(job in use.jobs for use in self.open.values())

    def add_incident(self, unix_s: float, text: str, *, kills: int = 0, moves: int = 0) -> None:
        history = self.history
        incidents = (*history.incidents, (unix_s, text))[-INCIDENTS_MAX:]
        self.history = msgspec.structs.replace(
            history, kills=history.kills + kills, moves=history.moves + moves, incidents=incidents
        )

    def notify_changed(self, fx: Effects, *, everywhere: bool = False) -> None:
        """Increment a site's revision, wake the callers that are waiting for it, and notify the gateways."""
        self.revision += 1
        fx.act(SiteChanged(self.site.key, everywhere))

    def record(self) -> SiteRecord:
        frozen = self.phase in (SitePhase.FREEZING, SitePhase.FROZEN, SitePhase.THAWING)
        return SiteRecord(
            site=self.site,
            job=self.job,
            frozen=frozen,
            next_job=self.next_job,
            retired=self.retired,
            woken_unix_s=self.woken_unix_s,
            runs=self.running_version,
            next_runs=self.next_version,
            needs=self.needs,
            cron_job=self.cron_job,
            history=self.history,
            changed_unix_s=self.changed_unix_s,
            offered_to=self.offered_to,
        )

    def summary(self) -> ControlledSite:
        return ControlledSite(self.site.key, self.phase in UP_PHASES, self.woken_unix_s)


@dataclass(frozen=True, slots=True)
class HomeJobs:
    """The operations of this node's home role that controllers use.

    `explain` returns the reason why an existing job is pending. `absence` describes why a job's node does not respond.
    """

    submit: Callable[[Effects, SubmitJob], int]
    cancel: Callable[[Effects, CancelJob], None]
    get: Callable[[int], Job | None]
    explain: Callable[[int], Explanation]
    absence: DescribeUnavailable
    update: Callable[[Effects, UpdateJob], int]

    def cancel_unfinished(self, fx: Effects, *ids: int) -> None:
        """Cancel the given jobs unless they have finished. An ID of 0 is ignored."""
        for id_ in ids:
            job = self.get(id_) if id_ else None
            if job is not None and not job.finished:
                self.cancel(fx, CancelJob(id_, 0.0))

    def running_job(self, id_: int) -> Job | None:
        """Return the job if its container is running and its address is known."""
        job = self.get(id_) if id_ else None
        is_reachable = job is not None and phase_of(job.task(0)) is Phase.RUNNING and 0 in job.endpoints
        return job if is_reachable else None


def definition_hash(site: Site) -> int:
    """Return a hash that changes whenever the site needs a different container."""
    return zlib.crc32(_encode((site.spec, site.application)))


def runs_definition(job: Job, site: Site) -> bool:
    """Return whether a job's container matches a site's definition, apart from the request, which is learned.

    A stored `definition_hash` cannot tell that after an upgrade, because it depends on the encoding of the spec.
    """
    essentials = attrgetter(
        "argv", "env", "image", "files", "life", "networking", "pids_max", "limit", "on_lost", "stop_grace_s"
    )
    return bool(essentials(job.spec) == essentials(site.container))


def address_of(endpoint: Endpoint, port: int) -> tuple[str, int]:
    """Return the address and port at which any node can reach a container's port.

    The address is "" if there is none yet.
    """
    routes = endpoint.routes_to(Protocol.TCP, port)
    return routes[0] if routes else ("", port)


def running_application(job: Job | None, site: Site) -> tuple[str, int]:
    """Return the application and port that a site's container was started with.

    The definition may have changed since.
    """
    env = {} if job is None or job.finished else dict(job.spec.env)
    port_text = env.get(PORT_VARIABLE, "")
    port = int(port_text) if port_text.isdecimal() else site.port
    return env.get(APPLICATION_VARIABLE, site.application), port


def location_of(job: Job | None, port: int) -> tuple[str, str, int]:
    """Return the node, address and port of a site's running container. The first two are empty if there is none."""
    if job is None:
        return "", "", port
    return (job.task(0).node, *address_of(job.endpoints.get(0, NO_ENDPOINT), port))

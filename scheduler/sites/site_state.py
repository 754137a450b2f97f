"""What a site's controller remembers of it, and the interface to the home that runs its container."""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass, field

import msgspec

from scheduler.core.effects import Effects
from scheduler.home.explain import DescribeUnavailable, Explanation
from scheduler.home.jobs import Job
from scheduler.home.lifecycle import Phase, phase_of
from scheduler.model.actions import SiteChanged
from scheduler.model.events import CancelJob, SiteUsed, SubmitJob
from scheduler.model.resources import Resources
from scheduler.model.site import APPLICATION_VARIABLE, PORT_VARIABLE, Site, SitePhase, SiteRecord
from scheduler.model.spec.networking import Protocol
from scheduler.model.task import NO_ENDPOINT, AllocationId, Endpoint

_encode = msgspec.msgpack.Encoder().encode

UP_PHASES = (SitePhase.STARTING, SitePhase.AWAKE, SitePhase.FREEZING, SitePhase.FROZEN, SitePhase.THAWING)
"""Phases in which a site has a container that is to stay, or gets one."""


@dataclass(slots=True)
class SiteState:
    """A site kept here. `wanted`: a request came while it could not be served; `open`: connections by door.
    `unseen`: front ends were told its container's address, so it may have connections that no door knows of.

    `next_job` runs up to take the place of `job`; `retired` are those whose place was taken, until requests that are
    under way have ended. `probed` are the attempts that are being asked whether they answer. Of the ends of its job's
    containers the first `forgiven` do not count, for it answered after them.

    `wish`, `runs`, `next_runs` and `refused` stand for what a container is: as the site is wished to be (since
    `wished_s`), the present one, its successor, and one that did not get well. `moving`: its node is drained.
    `needs`: what it had when it was last frozen, with `cpu_ns` since its container's start, and `worked_s` since it was
    woken.
    """

    site: Site
    fingerprint: int = 0
    desired_version: int = 0
    desired_since_s: float = 0.0
    running_version: int = 0
    next_version: int = 0
    rejected_version: int = 0
    moving: bool = False
    replaced_s: float = 0.0
    revision: int = 0
    phase: SitePhase = SitePhase.ASLEEP
    job: int = 0
    attempt: int = 0
    ignored_failures: int = 0
    next_job: int = 0
    retired: tuple[int, ...] = ()
    probed: tuple[AllocationId, ...] = ()
    used_s: float = 0.0
    awake_s: float = 0.0
    woken_unix_s: float = 0.0
    busy_until_s: float = 0.0
    open: dict[str, SiteUsed] = field(default_factory=dict)
    has_direct_clients: bool = False
    wake_pending: bool = False
    unfreezable: bool = False
    failures: int = 0
    broken_until_s: float = 0.0
    reason: str = ""
    update_error: str = ""
    needs: Resources | None = None
    cpu_ns: int = 0
    last_awake_s: float = 0.0
    cron_job: int = 0

    def notify_changed(self, fx: Effects, *, everywhere: bool = False) -> None:
        """Wake the callers that wait for the site, and tell the doors."""
        self.revision += 1
        fx.act(SiteChanged(self.site.key, everywhere))

    def record(self) -> SiteRecord:
        frozen = self.phase in (SitePhase.FREEZING, SitePhase.FROZEN, SitePhase.THAWING)
        return SiteRecord(
            self.site, self.job, frozen, self.next_job, self.retired, self.woken_unix_s, self.running_version,
                self.next_version,
            self.needs, self.cron_job,
        )  # fmt: skip


@dataclass(frozen=True, slots=True)
class HomeJobs:
    """What the keeper needs of this node's home. `explain` says of a job that is there why it waits, `absence` what
    keeps a node that it is on from answering."""

    submit: Callable[[Effects, SubmitJob], int]
    cancel: Callable[[Effects, CancelJob], None]
    get: Callable[[int], Job | None]
    explain: Callable[[int], Explanation]
    absence: DescribeUnavailable

    def cancel_unfinished(self, fx: Effects, *ids: int) -> None:
        """Cancel those of these jobs that have not ended; 0 is none."""
        for id_ in ids:
            job = self.get(id_) if id_ else None
            if job is not None and not job.finished:
                self.cancel(fx, CancelJob(id_, 0.0))

    def running_job(self, id_: int) -> Job | None:
        """Return the job if its container runs and it is known where it is reached."""
        job = self.get(id_) if id_ else None
        known = job is not None and phase_of(job.task(0)) is Phase.RUNNING and 0 in job.endpoints
        return job if known else None


def definition_hash(site: Site) -> int:
    """Return a number that differs where another container is wanted."""
    return zlib.crc32(_encode((site.spec, site.application)))


def address_of(endpoint: Endpoint, port: int) -> tuple[str, int]:
    """Return where a container's port is reached from any node, "" while it has no address."""
    return next(iter(endpoint.routes_to(Protocol.TCP, port)), ("", port))


def running_application(job: Job | None, site: Site) -> tuple[str, int]:
    """Return application and port of a site's container: the site may have been wished otherwise since its start."""
    env = {} if job is None or job.finished else dict(job.spec.env)
    port = env.get(PORT_VARIABLE, "")
    return env.get(APPLICATION_VARIABLE, site.application), int(port) if port.isdecimal() else site.port


def location_of(job: Job | None, port: int) -> tuple[str, str, int]:
    """Return node, address and port of a site's running container, the first two empty while there is none."""
    if job is None:
        return "", "", port
    return (job.task(0).node, *address_of(job.endpoints.get(0, NO_ENDPOINT), port))

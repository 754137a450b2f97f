"""The data types of sites, and the transition table of a site's lifecycle.

A site is a single-task job that the gateway starts, freezes, thaws and stops on demand. Its key identifies one backend.
Several instances of one application are separate sites that share host names.
"""

import enum

import msgspec

from scheduler.model.errors import IllegalTransition
from scheduler.model.job import JobSpec, OnLost
from scheduler.model.resources import Resources

REQUESTED_HOSTS_MAX = 20
"""The number of undeclared host names that a site remembers from requests. The most recent ones are retained."""
SITE_VARIABLE = "FOFOCA_SITE"
HOST_VARIABLE = "FOFOCA_SITE_HOST"
PORT_VARIABLE = "FOFOCA_SITE_PORT"
APPLICATION_VARIABLE = "FOFOCA_SITE_APPLICATION"
WILDCARD = "*."
"""The prefix of a wildcard host name. As in certificates, it matches exactly one label."""


class SitePhase(enum.StrEnum):
    """The phase of a site's lifecycle."""

    ASLEEP = "asleep"
    STARTING = "starting"
    AWAKE = "awake"
    FREEZING = "freezing"
    FROZEN = "frozen"
    THAWING = "thawing"
    LEAVING = "leaving"
    BROKEN = "broken"


class SiteStep(enum.StrEnum):
    """A transition between the phases of a site."""

    START = "start"
    READY = "ready"
    LOSE = "lose"
    FREEZE = "freeze"
    FROZE = "froze"
    FAILED_TO_FREEZE = "failed to freeze"
    THAW = "thaw"
    THAWED = "thawed"
    STOP = "stop"
    ENDED = "ended"
    BREAK = "break"
    RECOVER = "mend"


_P = SitePhase
_S = SiteStep
_TRANSITIONS: dict[tuple[SitePhase, SiteStep], SitePhase] = {
    (_P.ASLEEP, _S.START): _P.STARTING,
    (_P.STARTING, _S.READY): _P.AWAKE,
    (_P.STARTING, _S.BREAK): _P.BROKEN,
    (_P.STARTING, _S.STOP): _P.LEAVING,
    (_P.AWAKE, _S.LOSE): _P.STARTING,
    (_P.AWAKE, _S.FREEZE): _P.FREEZING,
    (_P.AWAKE, _S.STOP): _P.LEAVING,
    (_P.FREEZING, _S.FROZE): _P.FROZEN,
    (_P.FREEZING, _S.FAILED_TO_FREEZE): _P.AWAKE,
    (_P.FREEZING, _S.LOSE): _P.STARTING,
    (_P.FREEZING, _S.STOP): _P.LEAVING,
    (_P.FROZEN, _S.THAW): _P.THAWING,
    (_P.FROZEN, _S.LOSE): _P.STARTING,
    (_P.FROZEN, _S.STOP): _P.LEAVING,
    (_P.THAWING, _S.THAWED): _P.AWAKE,
    (_P.THAWING, _S.LOSE): _P.STARTING,
    (_P.THAWING, _S.STOP): _P.LEAVING,
    (_P.BROKEN, _S.RECOVER): _P.ASLEEP,
    **{(phase, _S.ENDED): _P.ASLEEP for phase in _P if phase not in (_P.ASLEEP, _P.BROKEN)},
}
TRANSITIONS = frozendict(_TRANSITIONS)


def next_phase(phase: SitePhase, step: SiteStep) -> SitePhase:
    """Return the phase after a step. Raises IllegalTransition if the step is not allowed in this phase."""
    after = TRANSITIONS.get((phase, step))
    if after is None:
        raise IllegalTransition(f"The step {step.value!r} is not allowed for a site that is {phase.value}.")
    return after


def is_site_job(spec: JobSpec) -> bool:
    return any(name == APPLICATION_VARIABLE for name, _ in spec.env)


def has_exclusive_home(spec: JobSpec) -> bool:
    """Return whether a site has an explicit `single_writer = true`, which also excludes cron and other instances."""
    return spec.on_lost is OnLost.SINGLE


def without_overlap(spec: JobSpec) -> JobSpec:
    """Return a site's spec without its `single_writer = false`. A container with the result also satisfies `spec`."""
    return msgspec.structs.replace(spec, on_lost=OnLost.AUTO) if spec.on_lost is OnLost.REQUEUE else spec


class Site(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The definition of one scale-to-zero backend.

    A site is awake once its port accepts a connection and, if `ready_path` is set, a GET request for that path returns
    a status below 500.
    """

    key: str
    owner: str
    spec: JobSpec
    """A single-task service job that listens on `port`."""
    port: int
    hosts: tuple[str, ...] = ()
    """The host names that the site serves: the `declared` names, and others that requests have used."""
    application: str = ""
    idle_s: float = 300.0
    """The idle time after which the container is frozen."""
    frozen_s: float = 900.0
    """The time after which a frozen container is stopped."""
    weight: int = 1
    """The site's share of the traffic among sites with the same host names."""
    always_on: bool = False
    """Whether the container is never frozen or stopped for being idle."""
    ready_s: float = 30.0
    """The time after which a container that has not become ready counts as failed."""
    ready_path: str = ""
    declared: tuple[str, ...] = ()
    realhost: str = ""
    """The host name that is passed to the container. It defaults to the first host name."""
    since: tuple[float, ...] = ()
    """The time at which each host name was declared (see scheduler/sites/hosts.py)."""
    cron: tuple[str, ...] = ()
    """A command that runs every `cron_s` seconds, even while the site is asleep."""
    cron_s: float = 0.0

    @property
    def container(self) -> JobSpec:
        """The spec to run, with the host name and application added to its environment."""
        exact_hosts = (host for host in self.hosts if host[0] != "*")
        host = self.realhost or next(exact_hosts, "")
        site_env = ((HOST_VARIABLE, host), (APPLICATION_VARIABLE, self.application))
        return msgspec.structs.replace(self.spec, env=(*self.spec.env, *site_env))

    def with_container_of(self, previous: Site) -> Site:
        """Return this definition with the container settings of an earlier definition."""
        container_fields = {
            name: getattr(previous, name) for name in ("spec", "port", "application", "ready_path", "ready_s")
        }
        return msgspec.structs.replace(self, **container_fields)

    def with_known_hosts(self, previous: Site) -> Site:
        """Return this site with the host names that visitors have used for `previous` added.

        Visitors use several names, such as with and without www. Each request carries only one name, which must not
        replace the others. If the two definitions declare different names, this one is returned unchanged.
        """
        if self.declared != previous.declared:
            return self
        requested_hosts = [host for host in dict.fromkeys((*previous.hosts, *self.hosts)) if host not in self.declared]
        return msgspec.structs.replace(self, hosts=(*self.declared, *requested_hosts[-REQUESTED_HOSTS_MAX:]))


class SiteUse(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A container's usage when it was frozen: its non-reclaimable memory, and its CPU time since it started."""

    memory_bytes: int
    cpu_ns: int


class SiteHistory(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The peak and the incidents of all of a site's containers."""

    peak_bytes: int = 0
    peak_unix_s: float = 0.0
    since_unix_s: float = 0.0
    """The time of the first measurement."""
    kills: int = 0
    """The number of containers that lost a process for lack of memory."""
    moves: int = 0
    incidents: tuple[tuple[float, str], ...] = ()
    """The time and the description of the latest kills and moves, oldest first."""


NO_HISTORY = SiteHistory()


class SiteStatistics(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A site's limits, usage and history. The request and the usage are 0 while it has no container."""

    limit: Resources
    pids_max: int
    request_bytes: int = 0
    memory_bytes: int = 0
    history: SiteHistory = NO_HISTORY


class SiteRecord(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """A site's row in the ledger.

    `runs` and `next_runs` identify the definitions that `job` and `next_job` run. 0 stands for the definition in
    `site`.
    """

    site: Site
    job: int = 0
    """The site's current job, or 0 if it has none."""
    frozen: bool = False
    """Whether the last command to the container was to freeze."""
    next_job: int = 0
    """The job that will replace `job`."""
    retired: tuple[int, ...] = ()
    """Replaced jobs that will be stopped soon."""
    woken_unix_s: float = 0.0
    runs: int = 0
    next_runs: int = 0
    needs: Resources | None = None
    """The latest measured CPU and memory usage."""
    cron_job: int = 0
    """The latest job that ran the site's cron command. Only release 0.10 reads it."""
    history: SiteHistory = NO_HISTORY
    changed_unix_s: float = 0.0
    """The time of the definition's latest change."""
    offered_to: str = ""
    """The node that may take this row, as long as the agent that wrote it holds the ledger."""


class SiteView(msgspec.Struct, frozen=True, gc=False):
    """The status of a site as the gateway sees it: the address if it is awake, or else the reason and a retry delay."""

    key: str
    owner: str
    phase: SitePhase
    keeper: str
    hosts: tuple[str, ...] = ()
    application: str = ""
    """The application that the current container was started with."""
    port: int = 0
    job: int = 0
    node: str = ""
    address: str = ""
    weight: int = 1
    reason: str = ""
    retry_s: float = 0.0
    """The time to wait before retrying. 0 means soon."""
    idle_for_s: float = 0.0
    open: int = 0
    fingerprint: int = 0
    """A hash that distinguishes different definitions of the site."""
    revision: int = 0
    """Of two views from the same controller, the one with the higher revision is newer."""
    hopeless: bool = False
    """Whether the container would not fit even on an empty node, so that waiting is pointless."""
    failing: bool = False
    """Whether the container repeatedly exited before it became ready.

    It is still retried, but requests should not wait for it.
    """
    next_application: str = ""
    """The application of the next container, if it differs from `application`."""
    awake_for_s: float = 0.0
    """The time since the site became ready, or 0 if the controller's release does not report it."""
    since: tuple[float, ...] = ()
    update_failed: bool = False
    """Whether the site keeps its container because the latest update or restart failed."""
    statistics: SiteStatistics | None = None
    draining: tuple[int, ...] = ()
    """The jobs whose containers were replaced, and are finishing their open requests."""

    @property
    def settled(self) -> bool:
        """Whether a request should stop waiting, because the site is ready or will not become ready soon."""
        return self.phase in (SitePhase.AWAKE, SitePhase.BROKEN) or self.hopeless or self.failing


class HomeClaim(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A site's use of its home directory for an application, regardless of the application's options."""

    owner: str
    key: str
    application: str
    directories: tuple[str, ...]

    @classmethod
    def of(cls, owner: str, key: str, container: JobSpec) -> HomeClaim:
        application, _, _ = dict(container.env)[APPLICATION_VARIABLE].partition(";")
        return cls(owner, key, application.strip(), tuple(volume.folder for volume in container.files.volumes))


class ControlledSite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The summary of a site that two controllers compare to decide which of them keeps it."""

    key: str
    up: bool
    woken_unix_s: float

"""The types of sites, and the phases of a site's life as one table.

A site is a job of one task that the request door may start, freeze, thaw and stop. Its key names one backend; several
instances of one application are several sites that share hosts.
"""

from __future__ import annotations

import enum
from types import MappingProxyType

import msgspec

from scheduler.model.errors import IllegalTransition
from scheduler.model.job import JobSpec
from scheduler.model.resources import Resources

REQUESTED_HOSTS_MAX = 20
"""Of the hosts that a site was asked for by without their being declared, the last ones count."""
HOST_VARIABLE = "FOFOCA_SITE_HOST"
PORT_VARIABLE = "FOFOCA_SITE_PORT"
APPLICATION_VARIABLE = "FOFOCA_SITE_APPLICATION"
WILDCARD = "*."
"""Begins a host name that stands for all names with one more label, as in certificates."""


class SitePhase(enum.StrEnum):
    """Where a site is."""

    ASLEEP = "asleep"
    STARTING = "starting"
    AWAKE = "awake"
    FREEZING = "freezing"
    FROZEN = "frozen"
    THAWING = "thawing"
    LEAVING = "leaving"
    BROKEN = "broken"


class SiteStep(enum.StrEnum):
    """What can happen to it."""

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
    MEND = "mend"


_P, _S = SitePhase, SiteStep
TRANSITIONS: MappingProxyType[tuple[SitePhase, SiteStep], SitePhase] = MappingProxyType(
    {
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
        (_P.BROKEN, _S.MEND): _P.ASLEEP,
        **{(phase, _S.ENDED): _P.ASLEEP for phase in _P if phase not in (_P.ASLEEP, _P.BROKEN)},
    }
)


def next_phase(phase: SitePhase, step: SiteStep) -> SitePhase:
    """Return the phase after a step; raises IllegalTransition where the table has none."""
    after = TRANSITIONS.get((phase, step))
    if after is None:
        raise IllegalTransition(f"The step {step.value!r} is not allowed for a site that is {phase.value}.")
    return after


def is_site_job(spec: JobSpec) -> bool:
    return any(name == APPLICATION_VARIABLE for name, _ in spec.env)


class Site(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """One backend. `idle_s` without use freezes it, `frozen_s` more stop it; `always_on`: neither ever happens.

    `spec` is a service of one task that listens on `port`; `weight` is its share among instances with the same hosts.
    `hosts` are those it answers for: the `declared` ones, and those it was asked for by besides. Its container is told
    of `realhost`, else of the first. `since`: when each of them was declared (scheduler/sites/hosts.py).
    It is awake once the port takes a connection and, if there is a `ready_path`, a GET of it is answered with less than
    500; a container that does not within `ready_s` of its start is given up.
    `cron` is run every `cron_s`, also while it sleeps.
    """

    key: str
    owner: str
    spec: JobSpec
    port: int
    hosts: tuple[str, ...] = ()
    application: str = ""
    idle_s: float = 300.0
    frozen_s: float = 900.0
    weight: int = 1
    always_on: bool = False
    ready_s: float = 30.0
    ready_path: str = ""
    declared: tuple[str, ...] = ()
    realhost: str = ""
    since: tuple[float, ...] = ()
    cron: tuple[str, ...] = ()
    cron_s: float = 0.0

    @property
    def container(self) -> JobSpec:
        """What is to run: the spec, told its host and what it is."""
        host = self.realhost or next((host for host in self.hosts if host[0] != "*"), "")
        site_env = ((HOST_VARIABLE, host), (APPLICATION_VARIABLE, self.application))
        return msgspec.structs.replace(self.spec, env=(*self.spec.env, *site_env))

    def with_container_of(self, previous: Site) -> Site:
        """Return this wish with the container of an earlier one."""
        same = {name: getattr(previous, name) for name in ("spec", "port", "application", "ready_path", "ready_s")}
        return msgspec.structs.replace(self, **same)

    def with_known_hosts(self, previous: Site) -> Site:
        """Return this wish with the hosts that an earlier one was asked for by, if both declare the same.

        Visitors come by several names (www or not), each request says but one, and none is to unsay another.
        """
        if self.declared != previous.declared:
            return self
        requested = [host for host in dict.fromkeys((*previous.hosts, *self.hosts)) if host not in self.declared]
        return msgspec.structs.replace(self, hosts=(*self.declared, *requested[-REQUESTED_HOSTS_MAX:]))


class SiteUse(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """What a container had when it was frozen: memory that can't be taken back at once, and CPU since its start."""

    memory_bytes: int
    cpu_ns: int


class SiteRecord(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """The row of the ledger: the site, its job (0: none), and whether its container was last ordered to freeze.

    `next_job` is to take the place of `job`; `retired` are to end soon. `runs` and `next_runs` stand for what both are,
    0 for what `site` says. `needs`: CPU and memory that it had when it was last frozen. `cron_job`: the last that did
    its work by the clock.
    """

    site: Site
    job: int = 0
    frozen: bool = False
    next_job: int = 0
    retired: tuple[int, ...] = ()
    woken_unix_s: float = 0.0
    runs: int = 0
    next_runs: int = 0
    needs: Resources | None = None
    cron_job: int = 0


class SiteView(msgspec.Struct, frozen=True, gc=False):
    """A site as the door sees it: where to go when awake, else why not and when to ask again (seconds; 0: soon).

    `fingerprint` tells one wish for it from another; of two views by one keeper that of the higher `revision` is newer.
    `application` is what its container was started as, `next_application` what the next one will be if that differs.
    `hopeless`: its container fits on no node, however empty, so waiting is no use. `failing`: its container ended by
    itself again and again before it answered; it is tried on, but nobody is to wait for that. `awake_for_s`: since when
    it answers; 0 if its keeper is of a release that does not say.
    """

    key: str
    owner: str
    phase: SitePhase
    keeper: str
    hosts: tuple[str, ...] = ()
    application: str = ""
    port: int = 0
    job: int = 0
    node: str = ""
    address: str = ""
    weight: int = 1
    reason: str = ""
    retry_s: float = 0.0
    idle_for_s: float = 0.0
    open: int = 0
    fingerprint: int = 0
    revision: int = 0
    hopeless: bool = False
    failing: bool = False
    next_application: str = ""
    awake_for_s: float = 0.0
    since: tuple[float, ...] = ()

    @property
    def settled(self) -> bool:
        """Whether there is nothing to wait for: it answers, or will not soon."""
        return self.phase in (SitePhase.AWAKE, SitePhase.BROKEN) or self.hopeless or self.failing


class ControlledSite(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A site as two keepers compare it."""

    key: str
    up: bool
    woken_unix_s: float

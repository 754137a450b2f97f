"""The kinds of problems, their severities, and who may see them."""

import enum
from collections.abc import Iterable

import msgspec


class Severity(enum.StrEnum):
    """`critical` needs an immediate response, and `warning` can wait for working hours. A `notice` alerts nobody."""

    CRITICAL = "critical"
    WARNING = "warning"
    NOTICE = "notice"


class Kind(enum.StrEnum):
    """The kind of a problem. These names are part of the API and of the metrics."""

    NO_QUORUM = "no-quorum"
    ETCD_FULL = "etcd-full"
    HOST_UNREACHABLE = "host-unreachable"
    HOST_VOLUME_UNAVAILABLE = "host-volume-unavailable"
    NODE_UNFIT = "node-unfit"
    GATEWAY_DOWN = "gateway-down"
    INGRESS_DOWN = "ingress-down"
    VOLUME_LOST = "volume-lost"
    CERTIFICATE_EXPIRED = "certificate-expired"
    SERVICE_DOWN = "service-down"
    AGENT_STOPPED = "agent-stopped"
    HA_DEGRADED = "ha-degraded"
    ETCD_MEMBER_BROKEN = "etcd-member-broken"
    JOBS_UNREPLICATED = "jobs-unreplicated"
    NODE_ERROR = "node-error"
    NODE_SUSPECT = "node-suspect"
    DEVICE_WITHDRAWN = "device-withdrawn"
    POWER_FAILED = "power-failed"
    LINK_BROKEN = "link-broken"
    NETWORKS_OVERLAP = "networks-overlap"
    HOMES_UNSHARED = "homes-unshared"
    OBJECTS_UNUSABLE = "objects-unusable"
    SERVICE_UNPROVEN = "service-unproven"
    SERVICE_DEGRADED = "service-degraded"
    SITE_FAILING = "site-failing"
    HOST_NAME_FAILING = "host-name-failing"
    CERTIFICATE_EXPIRING = "certificate-expiring"
    VOLUME_UNREACHABLE = "volume-unreachable"
    BACKUP_FAILING = "backup-failing"
    BACKUP_LATE = "backup-late"
    BACKUP_IMPOSSIBLE = "backup-impossible"
    BACKUP_DAMAGED = "backup-damaged"
    SNAPSHOT_FAILING = "snapshot-failing"
    UNSAFE_SETTING = "unsafe-setting"
    RECEIVER_FAILING = "receiver-failing"
    NO_OTHER_COPY = "no-other-copy"
    SCHEDULE_FAILING = "schedule-failing"

    @property
    def severity(self) -> Severity:
        if self in _CRITICAL:
            return Severity.CRITICAL
        return Severity.NOTICE if self in _NOTICES else Severity.WARNING


_CRITICAL = frozenset({
    Kind.NO_QUORUM, Kind.ETCD_FULL, Kind.HOST_UNREACHABLE, Kind.HOST_VOLUME_UNAVAILABLE, Kind.NODE_UNFIT,
    Kind.GATEWAY_DOWN, Kind.INGRESS_DOWN, Kind.VOLUME_LOST, Kind.CERTIFICATE_EXPIRED, Kind.SERVICE_DOWN,
})  # fmt: skip
_NOTICES = frozenset({Kind.NO_OTHER_COPY, Kind.SCHEDULE_FAILING})
_FOR_OPERATORS = frozenset({Kind.UNSAFE_SETTING, Kind.RECEIVER_FAILING})


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """Something that is wrong with the cluster or with a workload. `kind` and `subject` identify it.

    - `text`: one sentence that states the problem.
    - `instruction`: the one action to take. It destroys nothing that could still be recovered.
    - `owner`: the user whose workload or data has the problem, or empty if it is the cluster's.
    - `cause`: the underlying error, if there is one. It can contain the hosts' paths, so only operators get it.
    """

    kind: Kind
    subject: str
    severity: Severity
    text: str
    instruction: str
    owner: str = ""
    cause: str = ""

    @property
    def key(self) -> str:
        return f"{self.kind} {self.subject}"


def visible_to(user: str, problems: Iterable[Problem]) -> list[Problem]:
    """Return the problems as a regular user may see them."""
    return [
        msgspec.structs.replace(problem, cause="")
        for problem in problems
        if problem.owner in ("", user) and problem.kind not in _FOR_OPERATORS
    ]

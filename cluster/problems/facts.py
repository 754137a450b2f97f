"""The facts from which the problems are derived. All defaults describe a healthy cluster."""

from collections.abc import Mapping, Sequence
from typing import Literal

import msgspec

from cluster.certificates import Validity


class LocalFacts(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The facts that only one agent can determine. It stores them as a cluster object, so they must rarely change."""

    failing_sites: dict[str, str] = {}
    """The owner of each failing site that the agent controls, by key."""
    broken_links: dict[str, bool] = {}
    """The agent's `LinkReport`."""
    unsafe_settings: tuple[str, ...] = ()
    """Keys of `rules.UNSAFE_SETTINGS`."""
    api_certificate: Validity | None = None
    """The validity of the certificate in api.tls_cert, as the agent has loaded it."""
    gateway_error: str = ""
    unusable_objects: int = 0
    missing_volumes: tuple[str, ...] = ()
    """The keys of the user volumes whose directories the host should have, and lacks."""


class HostFacts(msgspec.Struct, frozen=True, kw_only=True):
    """A host that was not removed. The fields after `power_error` are valid only while it is running."""

    name: str
    state: Literal["running", "failed", "down", "left", "asleep"] = "running"
    power_error: str = ""
    trouble: str = ""
    is_unfit: bool = False
    is_suspect: bool = False
    device_fault: str = ""
    """The reason why it has withdrawn devices that no operator has cordoned."""
    volume_errors: Mapping[str, str] = {}
    """The reason why each of its host volumes is unavailable."""
    homes_difference: str = ""


class MemberFacts(msgspec.Struct, frozen=True):
    """A member of the managed etcd. See `MemberStatus`."""

    node: str
    well: bool = True
    away: bool = False
    problem: str = ""
    lacks_space: bool = False


class HaFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The state of high availability. See `ProtectionStatus`."""

    protected: bool = False
    members: tuple[MemberFacts, ...] = ()
    unprotected: tuple[str, ...] = ()
    joining: tuple[str, ...] = ()
    ineligible: dict[str, str] = {}


class Workload(msgspec.Struct, frozen=True):
    """A user's service, schedule or volume. `cause` is its latest error."""

    owner: str
    name: str
    cause: str = ""


class LostVolume(msgspec.Struct, frozen=True):
    """A user volume whose host is no longer in the cluster, has failed (`may_return`) or lacks it (`is_missing`)."""

    volume: Workload
    node: str
    has_backup: bool
    may_return: bool = False
    is_missing: bool = False


class BackupShortfall(msgspec.Struct, frozen=True):
    kind: Literal["impossible", "failing", "late", "damaged"]
    volume: Workload


class SnapshotFacts(msgspec.Struct, frozen=True, kw_only=True):
    """The automatic snapshots of the cluster's state. See `SnapshotStatus`."""

    has_other_copy: bool = True
    failure: str = ""
    is_late: bool = False


class HostName(msgspec.Struct, frozen=True, kw_only=True):
    """A host name that the ingress should serve."""

    host: str
    owner: str
    problem: str = ""
    certificate_error: str = ""
    expires_unix_s: float | None = None
    expires_soon: bool = False


class Facts(msgspec.Struct, frozen=True, kw_only=True):
    """One node's view of the cluster. Workloads are listed only if something is wrong with them."""

    unix_s: float = 0.0
    hosts: Sequence[HostFacts] = ()
    local: Mapping[str, LocalFacts] = {}
    """The facts of each agent. Those of an absent one have only its settings and its certificate."""
    ha: HaFacts = HaFacts()
    overlapping_networks: Sequence[Sequence[str]] = ()
    unoffered_volumes: Sequence[str] = ()
    """The host volumes that the cluster's settings define, and that no node offers."""
    down_services: Sequence[Workload] = ()
    unproven_services: Sequence[Workload] = ()
    degraded_services: Sequence[Workload] = ()
    failing_schedules: Sequence[Workload] = ()
    lost_volumes: Sequence[LostVolume] = ()
    backups: Sequence[BackupShortfall] = ()
    snapshots: SnapshotFacts = SnapshotFacts()
    ingress_errors: Mapping[str, str] = {}
    """Why the ingress is down or outdated, by node."""
    host_names: Sequence[HostName] = ()
    receiver_errors: Mapping[str, str] = {}
    """Why the last message to each receiver of problems failed."""

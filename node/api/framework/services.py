"""The node components that the API depends on, which the agent assembles into `Services`.

Jobs and nodes come from the scheduler as views, and node/api/schema/render.py converts them to documents.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import (
    Awaitable,
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import trio

from node.api.framework.auth import Authenticator
from node.api.framework.job_list_cache import JobListCache
from node.base.errors import Busy
from node.driver.timings import Measures
from node.gateway.proxy.catalogue import Catalogue
from node.peers.events.cluster import ClusterEvents
from node.peers.joining.invitations import Invitations
from node.store.suspensions import Suspensions
from node.store.token_registry import TokenRegistry
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.job import JobSpec
from scheduler.model.settings import Policy
from scheduler.settings.user_bounds import with_strict_defaults

if TYPE_CHECKING:
    from node.backup.collector import BackupCollector
    from node.backup.volumes.runner import VolumeBackups
    from node.containers.allocations.sessions.exec_sessions import ExecSessions
    from node.containers.allocations.task_logs.log_reading import LogReader
    from node.driver.home_service import HomeService
    from node.driver.load_history import LoadHistory
    from node.driver.recorded_homes import RecordedHomes
    from node.driver.service_control import ServiceControl
    from node.driver.task_history import TaskHistory
    from node.files.exchange import FileExchange
    from node.gateway.ingress.directory import IngressDirectory
    from node.gateway.sites.directory import SiteDirectory
    from node.images.exchange import ImageExchange
    from node.images.registry.shared import SharedRegistries
    from node.ledger.backups import LedgerBackups
    from node.ledger.managed_etcd.high_availability import HighAvailability
    from node.operations.runner import Operations
    from node.peers.key_rotation import KeyRotation
    from node.peers.rpc import Peers
    from node.store.store import Store
    from node.store.stored_secrets import StoredSecrets
    from node.version.monitor import VersionMonitor
    from node.volumes.transfers import VolumeTransfers
    from node.volumes.user_volumes import UserVolumes
from node.driver.host_views import Homes, Hosts
from scheduler.model.spec.user import HostUser


@dataclass(frozen=True, kw_only=True)
class RequestLimits:
    """Per-request limits from the [api] section of the configuration."""

    body_bytes_max: int = 8 << 20
    image_bytes_max: int = 16 << 30
    stall_timeout_s: float = 30.0


class LongPolls:
    """Limits the number of concurrent long polls, in total and per user."""

    def __init__(self, count_max: int = 2_000, per_user_max: int = 200) -> None:
        self._count_max = count_max
        self._per_user_max = per_user_max
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def by(self, user: str) -> Iterator[None]:
        """Count a long poll for `user` while the block runs. Raises Busy if a limit is reached."""
        if self._by_user.total() >= self._count_max:
            raise Busy(f"This node has reached its limit of {self._count_max:,} concurrent long polls. Retry later.")
        if self._by_user[user] >= self._per_user_max:
            raise Busy(
                f"User {user} has reached the limit of {self._per_user_max:,} concurrent long polls on this node. "
                "Retry later."
            )
        self._by_user[user] += 1
        try:
            yield
        finally:
            self._by_user[user] -= 1
            if not self._by_user[user]:
                del self._by_user[user]


@dataclass(frozen=True, kw_only=True)
class Services:
    """The components and callbacks that API handlers use."""

    node: str
    number: Callable[[], int | None]
    cluster: str
    version: str
    authenticator: Authenticator
    jobs: HomeService
    logs: LogReader
    images: ImageExchange
    files: FileExchange
    peers: Peers
    events: ClusterEvents
    load: LoadHistory
    task_history: TaskHistory
    registries: SharedRegistries
    secrets: StoredSecrets
    volumes: UserVolumes
    suspensions: Suspensions
    exec_sessions: ExecSessions
    sites: SiteDirectory
    services: ServiceControl
    members: Callable[[], Sequence[Mapping[str, object]]]
    remove_host: Callable[[str], Awaitable[None]]
    hosts: Hosts
    homes: Homes
    volume_transfers: VolumeTransfers | None = None
    volume_backups: VolumeBackups | None = None
    ingress: IngressDirectory | None = None
    store: Store | None = None
    operations: Operations | None = None
    version_monitor: VersionMonitor | None = None
    keys: KeyRotation | None = None
    invitations: Invitations | None = None
    protection: HighAvailability | None = None
    recorded: RecordedHomes | None = None
    tokens: TokenRegistry | None = None
    backups: Callable[[], LedgerBackups | None] = lambda: None
    collector: BackupCollector | None = None
    applications: Catalogue = field(default_factory=Catalogue)
    cluster_version: ActiveVersion = field(default_factory=ActiveVersion)
    bounds: RequestLimits = RequestLimits()
    address: str = ""
    host_network: bool = False
    """Whether jobs of this host's users may use the host network."""
    pids_max: int = 512
    """The number of processes that this node allows a task (`runtime.pids_max`)."""
    strict_defaults: bool = False
    admin_account: HostUser | None = None
    """The account for administrators' commands on the host's file system (`host.admin_uid`)."""
    homes_by_owner: bool = False
    """Whether the volume for sites' home directories is partitioned by owner."""
    check_notify: Callable[[JobSpec, bool], None] = lambda spec, of_host: None
    """Raises InvalidValue if the job's recipient is not allowed.

    The flag is true for operators and this host's users.
    """
    notify_warning: Callable[[JobSpec], str] = lambda spec: ""
    """Returns a warning if this node cannot send the job's notifications."""
    measures: Callable[[], Measures] = Measures
    merge_locks: WeakValueDictionary[str, trio.Lock] = field(default_factory=WeakValueDictionary)
    """By object, the locks of the requests that change some fields and keep the others."""
    long_polls: LongPolls = field(default_factory=LongPolls)
    job_list_cache: JobListCache = field(default_factory=JobListCache)
    rolling_responses: JobListCache = field(default_factory=lambda: JobListCache(queries_bytes_max=32 << 20))
    """The stored responses for requests with the `cache` parameter (rolling_cache.py)."""
    encoded_nodes: dict[str, tuple[object, bytes]] = field(default_factory=dict)
    """A cache of each node's encoded document and the data that it was built from."""

    @property
    def policy(self) -> Policy:
        """The bounds for regular users, with this node's defaults."""
        policy = self.jobs.machine.cluster_settings.policy
        return with_strict_defaults(policy) if self.strict_defaults else policy

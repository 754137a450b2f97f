"""The parts of a node that the API uses. The agent puts them together here.

What the API shows of jobs and nodes are the scheduler's views; node/api/schema/render.py turns them into documents.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import (
    Callable,
    Iterator,
    Mapping,
    Sequence,
)
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from node.api.framework.auth import Authenticator
from node.api.framework.job_list_cache import JobListCache
from node.base.errors import Busy
from node.driver.timings import Measures
from node.gateway.proxy.catalogue import Catalogue
from node.peers.events.cluster import ClusterEvents
from node.peers.joining.invitations import Invitations
from node.peers.suspensions import Suspensions
from node.peers.token_registry import TokenRegistry
from scheduler.model.job import JobSpec

if TYPE_CHECKING:
    from node.containers.allocations.sessions.exec_sessions import ExecSessions
    from node.containers.allocations.task_logs.log_reading import LogReader
    from node.containers.images.exchange import ImageExchange
    from node.containers.images.registry.shared import SharedRegistries
    from node.containers.volumes.user_volumes import UserVolumes
    from node.driver.home_service import HomeService
    from node.driver.load_history import LoadHistory
    from node.driver.recorded_homes import RecordedHomes
    from node.driver.service_control import ServiceControl
    from node.gateway.sites.directory import SiteDirectory
    from node.ledger.backups import LedgerBackups
    from node.ledger.managed_etcd.high_availability import HighAvailability
    from node.peers.key_rotation import KeyRotation
    from node.peers.rpc import Peers


@dataclass(frozen=True, kw_only=True)
class RequestLimits:
    """The limits for one caller, from the section [api] of the configuration."""

    body_bytes_max: int = 8 << 20
    image_bytes_max: int = 16 << 30
    stall_timeout_s: float = 30.0


class LongPolls:
    """Bounds the number of requests that wait for something, in all and for each user. Raises Busy."""

    def __init__(self, count_max: int = 2_000, per_user_max: int = 200) -> None:
        self._count_max = count_max
        self._per_user_max = per_user_max
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def by(self, user: str) -> Iterator[None]:
        """Count a long poll of this user while the block runs."""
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
    """All that the API is a face of. `host_network`: whether jobs of this host's users may have its own network.
    `homes_by_owner`: whether the volume for sites' homes shows everybody only what is theirs.
    `check_notify`: raises InvalidValue for whom this node never tells anything, or only for users of its host;
    `notify_warning`: what it can't do. `renamed`: what a node that is gone is called now, or that name.
    `member_states`: gossip's word on all nodes; `member_state`: on one, empty where it has none. `node_texts`: what was
    last answered of each node, and to which facts. `end_stand_in`: of a stand-in, has it leave for good."""

    node: str
    number: Callable[[], int | None]
    cluster: str
    version: str
    authenticator: Authenticator
    jobs: HomeService
    logs: LogReader
    images: ImageExchange
    peers: Peers
    events: ClusterEvents
    load: LoadHistory
    registries: SharedRegistries
    volumes: UserVolumes
    suspensions: Suspensions
    exec_sessions: ExecSessions
    sites: SiteDirectory
    services: ServiceControl
    members: Callable[[], Sequence[Mapping[str, object]]]
    remove_member: Callable[[str], None]
    member_states: Callable[[], dict[str, str]]
    member_state: Callable[[str], str]
    stop_failover: Callable[[], None] | None = None
    keys: KeyRotation | None = None
    invitations: Invitations | None = None
    protection: HighAvailability | None = None
    recorded: RecordedHomes | None = None
    tokens: TokenRegistry | None = None
    backups: Callable[[], LedgerBackups | None] = lambda: None
    applications: Catalogue = field(default_factory=Catalogue)
    bounds: RequestLimits = RequestLimits()
    address: str = ""
    host_network: bool = False
    homes_by_owner: bool = False
    check_notify: Callable[[JobSpec, bool], None] = lambda spec, of_host: None
    notify_warning: Callable[[JobSpec], str] = lambda spec: ""
    renamed: Callable[[str], str] = lambda name: name
    measures: Callable[[], Measures] = Measures
    long_polls: LongPolls = field(default_factory=LongPolls)
    job_list_cache: JobListCache = field(default_factory=JobListCache)
    encoded_nodes: dict[str, tuple[object, bytes]] = field(default_factory=dict)

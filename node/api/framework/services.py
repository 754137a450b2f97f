"""The components that all routes share. A route declares any other component as a parameter (`providers.py`).

Jobs and nodes come from the scheduler as views, and node/api/schema/render.py converts them to documents.
"""

from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import trio

from node.api.framework.auth import Authenticator
from node.api.framework.job_list_cache import JobListCache
from node.base.errors import Busy
from node.driver.host_views import Homes, Hosts
from node.driver.ingress import Ingress
from node.history.facets import ArchiveFacets
from node.peers.events.cluster import ClusterEvents
from scheduler.model.job import JobSpec
from scheduler.model.job_warning import WarningText
from scheduler.model.settings import Policy
from scheduler.model.spec.user import HostUser
from scheduler.settings.user_bounds import effective_policy
lazy from node.driver.home_service import HomeService
lazy from node.driver.recorded_homes import RecordedHomes
lazy from node.driver.service_control import ServiceControl
lazy from node.files.exchange import FileExchange
lazy from node.operations.runner import Operations
lazy from node.peers.rpc import Peers
lazy from node.volumes.host_config import HostConfig
lazy from node.volumes.user_volumes import UserVolumes
lazy from scheduler.settings.submit_rule import Submission


@dataclass(frozen=True, kw_only=True)
class RequestLimits:
    """Per-request limits from the [api] section of the configuration."""

    body_bytes_max: int = 8 << 20
    image_bytes_max: int = 16 << 30
    stall_timeout_s: float = 30.0


class LongPolls:
    """Limits the number of concurrent long polls, in total and per user."""

    def __init__(self, count_max: int = 4_000, per_user_max: int = 200) -> None:
        self._count_max = count_max
        self._per_user_max = per_user_max
        self._by_user: Counter[str] = Counter()

    @contextmanager
    def by(self, user: str, extra: int = 0) -> Iterator[None]:
        """Count a long poll for `user` while the block runs. Raises Busy if a limit is reached.

        `extra` is added to the limit for one user.
        """
        user_max = self._per_user_max + extra
        if self._by_user.total() >= self._count_max:
            raise Busy(f"This node has reached its limit of {self._count_max:,} concurrent long polls. Retry later.")
        if self._by_user[user] >= user_max:
            raise Busy(
                f"User {user} has reached the limit of {user_max:,} concurrent long polls on this node. Retry later."
            )
        self._by_user[user] += 1
        try:
            yield
        finally:
            self._by_user[user] -= 1
            if not self._by_user[user]:
                del self._by_user[user]


@dataclass(frozen=True, kw_only=True)
class AdmissionRules:
    """This node's part in the admission of work, beyond the cluster's settings."""

    host_network: bool
    """Whether jobs of this host's users may use the host network."""
    pids_max: int
    """The number of processes that this node allows a task (`runtime.pids_max`)."""
    is_strict_by_default: Callable[[], bool]
    admin_account: HostUser | None
    """The account for administrators' commands on the host's file system (`host.admin_uid`)."""
    has_containers: bool = False
    """Whether this node runs containers, so that a job needs an image."""
    plain_restriction: str = ""
    """The reason why only administrators may run plain processes on this node, if that is so."""
    shares_files: bool = False
    """Whether this is a lab with containers that gives its owner's jobs their real directory."""
    lab_image: str = ""
    """The default image of a lab, for work that would otherwise lack an account or a shared directory."""
    is_lab: bool = False
    uses_nat: bool = False
    """Whether containers reach the containers of other nodes only on published ports."""
    check_notify: Callable[[JobSpec, bool], None]
    """Raises InvalidValue if the job's recipient is not allowed. The flag is true for operators and host users."""
    notify_warning: Callable[[JobSpec], WarningText | None]
    """Returns a warning if this node cannot send the job's notifications."""
    ingress: Ingress
    submit_rule: "Callable[[Submission], Awaitable[Submission | str]] | None" = None
    """Returns the request as the operator's rule has changed it, or the rule's refusal."""


@dataclass(frozen=True, kw_only=True)
class Services:
    """The components that any route can need to authenticate, forward, admit and carry out a request."""

    node: str
    number: int | None
    cluster: str
    version: str
    address: str
    bounds: RequestLimits
    authenticator: Authenticator
    admission: AdmissionRules
    peers: "Peers"
    hosts: Hosts
    homes: Homes
    recorded: "RecordedHomes | None"
    """None while a request is served from another home's ledger."""
    events: ClusterEvents
    jobs: "HomeService"
    services: "ServiceControl"
    operations: "Operations"
    files: "FileExchange"
    volumes: "UserVolumes"
    host_config: "HostConfig"
    merge_locks: WeakValueDictionary[str, trio.Lock] = field(default_factory=WeakValueDictionary)
    """By object, the locks of the requests that change some fields and keep the others."""
    long_polls: LongPolls = field(default_factory=LongPolls)
    job_list_cache: JobListCache = field(default_factory=JobListCache)
    ledger_scan: trio.Lock = field(default_factory=trio.Lock)
    """Held during the search of a ledger, so that the next search can reuse its scan."""
    archive_facets: ArchiveFacets = field(default_factory=ArchiveFacets)
    rolling_responses: JobListCache = field(default_factory=lambda: JobListCache(queries_bytes_max=32 << 20))
    """The stored responses for requests with the `cache` parameter (rolling_cache.py)."""
    encoded_nodes: dict[str, tuple[object, bytes]] = field(default_factory=dict)
    """A cache of each node's encoded document and the data that it was built from."""

    @property
    def policy(self) -> Policy:
        """The bounds for regular users, with this node's defaults."""
        policy = self.jobs.machine.cluster_settings.policy
        return effective_policy(policy, is_strict_by_default=self.admission.is_strict_by_default())

"""A cluster of fake nodes for API tests.

The API, the calls between peers and their encryption are real. Jobs and containers are fakes, and there are no sockets.
"""

from collections import Counter
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
import trio
from starlette.types import ASGIApp

from cluster import KeyRing
from cluster.problems.facts import Facts
from cluster.volume_backups import BackupState
from node.api.app import build
from node.api.cluster.power import PowerFacts
from node.api.framework.auth import Authenticator
from node.api.framework.cluster_certificates import ClusterCertificates
from node.api.framework.encryption import Encryption
from node.api.framework.http_server import Load
from node.api.framework.providers import Providers
from node.api.framework.server import ListenConfig
from node.api.framework.services import AdmissionRules, RequestLimits, Services
from node.base.errors import NoAgent, NotFound, UnknownImage
from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.allocations.sessions.exec_sessions import ExecSessions
from node.containers.allocations.task_logs.log_reading import LogReader
from node.containers.runtime.log_times import TimeMark
from node.containers.runtime.protocol import Usage
from node.driver.host_list import HostList
from node.driver.host_removal import HostRemoval
from node.driver.host_views import Homes, Hosts
from node.driver.hourly_usage import HourlyUsage
from node.driver.load_history import LoadHistory
from node.driver.start_forecasts import StartForecasts, compute_in_child
from node.driver.task_history import TaskHistory
from node.driver.timings import Measures, MeasureSource
from node.driver.trends import Trend
from node.features.backup.collector import BackupCollector
from node.features.backup.creation import BackupCreator
from node.features.backup.snapshots import ClusterSnapshots
from node.features.backup.volumes.runner import VolumeBackups
from node.features.console.login_codes import LoginCodes
from node.features.console.what_if_runs import WhatIfRuns
from node.features.ingress.directory import IngressDirectory
from node.gateway.proxy.catalogue import Catalogue
from node.gateway.sites.directory import SiteDirectory
from node.host.device_watch import DeviceWatch
from node.images.build import BuildRequest
from node.images.errors import ImageError
from node.images.eviction import UnusedImage
from node.images.exchange import ImageExchange
from node.images.registry.shared import SharedRegistries
from node.images.store import Image
from node.ledger.managed_etcd.high_availability import HighAvailability
from node.operations.rebalancer import Rebalancer
from node.peers.events.cluster import ClusterEvents
from node.peers.events.log import EventLog
from node.peers.gossip import GossipService
from node.peers.joining.invitations import Invitations
from node.peers.key_rotation import KeyRotation
from node.peers.rpc import Peers, body_cipher
from node.problems.problem_list import ProblemList
from node.problems.receivers import Receivers
from node.security.tokens import Tokens
from node.store.host_settings import HostSettings
from node.store.store import Store
from node.store.stored_secrets import StoredSecrets
from node.store.suspensions import Suspensions
from node.store.token_registry import TokenRegistry
from node.version.monitor import VersionMonitor
from node.volumes.backups import Backups
from node.volumes.host_config import HostConfig
from node.volumes.transfers import VolumeTransfers
from scheduler.core.clock import WallClock
from scheduler.home.explain import Explanation
from scheduler.home.jobs import Job
from scheduler.home.updates import UpdateStatus
from scheduler.home.usage import JobUsage, UsageRow, UsageTotals
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import OperationNotAllowed, UnknownJob
from scheduler.model.events import (
    CancelJob,
    Drain,
    Event,
    HoldJob,
    ReleaseJob,
    RequeueJob,
    SetAccepting,
    StopOrphans,
    SuspendTask,
    UpdateJob,
)
from scheduler.model.job import JobKind, JobRecord, JobSpec, State
from scheduler.model.ranges import Ranges
from scheduler.model.report import Report
from scheduler.model.resources import Resources
from scheduler.model.setting_checks import check_setting
from scheduler.model.settings import AnySetting
from scheduler.model.task import Allocation, AllocationId, TaskRecord
from scheduler.model.validate import validate
from scheduler.placement.diagnosis import ExhaustedDimension
from scheduler.placement.node import Membership
from scheduler.queries.forecast import Forecast
from scheduler.queries.job_list import EVERY_JOB, JobFilter
from scheduler.queries.job_rows import Encode, Row
from scheduler.queries.views import HeldTask, JobSummary, JobView, NodeStatus, QueueLength, TaskView, WaitingView
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.store import ClusterSettings
from scheduler.settings.user_bounds import check_new_work
from scheduler.snapshot import JobCopy, NodeSnapshot

KEY = bytes(range(32))
NOW = 1_700_000_000.0


class FakeJobs:
    """An in-memory job store. Tests change task states with `move`."""

    activity = None
    archive = None

    def __init__(self, name: str, number: int, others: list[tuple[str, int]]) -> None:
        self.machine = self
        self.version = ActiveVersion()
        self.blocking_services = lambda job, now: {}
        self.allocatable_where = lambda constraints: {}
        self.schedule_definitions = lambda owner: []
        self.workflow_jobs = lambda workflow: []
        self.cluster_settings = ClusterSettings()
        policy = JobPolicy(SchedulerConfig(), self.cluster_settings, WallClock())
        self.partition_groups = policy.partition_groups
        self.check_new_work = partial(check_new_work, policy)
        self.name = name
        self.number = number
        self.others = others
        self.specs: dict[int, tuple[str, JobSpec]] = {}
        self.held_summaries: list[JobSummary] = []
        self.elements: dict[int, tuple[int, int]] = {}
        self.tasks: dict[int, list[TaskView]] = {}
        self.changed = trio.Event()
        self.accepting = True
        self.cancelled: list[int] = []
        self.amended: list[tuple[int, JobSpec, Ranges]] = []
        self.amend_refusals: tuple[str, ...] = ()
        self.stored_settings: dict[str, AnySetting] = {}
        self.used: list[UsageRow] = []
        self.queue: list[WaitingView] = []
        self.keys: dict[tuple[str, str], int] = {}
        self.control_calls: list[tuple[Any, ...]] = []
        self.drained: list[float | None] = []
        self.fail_with: Exception | None = None
        self.would_wait: list[str] = []
        self.absent_homes: dict[int, str] = {}
        self.labels: tuple[tuple[str, str], ...] = ()
        self.held: list[HeldTask] = []

    async def submit(self, owner: str, spec: JobSpec, key: str = "", pins: str = "") -> int:
        await trio.lowlevel.checkpoint()
        if key and (owner, key) in self.keys:
            return self.keys[owner, key]
        if self.fail_with is not None:
            raise self.fail_with
        validate(spec)
        if spec.image == "nothing":
            raise UnknownImage(spec.image)
        job_id = (len(self.specs) + 1) * 1000 + self.number
        self.specs[job_id] = owner, spec
        if key:
            self.keys[owner, key] = job_id
        self.tasks[job_id] = [TaskView(index, State.PENDING, "", 0, None, "new") for index in spec.indices()]
        return job_id

    async def submit_all(self, owner: str, specs: Sequence[JobSpec], key: str = "", steps=()) -> list[int]:
        for position, spec in enumerate(specs):
            if spec.image == "nothing":
                raise UnknownImage(spec.image).for_field(f"[{position}].image")
        return [
            await self.submit(owner, spec, f"{key} [{position}]" if key else "") for position, spec in enumerate(specs)
        ]

    async def change_settings(self, values, by, others=()) -> None:
        await trio.lowlevel.checkpoint()
        changed = dict(self.stored_settings)
        for name, decide in values.items():
            changed[name] = decide()
            check_setting(name, changed[name])
        self.stored_settings = {key: value for key, value in changed.items() if value is not None}

    async def request(self, order: Event) -> object:
        await trio.lowlevel.checkpoint()
        match order:
            case CancelJob(job_id, _, tasks) if tasks:
                self.job(job_id)
                self.control_calls.append(("cancel", job_id, False, *tasks))
            case CancelJob(job_id):
                self.job(job_id)
                self.cancelled.append(job_id)
                self.move(job_id, state=State.CANCELLED)
            case HoldJob(job_id, operator, tasks):
                self.control_calls.append(("hold", job_id, operator, *tasks))
            case ReleaseJob(job_id, operator, tasks):
                if not operator:
                    raise OperationNotAllowed(f"job {job_id} is held by an operator")
                self.control_calls.append(("release", job_id, operator, *tasks))
            case RequeueJob(job_id, tasks):
                self.control_calls.append(("requeue", job_id, False, *tasks))
            case SuspendTask(_, False):
                return False
            case Drain(deadline_s):
                self.drained.append(deadline_s)
            case SetAccepting(accepting):
                self.accepting = accepting
            case StopOrphans(job_id):
                ended = [
                    task for task in self.held if task.job == job_id and "restarted with no record" in task.home_away
                ]
                self.held = [task for task in self.held if task not in ended]
                return len(ended)
            case _:
                raise AssertionError(order)
        return None

    def stranded_services(self, now: float) -> Sequence[Allocation]:
        return [
            Allocation(AllocationId(job, 0, 1), self.name, owner, spec)
            for job, (owner, spec) in self.specs.items()
            if spec.kind is JobKind.SERVICE
        ]

    @property
    def limits(self):
        return self

    async def check_resize(self, job_id, spec):
        return []

    async def update_job(self, change: UpdateJob) -> UpdateStatus:
        job_id = change.job_id
        spec = change.spec
        tasks = change.tasks
        await trio.lowlevel.checkpoint()
        validate(spec)
        self.amended.append((job_id, spec, tasks))
        if not self.amend_refusals:
            self.specs[job_id] = self.specs[job_id][0], spec
        return UpdateStatus(1, True, 1, self.amend_refusals, "n2" if self.amend_refusals else "")

    async def wait(self, job_id: int, wait_s: float) -> JobView:
        with trio.move_on_after(wait_s):
            while not self.job(job_id).state.final:
                await self.changed.wait()
        return self.job(job_id)

    def refused_services(self, unix_s: float) -> dict[str, str]:
        return {}

    def settings(self) -> Sequence[tuple[str, AnySetting]]:
        return sorted(self.stored_settings.items())

    def usage(self, days, user) -> Sequence[UsageRow]:
        return [row for row in self.used if row.day in days]

    def usage_without(self, homes, days, user) -> Sequence[UsageRow]:
        return []

    def held_tasks(self) -> Sequence[HeldTask]:
        return self.held

    def jobs_from(self, job_filter: JobFilter, from_id: int) -> dict[int, Job]:
        records = (JobRecord(job, owner, spec, NOW) for job, (owner, spec) in self.specs.items() if job >= from_id)
        jobs = (Job(record, 0.0, {0: TaskRecord(State.SUCCEEDED, 1, self.name)}) for record in records)
        return {job.id: job for job in job_filter.select_common(jobs)}

    def snapshot(self, now: float, after: int, count: int) -> NodeSnapshot:
        ids = sorted(job for job in self.specs if job > after)
        records = [JobRecord(job, *self.specs[job], NOW) for job in ids[:count]]
        return NodeSnapshot(self.name, NOW, tuple(map(JobCopy, records)), ids[count - 1] if len(ids) > count else None)

    def needs(self):
        return []

    def usage_of_jobs(self) -> Sequence[JobUsage]:
        return [JobUsage(job, "x", "", owner, UsageTotals(attempts=1)) for job, (owner, _) in self.specs.items()]

    def queue_view(self, now: float, owner: str | None, count: int, first: int) -> Iterable[WaitingView]:
        return iter([entry for entry in self.queue if owner in (None, entry.owner)][first : first + count])

    def queue_length(self, now: float) -> QueueLength:
        inside = [entry for entry in self.queue if entry.position >= 0]
        oldest_wait_s = max((entry.waiting_s for entry in inside), default=0.0)
        return QueueLength(len(self.queue), len(inside), len(inside), oldest_wait_s)

    async def forecast(self, owner: str, spec: JobSpec) -> Forecast:
        await trio.lowlevel.checkpoint()
        validate(spec)
        explanation = Explanation(0, State.PENDING, "it would run", 1, 1, 1)
        return Forecast({self.name: 1}, 0.0, 0, explanation)

    def with_needed_nodes(self, owner: str, spec: JobSpec) -> JobSpec:
        assert spec.gang is None or spec.gang.per_task is None, "Test flexible gangs with simulated agents."
        return spec

    def warnings(self, owner: str, spec: JobSpec) -> Sequence[str]:
        return self.would_wait

    def volume_name_warnings(self, owner: str, spec: JobSpec) -> list[str]:
        return []

    async def subdirectory_warnings(self, owner: str, spec: JobSpec) -> list[str]:
        return []

    def home_of(self, number: int) -> str:
        return self.absent_homes.get(number, "")

    def move(
        self,
        job_id: int,
        state: State,
        node: str = "",
        attempt: int = 0,
        exit_code: int | None = None,
        **more: Any,
    ) -> None:
        self.tasks[job_id] = [
            TaskView(task.index, state, node, attempt, exit_code, "", **more) for task in self.tasks[job_id]
        ]
        self.changed.set()
        self.changed = trio.Event()

    def job(
        self,
        job_id: int,
        first: int = 0,
        count: int | None = None,
        tasks: Ranges = (),
        states: Collection[State] = (),
        *,
        ranks: bool = False,
    ) -> JobView:
        if job_id not in self.specs:
            raise UnknownJob(f"no job {job_id} in this fake")
        owner, spec = self.specs[job_id]
        all_tasks = self.tasks[job_id]
        wanted = [task for task in all_tasks if not states or task.state in states]
        if tasks:
            wanted = [task for task in wanted if any(low <= task.index <= high for low, high in tasks)]
        counts = Counter(task.state for task in all_tasks)
        shown = tuple(wanted[first : None if count is None else first + count])
        return JobView(job_id, spec.name, self.name, all_tasks[0].state, owner, NOW, dict(counts), spec, shown)

    def has_task(self, job_id: int, index: int) -> bool:
        return any(task.index == index for task in self.job(job_id).tasks)

    def gpu_usage(self, id_: AllocationId) -> None:
        return None

    def latest_attempts(self, job_id: int) -> list[tuple[str, AllocationId]]:
        return [(task.node, AllocationId(job_id, task.index, task.attempt)) for task in self.tasks[job_id] if task.node]

    def element(self, id_: int) -> tuple[int, int] | None:
        return self.elements.get(id_)

    def held_jobs(self, homes: Collection[str], job_filter: JobFilter) -> Sequence[JobSummary]:
        return [summary for summary in self.held_summaries if summary.home in homes]

    def jobs(self, job_filter: JobFilter = EVERY_JOB) -> Sequence[JobSummary]:
        views = [self.job(job_id) for job_id, (owner, _) in self.specs.items() if job_filter.owner in (None, owner)]
        return [
            JobSummary(v.id, v.name, v.home, v.state, v.owner, v.submitted_unix_s, v.counts, spec=v.spec) for v in views
        ]

    def job_rows(self, job_filter: JobFilter, encode: Encode, _make_template) -> Iterable[list[Row]]:
        return [[(job.submitted_unix_s, job.id, encode(job)) for job in self.jobs(job_filter)]]

    def explain(self, job_id: int) -> Explanation:
        short = ExhaustedDimension("memory", 64 << 20, 0, 1, 1)
        return Explanation(job_id, self.job(job_id).state, "it waits", 1, 1, 0, (short,), (), self.name, 0, 1)

    def nodes(self) -> Sequence[NodeStatus]:
        capacity = Resources(2000, 2 << 30)
        report = Report(self.name, self.number, 1, 1, capacity, capacity, Resources(500, 1 << 30), labels=self.labels)
        mine = NodeStatus(self.name, self.number, Membership.ALIVE, report)
        return [mine, *(NodeStatus(name, number, Membership.ALIVE, None) for name, number in self.others)]

    def node_status(self, name: str) -> NodeStatus | None:
        return next((node for node in self.nodes() if node.name == name), None)

    @property
    def leader(self) -> str:
        return "n1"


@dataclass(frozen=True)
class Chunk:
    offset: int
    data: bytes
    size: int
    refused: bool = False


class FakeLogs:
    """In-memory container output.

    `ended` holds the allocations that will write no more. `whole` holds the allocations that were read with `whole`,
    which makes a container wait for its reader.
    """

    def __init__(self) -> None:
        self.written: dict[tuple[str, str], bytes] = {}
        self.dropped: dict[tuple[str, str], tuple[int, int]] = {}
        self.ended: set[str] = set()
        self.whole: set[str] = set()

    def steps(self, ids):
        return []

    async def read(
        self, id: AllocationId, stream: str, offset: int, limit: int, wait_s: float = 0.0, whole: bool = False, /
    ) -> tuple[Chunk, bool]:
        await trio.lowlevel.checkpoint()
        self.whole |= {str(id)} if whole else set()
        data = self.written.get((str(id), stream), b"")
        first, resumes = self.dropped.get((str(id), stream), (0, 0))
        if first <= offset < resumes:
            offset = resumes
        piece = data[offset : min(offset + limit, first if offset < first else len(data))]
        return Chunk(offset, piece, len(data)), str(id) in self.ended and offset + len(piece) >= len(data)

    def start_offset(self, id: AllocationId, stream: str, since_ms: int, lines: int | None, /) -> int:
        data = self.written.get((str(id), stream), b"")
        return len(data) - len(b"".join(data.splitlines(keepends=True)[-lines:])) if lines else 0

    def time_marks(self, id: AllocationId, stream: str, start: int, end: int, /) -> Sequence[TimeMark]:
        return [TimeMark(0, 1000), TimeMark(4, 61_000)]


class FakeImages:
    """An in-memory image store."""

    def __init__(self, node: str) -> None:
        self.node = node
        self.stored: dict[tuple[str, str], bytes] = {}
        self.garbage_collector = SimpleNamespace(is_needed=self._is_needed)

    async def _is_needed(self, digest: str) -> bool:
        return False

    def list(self) -> Sequence[Image]:
        return [self._image(*key) for key in self.stored]

    def sizes_of(self, owner: str) -> dict[str, int]:
        return {}

    async def put(self, name: str, tag: str, tar: AsyncIterator[bytes]) -> Image:
        self.stored[name, tag] = b"".join([piece async for piece in tar])
        return self._image(name, tag)

    async def remove(self, name: str, tag: str) -> None:
        await trio.lowlevel.checkpoint()
        if self.stored.pop((name, tag), None) is None:
            raise NotFound(f"no image {name}:{tag}")

    async def build(self, name: str, tag: str, request: BuildRequest) -> AsyncGenerator[str | Image]:
        yield f"I: building {request.suite} with {', '.join(request.include)}"
        if request.suite == "nowhere":
            raise ImageError("no such suite")
        self.stored[name, tag] = b"built"
        yield self._image(name, tag)

    def imported_names(self) -> Sequence[str]:
        return [f"{name}:{tag}" for name, tag in self.stored]

    def outdated_names(self, keep_last: int) -> Sequence[str]:
        return [f"{name}:{tag}" for name, tag in sorted(self.stored)[keep_last:]]

    async def prune(self, unused_for_s: float, dry_run: bool) -> Sequence[UnusedImage]:
        await trio.lowlevel.checkpoint()
        return [UnusedImage(f"sha256:{self.node}", 7, 0.0, True)] if unused_for_s < 100 else []

    async def export(self, name: str, tag: str) -> AsyncIterator[bytes]:
        await trio.lowlevel.checkpoint()
        if (name, tag) not in self.stored:
            raise NotFound(f"no image {name}:{tag}")

        async def pieces() -> AsyncIterator[bytes]:
            yield self.stored[name, tag]

        return pieces()

    def _image(self, name: str, tag: str) -> Image:
        data = self.stored[name, tag]
        users = tuple(str(number) for number in range(120)) if name == "busy" else ()
        return Image(name, tag, f"sha256:{len(data)}", len(data), 0, users=users)


@dataclass
class FakeLoad:
    """A node's load history."""

    local: Trend = field(default_factory=Trend)
    cluster: Trend = field(default_factory=Trend)


class FakeTransport:
    """An in-memory transport for calls between peers. The addresses in `cut` are unreachable."""

    def __init__(self) -> None:
        self.peers: dict[str, Peers] = {}
        self.cut: set[str] = set()
        self.carried: list[bytes] = []

    async def post(
        self, address: str, body: bytes, timeout_s: float, response_bytes_max: int, ticket: str | None = None
    ) -> tuple[int, bytes]:
        await trio.lowlevel.checkpoint()
        if address in self.cut or address not in self.peers:
            raise NoAgent(address, "connection refused")
        self.carried.append(body)
        return await self.peers[address].handle(body)

    async def close(self) -> None:
        pass


def _idle_components() -> dict[type, Any]:
    """Return the components that most tests do not use."""
    catalogue = SimpleNamespace(policies={}, recent_damage=dict, state=lambda _: BackupState.NONE)
    return {
        **dict.fromkeys(
            [
                BackupCollector,
                BackupCreator,
                ClusterSnapshots,
                HighAvailability,
                Invitations,
                PowerFacts,
                Rebalancer,
                VersionMonitor,
            ]
        ),
        **dict.fromkeys([ExecSessions, HourlyUsage, SharedRegistries, StoredSecrets, VolumeTransfers], object()),
        DeviceWatch: DeviceWatch({}, find=False),
        DeviceGrants: object(),
        Backups: Backups(),
        Catalogue: Catalogue(),
        LoadHistory: FakeLoad(),
        ProblemList: ProblemList(Facts),
        Receivers: None,
        MeasureSource: MeasureSource(Measures),
        SiteDirectory: SimpleNamespace(list_sites=_no_sites),
        StartForecasts: StartForecasts(Mock(), Mock(), archive=None, compute=compute_in_child, is_enabled=False),
        VolumeBackups: SimpleNamespace(catalogue=catalogue),
    }


@dataclass
class FakeNode:
    """One node of the fake cluster."""

    services: Services
    app: ASGIApp
    jobs: FakeJobs
    logs: FakeLogs
    images: FakeImages
    peers: Peers
    states: dict[str, str] = field(default_factory=dict)
    usage: dict[str, Usage] = field(default_factory=dict)
    components: dict[type, Any] = field(default_factory=_idle_components)

    @property
    def providers(self) -> Providers:
        providers = Providers()
        for kind, component in self.components.items():
            providers.add_optional(kind, component, f"This node has no {kind.__name__}.")
        return providers

    def provide(self, components: dict[type, Any] | None = None, **services: Any) -> None:
        """Rebuild the application with other components, or other fields of `Services`."""
        self.components |= components or {}
        self.services = replace(self.services, **services)
        self.app = build(self.services, self.providers)

    def client(self, user: str | None = "ana", role: str = "user", **headers: str) -> httpx.AsyncClient:
        """Return a client for this node that sends a token for `user`, or no token if `user` is None."""
        if user is not None:
            token = Tokens(KEY).create(user, role, now_unix_s=_now(), lifetime_s=3600)
            headers["authorization"] = f"Bearer {token}"
        # An exception that escapes the application must fail the test.
        transport = httpx.ASGITransport(app=self.app, raise_app_exceptions=True)
        return httpx.AsyncClient(transport=transport, base_url="http://n", headers=headers)


@dataclass
class FakeCluster:
    """The fake nodes by name, and the transport between them."""

    nodes: dict[str, FakeNode]
    wire: FakeTransport

    def __getitem__(self, name: str) -> FakeNode:
        return self.nodes[name]


def _now() -> float:
    import time

    return time.time()


def make_cluster(count: int = 3, key: bytes = KEY, **bounds: float) -> FakeCluster:
    """Return a cluster of nodes n1, n2, ... that are all peers of each other."""
    wire = FakeTransport()
    numbers = [(f"n{number}", number) for number in range(1, count + 1)]
    nodes = {name: _make_node(wire, name, number, numbers, key, bounds) for name, number in numbers}
    return FakeCluster(nodes, wire)


def _make_node(
    wire: FakeTransport,
    name: str,
    number: int,
    numbers: list[tuple[str, int]],
    key: bytes,
    bounds: dict[str, float],
) -> FakeNode:
    jobs = FakeJobs(name, number, [peer for peer in numbers if peer[0] != name])
    logs = FakeLogs()
    images = FakeImages(name)
    peers = Peers(name, body_cipher(name, KeyRing(key, label="test")), wire)  # type: ignore[arg-type]
    wire.peers[f"{name}:8642"] = peers
    for other, other_number in numbers:
        peers.set_member(other, other_number, f"{other}:8642")
    states: dict[str, str] = {}
    usage: dict[str, Usage] = {}
    alive = lambda: [other for other, _ in numbers if other != name and f"{other}:8642" not in wire.cut]  # noqa: E731
    store = Store(None, peers, alive)
    tokens = TokenRegistry(None, store)
    suspensions = Suspensions(store)

    gossip = SimpleNamespace(
        states=states.copy,
        state=lambda name: states.get(name, ""),
        state_of=lambda _: {},
        member=lambda _: None,
        document=lambda: [{"name": member, "state": state} for member, state in states.items()],
    )
    records = HostList(store, gossip, set)
    homes = Homes(name, gossip, records, jobs)

    async def no_writers(_host: str) -> list[str]:
        return []

    async def remove_host(host: str) -> None:
        states[host] = "left"

    ingress = IngressDirectory(store, None, jobs)
    services = Services(
        node=name,
        number=number,
        cluster="test",
        version="0",
        address="",
        authenticator=Authenticator(KeyRing(key), tokens, suspensions=suspensions),
        admission=_admission_rules(ingress),
        jobs=jobs,
        peers=peers,
        homes=homes,
        hosts=Hosts(name, homes, records, SimpleNamespace(current_name=str), jobs),
        recorded=None,
        bounds=RequestLimits(**bounds),  # type: ignore[arg-type]
        volumes=SimpleNamespace(quotas=SimpleNamespace(settings=dict), registry=SimpleNamespace(of=lambda owner: [])),
        services=SimpleNamespace(all_of=lambda owner: []),
        operations=SimpleNamespace(all=list, projects={}),
        files=None,
        host_config=HostConfig(HostSettings(store)),
        events=_events(peers, wire, [other for other, _ in numbers if other != name]),
    )
    node = FakeNode(services, None, jobs, logs, images, peers, states, usage)
    node.provide(
        {
            GossipService: gossip,
            HostRemoval: SimpleNamespace(remove=remove_host, controlled_writers=no_writers),
            ImageExchange: images,
            IngressDirectory: ingress,
            KeyRotation: SimpleNamespace(key_ids=tuple),
            LogReader: logs,
            Store: store,
            Suspensions: suspensions,
            WhatIfRuns: WhatIfRuns(),
            LoginCodes: LoginCodes(KeyRing(key), session_s=3600, uses_tls=False),
            TaskHistory: TaskHistory(lambda: usage),
            TokenRegistry: tokens,
        }
    )
    return node


def _admission_rules(ingress: IngressDirectory) -> AdmissionRules:
    return AdmissionRules(
        host_network=False,
        pids_max=512,
        is_strict_by_default=lambda: False,
        admin_account=None,
        check_notify=lambda spec, is_trusted: None,
        notify_warning=lambda spec: "",
        ingress=ingress,
    )


async def _no_sites(_owner: str, _call_nodes: object = None) -> tuple[list[object], list[str]]:
    return [], []


def _events(peers: Peers, wire: FakeTransport, others: list[str]) -> ClusterEvents:
    alive = lambda: [other for other in others if f"{other}:8642" not in wire.cut]  # noqa: E731
    return ClusterEvents(EventLog(None), peers, alive, lambda: others)


@pytest.fixture
def cluster() -> FakeCluster:
    return make_cluster()


@pytest.fixture
def new_cluster() -> object:
    return make_cluster


def listen_config(socket_path: Path, **settings: Any) -> ListenConfig:
    """Return the settings of a server on a free loopback port."""
    encryption = Encryption(certificates=ClusterCertificates(KeyRing(KEY), ()), version=ActiveVersion())
    return ListenConfig(host="127.0.0.1", port=0, socket_path=socket_path, encryption=encryption, **settings)


def as_loader(app: ASGIApp) -> Load:
    """Wrap an application in the async loader that the server expects."""

    async def load() -> ASGIApp:
        return app

    return load

"""Apply a cluster's settings to the jobs of a trace, as a home node does at submission."""

from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from math import inf
from typing import NamedTuple

from msgspec import structs

from scheduler.core.clock import WallClock
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import InvalidSpec, OperationNotAllowed
from scheduler.model.gpus import ANY_USER, with_gpu_need
from scheduler.model.job import Constraint, JobSpec
from scheduler.model.job_id import make_job_id, split_job_id
from scheduler.model.messages import Draws
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Partition, SettingEntry
from scheduler.placement.requirements import requirements
from scheduler.power.standby import ASSUMED_BOOT_S
from scheduler.settings.associations import charged_account
from scheduler.settings.job_limits import default_time_limit_s, describe_exceeded_quotas
from scheduler.settings.job_policy import JobPolicy
from scheduler.settings.quotas import quota_demands, quota_usage
from scheduler.settings.store import ClusterSettings
from sim.errors import BadValue
from sim.replay.job_shapes import Host, JobShapes
from sim.replay.outages import Outage
from sim.replay.share_meter import charge_rate
from sim.replay.workload import Details, Workload


class Oversized(str):
    """The reason for rejecting a job that only larger nodes could run."""

    __slots__ = ()


TOO_LARGE = Oversized("request exceeds the capacity of the nodes")
UNEQUAL_SHARES = Oversized(f"{TOO_LARGE} unless they get unequal shares, which the fast queue does not model")
NOT_REQUEUED = "interrupted in a partition with requeue=false"
OVERRUN_S = 600.0
"""Schedulers stop a job some time after its limit, and accounting logs include this delay in the run time."""


class Rules(NamedTuple):
    """The scheduling inputs other than job size and arrival order."""

    details: Callable[[int], Details]
    """Returns the owner, account and other details of a job, given its index in the workload."""
    settings: Sequence[tuple[str, AnySetting]] = ()
    queue_policy: str = "easy"
    begin_unix_s: float = 0.0
    """The time at which the trace begins."""
    outages: Sequence[Outage] = ()
    """Node outages. Nodes are identified by their index in the host list."""
    on_start: Callable[[int, tuple[str, ...]], None] | None = None
    """Called with a job's index and its nodes whenever the job starts."""
    config: SchedulerConfig = SchedulerConfig()
    """The agents' configuration, except for `queue_policy`."""
    label: str = "fofoca"
    """The name of the policy in the results."""
    boot_s: float = ASSUMED_BOOT_S
    awake: Collection[str] = ()
    """The hosts that never sleep, because they run services."""


class ResolvedJob(NamedTuple):
    """The scheduling properties that identical jobs share, after the cluster's settings have been applied."""

    spec: JobSpec
    owner: str
    account: str
    draws: Draws
    """The amounts that one job needs from quotas to start."""
    held: Draws
    """The amounts that one running job counts against quotas."""
    billing: float
    """The fair-share usage per second."""
    nodes: int
    tier: int
    constraints: tuple[Constraint, ...]


class JobResolver:
    """Converts the jobs of a trace to their scheduling properties on one cluster."""

    def __init__(self, hosts: Sequence[Host], rules: Rules) -> None:
        self._rules = rules
        self.config = replace(rules.config, queue_policy=rules.queue_policy)
        self.policy = _policy_of(rules, self.config)
        self.shapes = JobShapes(hosts, self.policy.settings)
        self._resolved: dict[tuple[int, float, Details], ResolvedJob | str] = {}
        self._charge_rates: dict[tuple[str, str, str, str, Resources], float] = {}
        self.dropped: dict[int, str] = {}
        """The reason for each job that the replay has rejected, or has interrupted and not requeued."""

    def refusals(self, work: Workload) -> Counter[str]:
        """Count the jobs that would be rejected at submission, by reason, without running the replay."""
        jobs = zip(work.needs, work.estimate_s, map(self._rules.details, range(len(work))), strict=True)
        results = (self.resolve(0.0, *job) for job in jobs)
        return Counter(result for result in results if isinstance(result, str))

    def request_of(self, work: Workload, job: int) -> tuple[Resources, int]:
        """Return the resources per node and the node count of a job that is not rejected."""
        resolved = self.resolve(0.0, work.needs[job], work.estimate_s[job], self._rules.details(job))
        assert not isinstance(resolved, str)
        return resolved.spec.request, resolved.nodes

    def resolve(self, now_s: float, need: int, estimate_s: float, details: Details) -> ResolvedJob | str:
        """Return a job's cached scheduling properties, or the reason why the job is rejected."""
        key = need, estimate_s, details
        resolved = self._resolved.get(key)
        if resolved is None:
            resolved = self._resolved[key] = self._resolve(now_s, need, estimate_s, details)
        return resolved

    @property
    def has_unequal_shares(self) -> bool:
        """Whether any job that was resolved so far is a flexible gang."""
        return any(isinstance(job, ResolvedJob) and job.spec.has_layouts for job in self._resolved.values())

    def _resolve(self, now_s: float, need: int, estimate_s: float, details: Details) -> ResolvedJob | str:
        if details.refusal:
            return details.refusal
        spec = self.shapes.job(need, estimate_s, details)
        owner = details.user
        settings = self.policy.settings
        if spec is None:
            if details.partition and settings.get(Partition, details.partition):
                return Oversized(f"request exceeds the capacity of partition {details.partition}")
            return TOO_LARGE
        resolved = self._apply_settings(now_s, owner, spec)
        if isinstance(resolved, str):
            resolved = self._apply_settings(now_s, owner, self.without_overrun(owner, spec))
        if details.gpu_is_open and not isinstance(resolved, str):
            request = with_gpu_need(resolved.spec.request, spec.gpu, ANY_USER)
            return resolved._replace(spec=structs.replace(resolved.spec, request=request))
        return resolved

    def without_overrun(self, owner: str, spec: JobSpec) -> JobSpec:
        """Treat a slight overrun of the longest time limit that the settings allow as a request for that limit."""
        settings = self.policy.settings
        try:
            name, _ = self.policy.partition_groups(spec)
        except InvalidSpec:
            return spec  # The submission reports the unknown partition.
        queued = structs.replace(spec, queueing=structs.replace(spec.queueing, partition=name))
        allowed_s = default_time_limit_s(settings, owner, self.policy.with_default_account(owner, queued))
        partition = settings.get(Partition, name) or Partition()
        maximum_s = min(allowed_s or inf, partition.time_limit_max_s or inf)
        if maximum_s < (spec.time_limit_s or 0.0) <= maximum_s + OVERRUN_S:
            return structs.replace(spec, time_limit_s=maximum_s)
        return spec

    def _apply_settings(self, now_s: float, owner: str, spec: JobSpec) -> ResolvedJob | str:
        settings = self.policy.settings
        try:
            spec = self.policy.apply(owner, spec, self.policy.wall.unix_s(now_s))
        except (InvalidSpec, OperationNotAllowed) as error:
            if isinstance(error, InvalidSpec) and error.field == "time_limit_s":
                return f"the requested time limit is too long. {error.expected}"
            return str(error)
        if violation := next(describe_exceeded_quotas(settings, owner, spec), ""):
            return violation
        nodes = spec.gang.nodes if spec.gang is not None else 1
        draws = quota_demands(settings, owner, spec)
        held = quota_usage(settings, owner, spec, nodes, 0)
        account = charged_account(settings, owner, spec.queueing.account)
        for reason, _ in self.policy.pending_reasons(spec, now_s):  # A replay never opens a closed partition.
            return reason.text
        return ResolvedJob(
            spec=spec,
            owner=owner,
            account=account,
            draws=draws,
            held=held,
            billing=self._charge_rate(owner, mean_member(spec)) * nodes,
            nodes=nodes,
            tier=self.policy.tier(spec),
            constraints=requirements(spec),
        )

    def _charge_rate(self, owner: str, spec: JobSpec) -> float:
        key = owner, spec.queueing.account, spec.queueing.qos, spec.queueing.partition, spec.request
        if key not in self._charge_rates:
            self._charge_rates[key] = charge_rate(self.policy.settings, owner, spec)
        return self._charge_rates[key]


def id_of(job: int) -> int:
    """Return the ID that the first node would assign to the job. The ID breaks ties between equally good nodes."""
    return make_job_id(job + 1, 1)


def index_of(id_: int) -> int:
    sequence, _ = split_job_id(id_)
    return sequence - 1


def _policy_of(rules: Rules, config: SchedulerConfig) -> JobPolicy:
    policy = JobPolicy(config, ClusterSettings(len(rules.settings)), WallClock())
    policy.wall.sync(0.0, rules.begin_unix_s)
    entries = [SettingEntry(name, 1, 1, setting) for name, setting in rules.settings]
    if len(policy.settings.merge(entries, rules.begin_unix_s)) < len(entries):
        raise BadValue(
            "settings", f"{len(entries)} entries", "Each setting must be valid for a cluster and appear only once."
        )
    return policy


def mean_member(spec: JobSpec) -> JobSpec:
    """Return the spec with the mean request of a replayed job's nodes, for charging its usage."""
    gang = spec.gang
    if gang is None or not gang.is_flexible:
        return spec
    total = gang.shape(spec.request).total(gang.nodes)
    extra = tuple((name, round(count / gang.nodes)) for name, count in total.extra)
    return structs.replace(
        spec, request=Resources(total.cpu_milli // gang.nodes, total.memory_bytes // gang.nodes, extra)
    )

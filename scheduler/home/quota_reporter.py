"""Sum the quota usage of a home's jobs, and report it to the queue leader whenever it changes."""

from collections.abc import Collection, Hashable, Iterable, Iterator

from msgspec.structs import replace

from scheduler.core.effects import Effects
from scheduler.core.retransmit import Retransmitter
from scheduler.core.steps import SteppedWork, Steps, complete, in_steps
from scheduler.home.jobs import Job
from scheduler.home.meters import Meters
from scheduler.home.usage import Charges, UsageCounters, UsageKey, UsageTotals
from scheduler.home.usage_days import UsageSum
from scheduler.model.allocated import member_request
from scheduler.model.attempt_terms import AttemptTerms
from scheduler.model.errors import LimitExceeded, OwnerOverloaded
from scheduler.model.job import JobSpec
from scheduler.model.messages import BATCH_MAX, Draws, QuotaReturned, QuotaUsage, UsageCharges
from scheduler.model.resources import NOTHING, Resources
from scheduler.model.service import Service
from scheduler.model.task import AllocationId
from scheduler.model.task_range import occupancy_s
from scheduler.settings.exclusive_jobs import ExclusiveJobs
from scheduler.settings.inherited import with_terms
from scheduler.settings.job_limits import job_limit_violations
from scheduler.settings.licence_releases import LicenceReleases
from scheduler.settings.quota_texts import describe_limit
from scheduler.settings.quotas import (
    MINUTES,
    ONE_NODE,
    as_resources,
    has_budgets,
    is_of_account,
    limits_submissions,
    quota_demands,
    quota_setting,
    quota_usage,
    quotas_of,
    submission_demands,
    units_within,
    usage_factor,
)
from scheduler.settings.shared import Component, Shared
from scheduler.settings.store import ClusterSettings

BUDGETS_PER_STEP = 100


def describe_exhausted(settings: ClusterSettings, quota: str, dimension: str) -> str:
    return f"{quota.replace('/', ' ')} is limited to {describe_limit(settings, quota, dimension)}"


def submission_refusal(settings: ClusterSettings, quota: str, dimension: str) -> OwnerOverloaded:
    """Return the error for a submission that exceeds a limit on unfinished jobs."""
    return OwnerOverloaded(
        f"Cannot submit more jobs: {describe_exhausted(settings, quota, dimension)}. "
        "Wait for jobs to finish, or cancel some.",
        limit=(quota, dimension),
    )


_UsageGroup = tuple[AttemptTerms | None, Collection[int], int]


class QuotaReporter(Component):
    """Sums one home's quota usage: its unfinished jobs, the services that it controls, and its spent budgets."""

    def __init__(self, shared: Shared, counters: UsageCounters, meters: Meters, exclusive: ExclusiveJobs) -> None:
        super().__init__(shared)
        self._exclusive = exclusive
        self._meters = meters
        self._counters = counters
        counters.on_counted = self._spend
        self._demands: dict[int, Draws] = {}
        self._services: dict[str, tuple[Service, Draws]] = {}
        self._spent: dict[str, Resources] = {}
        self._recount = SteppedWork(self._timers, self._wall, "usage_recount", self._recount_usage)
        self._are_charges_due = False
        self._unsent_charges: Charges = {}
        self._sums: dict[str, Resources] = {}
        self._licences = LicenceReleases()
        self._exited: dict[int, list[AllocationId]] = {}
        """By job, the exited attempts that the sums still count."""
        self._returned: list[AllocationId] = []
        self._version = 0
        self._unacknowledged: dict[str, int] = {}
        """The version in which each changed sum was last sent, or 0 if it has not been sent yet."""
        self._usage: Retransmitter[Hashable] = self._retransmitter("quota_usage", self._send_pending)

    def demands(self, job: Job) -> Draws:
        """Return (quota name, amount) for each quota that one task of the job uses, or its whole gang."""
        return quota_demands(self._settings, job.record.owner, job.next_spec, job.exclusive_demand.total)

    def on_exited(self, job: Job, id_: AllocationId) -> None:
        """Return an attempt's quotas, and confirm that to the leader (see `queue/quota_returns.py`)."""
        if job.id in self._demands or self.demands(job):
            self._exited.setdefault(job.id, []).append(id_)
            self.update_job(job)

    def update_job(self, job: Job) -> None:
        """Update a job's quota usage after a change of the job or of the settings.

        A cancelled task counts until it has exited.
        """
        if job.id in self._exited:
            self._confirm_returns(job)
        if self._settings.empty and not self._demands and not job.spec.queueing.licences:
            return
        used = self._used_by(job)
        old = self._demands.get(job.id, ())
        if used != old:
            self._licences.remove(job.id, old)
        if job.spec.queueing.licences:
            for name in self._licences.add(job.id, used, self._expected_end_s(job)):
                self._mark_changed(name)
        if used == old:
            return
        self._replace(old, used)
        if used:
            self._demands[job.id] = used
        else:
            del self._demands[job.id]

    def _confirm_returns(self, job: Job) -> None:
        """Queue the confirmations for a job's exits. A gang returns its quotas with its last member."""
        spec = job.spec
        active_gangs = set(map(spec.element_of, _counted(job))) if spec.gang is not None else set()
        for id_ in self._exited.pop(job.id):
            if spec.element_of(id_.index) in active_gangs:
                self._exited.setdefault(job.id, []).append(id_)
            else:
                self._returned.append(id_)

    def _used_by(self, job: Job) -> Draws:
        owner = job.record.owner
        planning_spec = job.planning_spec
        unfinished = 0 if job.finished else job.unfinished
        all_draws = [quota_usage(self._settings, owner, planning_spec, running=0, unfinished=unfinished)]
        for (terms, indices, range_slots), count in self._distinct_groups(job):
            spec = with_terms(planning_spec, terms)
            resized_total, counted_s = self._meters.standing(job, indices)
            if counted_s and has_budgets(self._settings):  # The counted time is already spent.
                spec = with_remaining_time(spec, counted_s)
            total = self._total(job, spec, indices)
            if resized_total is not None and not spec.queueing.exclusive:
                total = resized_total + spec.request * range_slots
            if total is not None and spec.has_layouts:
                total += ONE_NODE * len({job.tasks[index].node for index in indices})
            running = len(indices) + range_slots
            draws = quota_usage(self._settings, owner, spec, running, unfinished=0, total=total)
            all_draws.append(draws if count == 1 else tuple((name, amount * count) for name, amount in draws))
        return sum_draws(all_draws)

    def _distinct_groups(self, job: Job) -> list[tuple[_UsageGroup, int]]:
        """Return the usage groups with their counts. An array can run hundreds of gangs that use the same amounts."""
        spec = job.spec
        if spec.gang is None or spec.array is None or spec.queueing.exclusive or has_budgets(self._settings):
            return [(group, 1) for group in _usage_groups(job)]
        equal: dict[Hashable, list[_UsageGroup]] = {}
        for group in _usage_groups(job):
            terms, indices, _ = group
            requests = tuple(member_request(spec, index, job.tasks[index].layout) for index in indices)
            node_count = len({job.tasks[index].node for index in indices})
            resized_total, _ = self._meters.standing(job, indices)
            equal.setdefault((terms, requests, node_count, resized_total), []).append(group)
        return [(groups[0], len(groups)) for groups in equal.values()]

    def _expected_end_s(self, job: Job) -> float:
        """Return the time by which all live tasks of a job are expected to have finished."""
        if job.stopping and not job.slots:
            return self._wall.now + job.spec.stop_grace_s
        start_s = self._wall.now
        if job.slots and len(job.started_unix_s) == job.slots:
            start_s = min(start_s, self._wall.to_monotonic(max(job.started_unix_s.values())))
        return start_s + occupancy_s(job.planning_spec, self._config)

    def update_service(self, key: str, service: Service | None) -> None:
        """Update the usage of a service that this node controls. `service` is None if it no longer does."""
        _, old = self._services.pop(key, (None, ()))
        used = self._replica_usage(service)
        if service is not None:
            self._services[key] = service, used
        if used != old:
            self._replace(old, used)

    def on_settings(self) -> None:
        self._recount.start()
        for key, (service, _) in list(self._services.items()):
            self.update_service(key, service)

    def _replica_usage(self, service: Service | None) -> Draws:
        if service is None or not limits_submissions(self._settings):
            return ()
        spec = service.spec_of(service.version)
        if spec is None:
            return ()
        spec = self._job_policy.with_default_account(service.owner, spec)
        return quota_usage(self._settings, service.owner, spec, running=0, unfinished=service.replicas)

    def service_growth(self, old: Service | None, owner: str, spec: JobSpec, replicas: int) -> Draws:
        """Return what a new definition of a service adds to the limits on unfinished jobs."""
        spec = self._job_policy.with_default_account(owner, spec)
        return _growth(self._replica_usage(old), submission_demands(self._settings, owner, spec, replicas))

    def _total(self, job: Job, spec: JobSpec, indices: Collection[int]) -> Resources | None:
        """Return the amount that these tasks have with `spec`, or None if each has the spec's request."""
        if not (spec.has_grants or spec.has_layouts):
            return None
        total = NOTHING
        for index in indices:
            record = job.tasks[index]
            total += self._exclusive.held(spec, member_request(spec, index, record.layout), record.node, record.grant)
        return total

    def _replace(self, old: Iterable[tuple[str, Resources]], new: Iterable[tuple[str, Resources]]) -> None:
        for name, amount in old:
            self._sums[name] -= amount
            self._mark_changed(name)
        for name, amount in new:
            self._sums[name] = self._sums.get(name, NOTHING) + amount
            self._mark_changed(name)

    # --- Checks against this home's own usage

    def check_submissions(self, owner: str, specs: Iterable[JobSpec]) -> None:
        """Raise OwnerOverloaded if new jobs exceed a limit on unfinished jobs, even without those of other homes."""
        self.check_unfinished(sum_draws(submission_demands(self._settings, owner, spec) for spec in specs))

    def check_unfinished(self, draws: Draws) -> None:
        units, quota, dimension = units_within(self._settings, self._sums, draws)
        if not units:
            raise submission_refusal(self._settings, quota, dimension)

    def move_growth(self, job: Job, spec: JobSpec) -> Draws:
        """Return what a job adds to the limits on unfinished jobs if its account, partition or QOS changes."""
        if not limits_submissions(self._settings) or spec.queueing == job.spec.queueing or job.finished:
            return ()
        owner = job.record.owner
        unfinished = job.unfinished
        old_spec = self._job_policy.with_default_account(owner, job.spec)
        before = quota_usage(self._settings, owner, old_spec, running=0, unfinished=unfinished)
        new_spec = self._job_policy.with_default_account(owner, spec)
        after = quota_usage(self._settings, owner, new_spec, running=0, unfinished=unfinished)
        return tuple((name, amount) for name, amount in _growth(before, after) if amount != NOTHING)

    def check_growth(self, job: Job, spec: JobSpec) -> None:
        """Raise LimitExceeded if an update would let a job's running tasks exceed a limit."""
        owner = job.record.owner
        settings = self._settings
        if not job.slots:
            return
        exceeded = {violation[:2] for violation in job_limit_violations(settings, owner, job.spec)}
        for violation in job_limit_violations(settings, owner, spec):
            if violation[:2] not in exceeded or spec.request != job.spec.request:
                raise LimitExceeded(f"Cannot update job {job.id}: {violation.text}.")
        units, quota, dimension = units_within(settings, self._sums, self.running_growth(job, spec))
        if not units:
            raise LimitExceeded(f"Cannot update job {job.id}: {describe_exhausted(settings, quota, dimension)}.")

    def running_growth(self, job: Job, spec: JobSpec) -> Draws:
        """Return what a new spec adds to the quota usage of a job's running tasks."""
        if (spec.request, spec.gang, spec.time_limit_s) == (job.spec.request, job.spec.gang, job.spec.time_limit_s):
            return ()
        owner = job.record.owner
        before: list[Draws] = []
        after: list[Draws] = []
        for terms, indices, range_slots in _usage_groups(job):
            old = with_terms(job.spec, terms)
            new = with_terms(spec, terms and AttemptTerms(terms.partition))
            running = len(indices) + range_slots
            for all_draws, version in ((before, old), (after, new)):
                total = self._total(job, version, indices)
                all_draws.append(quota_usage(self._settings, owner, version, running, unfinished=0, total=total))
        growth = _growth(sum_draws(before), sum_draws(after))
        return tuple((name, amount) for name, amount in growth if amount != NOTHING)

    # --- Budgets

    def recount_budgets(self) -> None:
        """Compute the spent part of each budget at once. A restored home must not report less than it has spent."""
        complete(self._recount_usage())

    def recount(self) -> None:
        """Begin to compute the fair-share usage and the spent budgets again, because past usage decays."""
        self._are_charges_due = True
        self._recount.start()

    def _recount_usage(self) -> Steps[None]:
        now = self._wall.now
        before = self._spent.copy()
        are_charges_due, self._are_charges_due = self._are_charges_due, False
        if not (are_charges_due or before or has_budgets(self._settings)):
            return
        sums = yield from self._counters.sums(now)
        after = yield from self.spent_budgets(sums)

        def correct(names: list[str]) -> None:
            """Apply differences, which preserves the usage that was counted since the first step."""
            for name in names:
                if before.get(name) != after.get(name):
                    self._add_spent(name, after.get(name, NOTHING) - before.get(name, NOTHING))
                if name not in after and self._spent[name] == NOTHING:
                    del self._spent[name]

        yield from in_steps(before | after, BUDGETS_PER_STEP, correct)
        if are_charges_due:
            self._unsent_charges = yield from self._counters.count_charges(now, sums)

    def spent_budgets(self, sums: Iterable[UsageSum]) -> Steps[dict[str, Resources]]:
        """Return the part of each budget that sums of daily totals have spent."""
        spent: dict[str, Resources] = {}

        def add(batch: list[UsageSum]) -> None:
            for name, amount in sum_draws(map(self._budget_draws, batch)):
                spent[name] = spent.get(name, NOTHING) + amount

        if has_budgets(self._settings):
            yield from in_steps(sums, BUDGETS_PER_STEP, add)
        return spent

    def _spend(self, key: UsageKey, used: UsageTotals) -> None:
        if has_budgets(self._settings):
            for name, amount in self._budget_draws(UsageSum(key, used, used)):
                self._add_spent(name, amount)

    def _add_spent(self, name: str, amount: Resources) -> None:
        self._spent[name] = self._spent.get(name, NOTHING) + amount
        self._replace((), [(name, amount)])

    def _budget_draws(self, usage: UsageSum) -> Draws:
        return budget_draws(self._settings, usage.key, usage.used, self._wall.unix_s(self._wall.now), usage.decayed)

    # --- Reports to the leader

    def resend_all(self) -> None:
        """Send this home's usage of all quotas to the queue leader again."""
        for name in self._sums:
            self._mark_changed(name)

    def on_leader_changed(self, old_leader: str) -> None:
        """Start reporting this home's quota usage to the new queue leader instead of `old_leader`."""
        self._usage.forget(old_leader)
        self.resend_all()

    def send_now(self, fx: Effects, leader: str, draws: Draws) -> None:
        """Send the usage of these quotas ahead of a message about a job that uses them, unless the leader has it."""
        if names := [name for name, _ in draws if name in self._unacknowledged]:
            self._send_pending(fx, leader, names)

    def on_quota_usage_ack(self, leader: str, quota: str, version: int) -> None:
        if version == self._unacknowledged.get(quota) and leader == self._view.leader:
            del self._unacknowledged[quota]
            self._usage.acknowledge(leader, quota)

    def on_up(self, node: str) -> None:
        """Resend the unacknowledged reports to a node that has returned, if it is the leader."""
        self._usage.resend_all(node)

    def flush(self, fx: Effects) -> None:
        if self._unsent_charges:
            self._send_charges(fx)
        self._usage.flush(fx)
        while self._returned:
            fx.send(self._view.leader, QuotaReturned(tuple(self._returned[:BATCH_MAX])))
            del self._returned[:BATCH_MAX]

    def _send_charges(self, fx: Effects) -> None:
        """Send the queue leader the fair-share usage of the `BATCH_MAX` (account, user) pairs that used the most."""
        charges, self._unsent_charges = self._unsent_charges, {}
        if self._view.alive(self._view.leader):
            largest = sorted(charges, key=charges.__getitem__, reverse=True)[:BATCH_MAX]
            fx.send(self._view.leader, UsageCharges(tuple((*owner, charges[owner]) for owner in largest)))

    def _mark_changed(self, name: str) -> None:
        self._unacknowledged[name] = 0
        self._usage.send(self._view.leader, name)

    def _send_pending(self, fx: Effects, leader: str, names: Iterable[Hashable]) -> None:
        for name in map(str, names):
            if not self._unacknowledged.get(name):
                self._version += 1
                self._unacknowledged[name] = self._version
            releases = self._licences.expected(name, fx.now)
            fx.send(leader, QuotaUsage(name, self._boot_epoch, self._unacknowledged[name], self._sums[name], releases))


def budget_draws(
    settings: ClusterSettings, key: UsageKey, used: UsageTotals, unix_s: float, decayed: UsageTotals | None = None
) -> Draws:
    """Return the part of each budget that a row or a `UsageSum` of daily totals has spent, as of `unix_s`."""
    draws = list[tuple[str, Resources]]()
    decay = key.decay(unix_s, settings.ranking.half_life_s)
    is_lost = key.has_lost_account(settings)
    heir = key.heir(settings) if is_lost else ""
    reset_s = key.reset_unix_s(settings)
    for name, limits in quotas_of(settings, key.user, heir or key.account, key.qos).items():
        value = quota_setting(settings, name)
        is_inherited = bool(heir) and name.startswith("account/")
        if value is None or not value.minutes_max:
            continue
        if is_lost and is_of_account(name) and not is_inherited:
            continue
        counted_since_s = value.usage_reset_unix_s if name.startswith("qos/") else reset_s
        if key.start_unix_s >= counted_since_s:
            weight = (decay if value.budget_decays else 1.0) * usage_factor(settings, key.qos)
            amounts = (decayed if value.budget_decays and decayed else used).budget_amounts()
            spent = {dimension + MINUTES: round(weight * amount) for dimension, amount in amounts.items()}
            limited = {dimension: spent[dimension] for dimension in spent if dimension in limits}
            draws.append((name, as_resources(limited)))
    return tuple(draws)


def with_remaining_time(spec: JobSpec, counted_s: float) -> JobSpec:
    """Return the spec by which a running job counts against budgets and running minutes."""
    if not spec.time_limit_s:
        return spec
    return replace(spec, time_limit_s=max(1.0, spec.time_limit_s - counted_s // 1))


def _counted(job: Job) -> Collection[int]:
    return (*job.live, *job.stopping) if job.stopping else job.live


def _usage_groups(job: Job) -> Iterator[_UsageGroup]:
    """Yield (terms, indices, slots of ranges) for each gang, or for the tasks that have the same terms."""
    spec = job.spec
    if not (job.slots or job.stopping):
        return
    can_differ = spec.gang is not None or spec.queueing.partitions or job.record.former_terms
    if (spec.array is None or not can_differ) and not spec.retry_memory_bytes and spec.row_sizes is None:
        yield None, _counted(job), sum(bound.slots for bound in job.ranges.values())
        return
    groups: dict[tuple[AttemptTerms | None, int], list[int]] = {}
    for index in _counted(job):
        gang = spec.element_of(index) if spec.gang is not None else 0
        groups.setdefault((job.tasks[index].terms, gang), []).append(index)
    for (terms, _), indices in groups.items():
        yield terms, indices, 0
    for bound in job.ranges.values():
        yield bound.terms, (), bound.slots


def _growth(before: Draws, after: Draws) -> Draws:
    """Return the amounts that increase."""
    old = dict(before)
    growth = []
    for name, new in after:
        change = new - old.get(name, NOTHING)
        increases = {dimension: max(0, amount) for dimension, amount in change.items()}
        growth.append((name, as_resources(increases)))
    return tuple(growth)


def sum_draws(all_draws: Iterable[Draws]) -> Draws:
    """Add up the amounts of each quota."""
    sums: dict[str, Resources] = {}
    for draws in all_draws:
        for name, amount in draws:
            sums[name] = sums.get(name, NOTHING) + amount
    return tuple(sums.items())

"""Apply the cluster's settings to a job: partition, account, licences and reservations.

A partition's limits are applied at submission. Waiting jobs follow its constraints and priority (see `inherited.py`).
Reservations, and whether the partition is open, are checked when the job is about to start. Executing nodes check
reservations too, because each node has the final decision about its own resources.
"""

from collections.abc import Callable, Iterator, Mapping
from math import inf

import msgspec

from scheduler.core.clock import WallClock, format_time
from scheduler.model.allocated import whole_node
from scheduler.model.cluster_version import ActiveVersion
from scheduler.model.config import SchedulerConfig
from scheduler.model.errors import InvalidSpec, LimitExceeded, OperationNotAllowed, OwnerSuspended
from scheduler.model.formatting import format_size
from scheduler.model.job import Constraint, JobKind, JobSpec, OnLost, Operator, PendingReason
from scheduler.model.placeholders import is_interactive
from scheduler.model.reasons import Limit
from scheduler.model.resources import WHOLE, WHOLE_NODE, Resources
from scheduler.model.row_sizes import for_each_size, joined
from scheduler.model.settings import DEFAULT_QOS, Account, Association, Licence, Partition, Qos, Reservation, User
from scheduler.model.spec.part import require
from scheduler.model.spec.queueing import ALL_NODES
from scheduler.model.volume_jobs import pinned_volumes, volume_pin
from scheduler.placement.requirements import requirements
from scheduler.settings.associations import (
    account_path,
    association_path,
    charged_account,
    fallback_account,
    first_account,
    is_member,
    qos_setting,
    qos_tier,
    resolve_qos,
)
from scheduler.settings.exclusive_jobs import AS_REQUESTED, ExclusiveDemand
from scheduler.settings.gang_memory import with_bounded_shares
from scheduler.settings.gpu_sharing import with_gpu_request
from scheduler.settings.inherited import inherit, inherited_from, positions_of, without_inherited
from scheduler.settings.job_limits import (
    Violation,
    check_partition_size,
    default_time_limit_s,
    exceeded_quotas,
    job_limit_violations,
    shortened_limit_s,
    whole_budget,
)
from scheduler.settings.memory_bounds import with_bounded_memory
from scheduler.settings.quotas import job_shape, partition_qos
from scheduler.settings.reservations import Reservations
from scheduler.settings.store import ClusterSettings

NODE = "node"
PRIORITY_MAX = 1_000_000
OWNER_SUSPENDED = "an operator has suspended its owner"
NOT_A_MEMBER = "not-a-member"
"""The error code for an account, partition or reservation that exists and does not admit the user."""
_NO_PARTITION = Partition()


class JobPolicy:
    """Evaluates the cluster's settings for jobs."""

    def __init__(self, config: SchedulerConfig, settings: ClusterSettings, wall: WallClock) -> None:
        self._config = config
        self.settings = settings
        self.wall = wall
        self.reservations = Reservations(config, settings, wall)
        self.version = ActiveVersion()
        """The cluster version. A home node replaces it with its own view."""
        self.volumes: dict[str, str] = {}
        """The node that stores each personal volume, by OWNER/NAME."""
        self.suspended: frozenset[str] = frozenset()
        """The suspended users, whose jobs must not start."""
        self.exclusive_demand: Callable[[str, JobSpec], ExclusiveDemand] = lambda _owner, _spec: AS_REQUESTED
        """Returns the demand of an owner's job. A home node replaces it with one that uses the cluster view."""
        self.spent_budgets: Callable[[], Mapping[str, Resources] | None] = lambda: None
        """Returns the past usage of all homes by quota, or None if default time limits must not depend on it."""

    # --- At submission

    def apply(self, owner: str, spec: JobSpec, unix_s: float) -> JobSpec:
        """Return the spec with the cluster's settings applied, ready for the queue.

        Raises InvalidSpec if the settings do not permit the request, and OwnerSuspended if the owner is suspended.
        """
        if owner in self.suspended:
            raise OwnerSuspended(
                f"Cannot accept the job: {OWNER_SUSPENDED}. An operator can undo this with `fofoca user resume`."
            )
        if spec.row_sizes is not None:
            return joined(spec, for_each_size(spec, lambda own: self.apply(owner, own, unix_s)))
        check_volumes(spec)
        spec = self.pin_to_volumes(owner, spec)
        queueing = spec.queueing
        if queueing.partitions or queueing.has_default_time:
            queueing = msgspec.structs.replace(queueing, has_default_time=spec.time_limit_s is None)
            spec = msgspec.structs.replace(spec, queueing=queueing)
        account = self._account(owner, queueing.account, allow_label=spec.script is not None)
        name, partition = self._partition(spec)
        qos = resolve_qos(self.settings, owner, charged_account(self.settings, owner, account), queueing.qos)
        if (account, name, qos) != (queueing.account, queueing.partition, queueing.qos) or queueing.inherited:
            queueing = msgspec.structs.replace(queueing, account=account, partition=name, qos=qos, inherited=None)
            spec = msgspec.structs.replace(spec, queueing=queueing)
        spec = with_gpu_request(self.settings, owner, with_bounded_memory(self.settings, owner, spec))
        spec = self._apply_default_time_limit(owner, spec, partition or _NO_PARTITION)
        if partition is not None:
            spec = self._apply_partition(owner, account, spec, name, partition)
        spec = self._apply_reservation(owner, account, spec, unix_s)
        require(
            not spec.request.get(WHOLE_NODE),
            "extra",
            WHOLE_NODE,
            "Use --exclusive (queueing.exclusive) to request a whole node.",
        )
        if queueing.exclusive:
            spec = msgspec.structs.replace(spec, request=spec.request + WHOLE)
        for licence in queueing.licences:
            licence_names = (
                ", ".join(sorted(licence_name for licence_name, _ in self.settings.of_kind(Licence))) or "none"
            )
            require(
                self.settings.get(Licence, licence),
                "queueing.licences",
                licence,
                f"This licence is not defined. Available licences: {licence_names}.",
            )
        priority = max(-PRIORITY_MAX, min(PRIORITY_MAX, spec.priority - queueing.nice))
        violations = self._denied(owner, spec)
        if violations:
            raise LimitExceeded(f"Cannot accept the job: {violations[0].text}.", limit=violations[0].limit)
        if priority == spec.priority:
            return spec
        return msgspec.structs.replace(spec, priority=priority)

    def with_default_account(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return a stored spec with the account and QOS that its jobs get."""
        try:
            account = self._account(owner, spec.queueing.account, allow_label=False)
            qos = resolve_qos(self.settings, owner, charged_account(self.settings, owner, account), spec.queueing.qos)
        except InvalidSpec:
            return spec  # The owner has lost access, which `apply` reports. Running jobs keep the requested names.
        return msgspec.structs.replace(spec, queueing=msgspec.structs.replace(spec.queueing, account=account, qos=qos))

    def bound_time_limit(self, owner: str, former: JobSpec, spec: JobSpec) -> JobSpec:
        """Give a job whose update leaves it without a time limit the longest one that its limits and budgets allow."""
        has_moved = spec.kind is JobKind.BATCH and spec.queueing.partition != former.queueing.partition
        if spec.time_limit_s is not None or (former.time_limit_s is None and not has_moved):
            return spec
        limit_s = default_time_limit_s(self.settings, owner, spec, self.exclusive_demand(owner, spec).total)
        return msgspec.structs.replace(spec, time_limit_s=limit_s and float(limit_s))

    def check_update(self, owner: str, former: JobSpec, spec: JobSpec) -> None:
        """Raise LimitExceeded if the job's QOS denies the updated job. Unchanged violations are tolerated."""
        for violation in self._denied(owner, spec):
            if violation not in self._denied(owner, former):
                raise LimitExceeded(f"Cannot update the job: {violation.text}.", limit=violation.limit)

    def _denied(self, owner: str, spec: JobSpec) -> list[Violation]:
        """Return the limits that the job alone exceeds, if its QOS rejects such jobs."""
        names = (spec.queueing.qos or DEFAULT_QOS, partition_qos(self.settings, spec.queueing.partition))
        qos_settings = (self.settings.get(Qos, name) for name in names)
        if not any(qos is not None and qos.deny_on_limit for qos in qos_settings):
            return []
        violations = exceeded_quotas(self.settings, owner, spec, self.exclusive_demand(owner, spec).total)
        return [violation for violation in violations if not violation.quota.startswith("licence/")]

    def _apply_default_time_limit(self, owner: str, spec: JobSpec, partition: Partition) -> JobSpec:
        """Give a batch job without a time limit the longest one that its limits, budgets and partition allow."""
        if spec.time_limit_s is not None or spec.kind is not JobKind.BATCH:
            return spec
        total = None
        if spec.queueing.exclusive:
            constraints = (*spec.constraints, *partition.constraints)
            total = self.exclusive_demand(owner, msgspec.structs.replace(spec, constraints=constraints)).total
        limit_s = default_time_limit_s(self.settings, owner, spec, total)
        if limit_s is None:
            return spec
        limit_s = min(limit_s, partition.time_limit_default_s or partition.time_limit_max_s or inf)
        spec = msgspec.structs.replace(spec, time_limit_s=float(limit_s))
        shape = job_shape(owner, spec, total)
        if not whole_budget(self.settings, shape):
            return spec
        spent = self.spent_budgets()
        if spent is None:
            return spec
        return msgspec.structs.replace(
            spec,
            time_limit_s=shortened_limit_s(self.settings, shape, spent) if can_requeue(spec) else spec.time_limit_s,
            queueing=msgspec.structs.replace(spec.queueing, has_default_time=True),
        )

    def with_current_default_time(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return a queued spec with the time limit that it would get if it were submitted now without one."""
        if spec.kind is not JobKind.BATCH:
            return spec
        partition = self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        untimed = msgspec.structs.replace(spec, time_limit_s=None)
        limit_s = self._apply_default_time_limit(owner, untimed, partition).time_limit_s
        limit_s = limit_s or partition.time_limit_default_s or partition.time_limit_max_s
        return msgspec.structs.replace(spec, time_limit_s=limit_s)

    def is_time_shortened(self, owner: str, spec: JobSpec) -> bool:
        """Return whether a budget has given a queued spec another time limit than its full default."""
        if not spec.queueing.has_default_time:
            return False
        partition = self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        partition_s = partition.time_limit_default_s or partition.time_limit_max_s or inf
        allowed_s = default_time_limit_s(self.settings, owner, spec, self.exclusive_demand(owner, spec).total)
        if spec.queueing.partitions and not self.budget_behind_default(owner, spec):
            return False  # Its limit can be the former default of a partition.
        return spec.time_limit_s != min(allowed_s or inf, partition_s)

    def budget_behind_default(self, owner: str, spec: JobSpec) -> Limit | None:
        """Return the budget that determines the default time limit of a queued spec, or None."""
        partition = self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        total = self.exclusive_demand(owner, spec).total
        limit_s = default_time_limit_s(self.settings, owner, spec, total)
        if limit_s is None or limit_s > (partition.time_limit_default_s or partition.time_limit_max_s or inf):
            return None
        return whole_budget(self.settings, job_shape(owner, spec, total)._replace(time_limit_s=limit_s))

    def pin_to_volumes(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return the spec constrained to the nodes that currently store its personal volumes."""
        names = spec.files.personal_volumes
        if not names:
            return spec
        volumes_by_node: dict[str, list[str]] = {}
        for name in dict.fromkeys(names):
            if node := self.volumes.get(f"{owner}/{name}"):
                volumes_by_node.setdefault(node, []).append(name)
        pins = (volume_pin(node, volumes) for node, volumes in volumes_by_node.items())
        others = (constraint for constraint in spec.constraints if not pinned_volumes(constraint))
        return msgspec.structs.replace(spec, constraints=(*others, *pins))

    def _account(self, owner: str, requested: str, *, allow_label: bool) -> str:
        """Return the account for a job, which is `requested` or else the owner's default account.

        If the cluster has no accounts, `allow_label` accepts any name. Raises InvalidSpec if the owner may not use the
        account.
        """
        user = self.settings.get(User, owner)
        name = requested or (user.account if user is not None else "")
        if not name and self.settings.policy.require_association:
            name = first_account(self.settings, owner)
        name = name or fallback_account(self.settings, owner)
        if not name or is_member(self.settings, owner, name):
            return name
        if is_member(self.settings, owner, name.lower()):  # Slurm ignores case, and sacctmgr creates lower-case names.
            return name.lower()
        accounts = sorted(account_name for account_name, _ in self.settings.of_kind(Account))
        if not accounts and (allow_label or not requested):
            return name
        own_accounts = ", ".join(
            account_name for account_name in accounts if is_member(self.settings, owner, account_name)
        )
        if own_accounts:
            advice = f"Use one of your accounts: {own_accounts}."
        else:
            advice = "You belong to no account. Ask an operator to add you to one."
        if not requested and user is not None and user.account:
            advice += f" {name} is your default account in the setting user/{owner}."
        code = NOT_A_MEMBER if name in accounts else ""
        raise InvalidSpec("queueing.account", name, advice, code=code)

    def _partition(self, spec: JobSpec) -> tuple[str, Partition | None]:
        partitions = dict(self.settings.of_kind(Partition))
        requested = spec.queueing.partition
        if not requested or (requested == ALL_NODES and not partitions):
            is_service = spec.kind is JobKind.SERVICE
            defaults = [name for name, partition in partitions.items() if partition.default_for_services and is_service]
            defaults += [name for name, partition in partitions.items() if partition.default]
            return (defaults[0], partitions[defaults[0]]) if defaults else ("", None)
        partition_names = ", ".join(sorted(partitions))
        if partition_names:
            expected = f"Use one of these partitions: {partition_names}."
        else:
            expected = "This cluster has no partitions. Omit this option."
        require(requested in partitions, "queueing.partition", requested, expected)
        return requested, partitions[requested]

    def partition_constraints(self, spec: JobSpec) -> tuple[Constraint, ...]:
        """Return the constraints of the partition that a stored spec would get, or none if it no longer exists."""
        name = spec.queueing.partition
        if name:
            partition = self.settings.get(Partition, name)
        else:
            _, partition = self._partition(spec)
        return (partition or _NO_PARTITION).constraints

    def _apply_partition(self, owner: str, account: str, spec: JobSpec, name: str, partition: Partition) -> JobSpec:
        account = charged_account(self.settings, owner, account)
        self._check_access(partition, name, owner, account, spec.queueing.qos)
        spec = within_memory_limits(spec, name, partition)
        check_partition_size(self.settings, owner, spec)
        limit_s = spec.time_limit_s
        if limit_s is None and spec.kind is JobKind.BATCH:
            limit_s = partition.time_limit_default_s or partition.time_limit_max_s
        if limit_s is None and partition.time_limit_max_s is not None:
            expected = (
                "A service runs without a time limit. Choose a partition that has no maximum time. An operator can "
                "make one the default with `fofoca settings set partition/NAME default_for_services=true`."
            )
            raise InvalidSpec("queueing.partition", name, expected)
        _check_time_limit(limit_s, name, partition)
        if partition.sandbox and spec.user is not None:
            spec = msgspec.structs.replace(spec, security=msgspec.structs.replace(spec.security, sandbox=True))
        spec = msgspec.structs.replace(spec, time_limit_s=limit_s)
        return inherit(spec, partition)

    def _check_access(self, partition: Partition, name: str, owner: str, account: str, qos: str) -> None:
        if expected := self._refusal(partition, name, owner, account, qos or DEFAULT_QOS):
            raise InvalidSpec("queueing.partition", name, expected, code=NOT_A_MEMBER)

    def _refusal(self, partition: Partition, name: str, owner: str, account: str, qos: str) -> str:
        """Return the reason why a job may not use a partition, or ""."""
        path = association_path(self.settings, owner, account)
        is_denied = any(f"account/{denied_account}" in path for denied_account in partition.denied_accounts)
        is_restricted = partition.users or partition.accounts
        if is_denied or (is_restricted and not self._admits(partition, owner, account)):
            return "Neither you nor your account may use this partition."
        is_qos_allowed = not partition.allowed_qos or qos in partition.allowed_qos
        if qos in partition.denied_qos or not is_qos_allowed:
            allowed = f" Use one of: {', '.join(partition.allowed_qos)}." if partition.allowed_qos else ""
            return f"The QOS {qos} may not use this partition.{allowed}"
        association = self.settings.get(Association, f"{account}:{owner}")
        if association is not None and association.partitions and name not in association.partitions:
            return f"In account {account}, you may use only these partitions: {', '.join(association.partitions)}."
        return ""

    def change_account(self, owner: str, spec: JobSpec, former: JobSpec) -> JobSpec:
        """Return the spec after a change of its account or QOS. Raises InvalidSpec if a submission would fail."""
        queueing = spec.queueing
        account = self._account(owner, queueing.account, allow_label=spec.script is not None)
        charged = charged_account(self.settings, owner, account)
        qos = resolve_qos(self.settings, owner, charged, queueing.qos)
        partition = self.settings.get(Partition, queueing.partition)
        if partition is not None and queueing.partition == former.queueing.partition:  # A move checks it later.
            self._check_access(partition, queueing.partition, owner, charged, qos)
        spec = msgspec.structs.replace(spec, queueing=msgspec.structs.replace(queueing, account=account, qos=qos))
        self.with_reservation(owner, spec)
        spec = with_bounded_memory(self.settings, owner, spec)
        return self._apply_default_time_limit(owner, spec, partition or _NO_PARTITION)

    def partition_groups(self, spec: JobSpec) -> tuple[str, tuple[str, ...]]:
        """Return a job's partition and the Unix groups that may use it. Raises InvalidSpec if there is no such one."""
        name, partition = self._partition(spec)
        return name, (partition or _NO_PARTITION).groups

    def check_resized(self, owner: str, spec: JobSpec) -> None:
        """Raise InvalidSpec or LimitExceeded if a job's new size is outside the bounds of its partition."""
        name = spec.queueing.partition
        partition = self.settings.get(Partition, name)
        if partition is not None:
            check_partition_size(self.settings, owner, spec)
            allowed = within_memory_limits(spec, name, partition)
            expected = f"Partition {name} needs more cores for this amount of memory."
            if allowed.request != spec.request:
                cores = allowed.request.cpu_milli // 1000
                expected += f" Request {cores} cores per node in the same update, or less memory."
            require(allowed == spec, "memory_bytes", spec.request.memory_bytes, expected)

    def change_partition(self, owner: str, spec: JobSpec, former_name: str) -> JobSpec:
        """Return the spec after a change of partition. The job keeps its time limit.

        The constraints and priority of the former partition are replaced with those of the new one. Raises InvalidSpec
        or OperationNotAllowed.
        """
        inherited = inherited_from(self.settings, spec, former_name)
        is_deleted = bool(former_name) and self.settings.get(Partition, former_name) is None
        has_changed = len(positions_of(inherited.constraints, spec)) < len(inherited.constraints)
        if spec.queueing.inherited is None and (is_deleted or has_changed):
            raise OperationNotAllowed(
                f"Cannot move the job: partition {former_name} has changed since the job was submitted. "
                "Submit the job again."
            )
        spec = without_inherited(spec, inherited)
        name, partition = self._partition(spec)
        queueing = msgspec.structs.replace(spec.queueing, partition=name)
        spec = with_bounded_memory(self.settings, owner, msgspec.structs.replace(spec, queueing=queueing))
        spec = self._apply_partition(owner, queueing.account, spec, name, partition or Partition())
        return msgspec.structs.replace(spec, priority=max(-PRIORITY_MAX, min(PRIORITY_MAX, spec.priority)))

    def admitted_tier(self, owner: str, spec: JobSpec, queued: JobSpec | None) -> int:
        """Return the tier that a new job, or the updated job `queued`, would have in the partition of `spec`.

        Raises InvalidSpec or OperationNotAllowed if the partition refuses the job.
        """
        if queued is not None:
            return self.tier(self.change_partition(owner, spec, queued.queueing.partition))
        return self.tier(self.apply(owner, spec, self.wall.unix_s(self.wall.now)))

    def in_other_partitions(self, owner: str, spec: JobSpec) -> dict[str, JobSpec]:
        """Return a queued job's spec in each of its other partitions in which it may start."""
        specs = {}
        for name in spec.queueing.partitions:
            if name == spec.queueing.partition:
                continue
            try:
                partition_spec = self.in_partition(owner, spec, name)
            except InvalidSpec, OperationNotAllowed:
                continue  # The settings or the job have changed since the partition accepted it.
            if self.may_start_in_partition(owner, partition_spec):
                specs[name] = partition_spec
        return specs

    def in_partition(self, owner: str, spec: JobSpec, name: str) -> JobSpec:
        """Return a queued job's spec in another partition. Raises InvalidSpec or OperationNotAllowed."""
        new_spec = msgspec.structs.replace(spec, queueing=msgspec.structs.replace(spec.queueing, partition=name))
        if spec.queueing.has_default_time:
            new_spec = msgspec.structs.replace(new_spec, time_limit_s=None)
        new_spec = self._apply_default_time_limit(owner, new_spec, self.settings.get(Partition, name) or _NO_PARTITION)
        return self.change_partition(owner, new_spec, spec.queueing.partition)

    def may_start_in_partition(self, owner: str, spec: JobSpec) -> bool:
        """Return whether the job's partition is open, and the job is within the limits on a single job there."""
        partition = self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        demand = self.exclusive_demand(owner, spec)
        exceeds_limit = demand.partition_limit or job_limit_violations(self.settings, owner, spec, demand.total)
        return partition.open and not exceeds_limit

    def check_time_limit(self, spec: JobSpec) -> None:
        """Raise InvalidSpec if the job's time limit exceeds its partition's maximum."""
        partition = self.settings.get(Partition, spec.queueing.partition)
        if partition is not None:
            _check_time_limit(spec.time_limit_s, spec.queueing.partition, partition)

    def with_reservation(self, owner: str, spec: JobSpec) -> JobSpec:
        """Return the spec constrained to the nodes of its reservation. Raises InvalidSpec if it may not use that."""
        return self._apply_reservation(owner, spec.queueing.account, spec, self.wall.unix_s(self.wall.now))

    def _apply_reservation(self, owner: str, account: str, spec: JobSpec, unix_s: float) -> JobSpec:
        name = spec.queueing.reservation
        if not name:
            return spec
        reservation = self.settings.get(Reservation, name)
        account = charged_account(self.settings, owner, account)
        if reservation is None or not self._admits(reservation, owner, account) or reservation.end_unix_s <= unix_s:
            expected = "Use a reservation that is for you or your account and has not expired."
            is_foreign = reservation is not None and reservation.end_unix_s > unix_s
            raise InvalidSpec("queueing.reservation", name, expected, code=NOT_A_MEMBER if is_foreign else "")
        return msgspec.structs.replace(
            spec, constraints=(*spec.constraints, Constraint(NODE, Operator.IN, reservation.nodes))
        )

    def _admits(self, setting: Partition | Reservation, owner: str, account: str) -> bool:
        """Return whether a setting lists the user, the account or one of the account's ancestors."""
        if owner in setting.users:
            return True
        return bool(account) and any(
            name in setting.accounts for name in (account, *account_path(self.settings, account))
        )

    def tier(self, spec: JobSpec) -> int:
        """Return the job's preemption tier, which is the sum of those of its partition and its QOS."""
        partition = self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION
        return partition.tier + qos_tier(self.settings, spec.queueing.qos)

    def victims(self, spec: JobSpec) -> tuple[str, ...] | None:
        """Return the QOS whose tasks the job may preempt, or None if the tiers alone decide."""
        if not self.settings.preemption.by_qos:
            return None
        qos = qos_setting(self.settings, spec.queueing.qos)
        return qos.preempts if qos is not None else ()

    def is_preemptible(self, spec: JobSpec) -> bool:
        """Return whether the job's partition lets jobs of a higher tier preempt it."""
        return (self.settings.get(Partition, spec.queueing.partition) or _NO_PARTITION).preemptible

    def priority(self, spec: JobSpec) -> int:
        """Return the priority by which the job is ranked, which includes the current priority of its QOS."""
        qos = qos_setting(self.settings, spec.queueing.qos)
        return spec.priority + (qos.priority if qos is not None else 0)

    # --- At start

    def limit_reasons(self, owner: str, spec: JobSpec, total: Resources | None) -> Iterator[PendingReason]:
        """Yield a reason for each per-job limit on time or size that prevents a job from starting."""
        for violation in job_limit_violations(self.settings, owner, spec, total):
            yield PendingReason("limit", violation.text, limit=violation.limit)

    def pending_reasons(self, spec: JobSpec, now: float) -> Iterator[tuple[PendingReason, float]]:
        """Yield each reason why a job cannot start, with the time at which to check again."""
        queueing = spec.queueing
        partition = self.settings.get(Partition, queueing.partition) if queueing.partition else None
        if partition is not None and not partition.open:
            yield PendingReason("partition", f"partition {queueing.partition} is closed"), inf
        if queueing.reservation:
            reservation = self.settings.get(Reservation, queueing.reservation)
            unix_s = self.wall.unix_s(now)
            if reservation is None or reservation.end_unix_s <= unix_s:
                yield PendingReason("reservation", f"reservation {queueing.reservation} has expired"), inf
            elif reservation.start_unix_s > unix_s:
                text = f"reservation {queueing.reservation} starts at {format_time(reservation.start_unix_s)}"
                yield PendingReason("reservation", text), self.wall.to_monotonic(reservation.start_unix_s)

    def constraints(self, spec: JobSpec, now: float) -> tuple[Constraint, ...]:
        """Return the node constraints of a job that starts now: those of its spec, and the exclusion of reserved
        nodes.
        """
        if self.settings.empty:
            return requirements(spec)
        reserved = [name for _, value in self.reservations.overlapping(spec, now) for name in value.nodes]
        if not reserved:
            return requirements(spec)
        return (*requirements(spec), Constraint(NODE, Operator.NOT_IN, tuple(sorted(set(reserved)))))


def can_requeue(spec: JobSpec) -> bool:
    """Return whether a job may run again. The client of an interactive job would not attach to another attempt."""
    return spec.on_lost is not OnLost.FAIL and not is_interactive(spec)


def check_volumes(spec: JobSpec) -> None:
    """Raise InvalidSpec if a job needs a user volume on several nodes."""
    if spec.gang is None or max(spec.gang.nodes, spec.gang.nodes_max) <= 1:
        return
    volumes = spec.files.personal_volumes
    if volumes:
        expected = "A user volume is stored on one node. Run the job on one node, or use a shared host volume."
        raise InvalidSpec("files.volumes", volumes[0], expected)


def _check_time_limit(limit_s: float | None, name: str, partition: Partition) -> None:
    maximum_s = partition.time_limit_max_s
    if maximum_s is not None and (limit_s or inf) > maximum_s:
        raise InvalidSpec("time_limit_s", limit_s, f"Partition {name} allows at most {maximum_s:.15g} seconds.")


def within_memory_limits(spec: JobSpec, name: str, partition: Partition) -> JobSpec:
    """Return the spec with enough cores for its memory, as in Slurm. Raises InvalidSpec if it has too much per node."""
    spec = with_bounded_shares(spec, name, partition)
    request = spec.request
    per_node = spec.gang.tasks_per_node if spec.gang is not None and spec.gang.per_task is None else 1
    maximum = partition.memory_per_node_bytes_max
    if maximum and request.memory_bytes * per_node > maximum:
        expected = f"Partition {name} allows at most {format_size(maximum)} per node."
        raise InvalidSpec("memory_bytes", request.memory_bytes, expected)
    # Both numbers of cores are rounded up.
    requested_cores = -(-request.cpu_milli // 1000)
    if partition.memory_per_cpu_bytes_max:
        cores = -(-request.memory_bytes // partition.memory_per_cpu_bytes_max)
    else:
        cores = 0
    if spec.queueing.exclusive and whole_node(spec) in ("memory", "all"):
        per_cpu = partition.memory_per_cpu_bytes_max if whole_node(spec) == "memory" else 0
        caps_bytes = maximum // per_node, per_cpu * max(cores, requested_cores)
        allowed = [cap_bytes for cap_bytes in caps_bytes if cap_bytes]  # 0 means no limit.
        limit = msgspec.structs.replace(spec.limit, memory_bytes=min([spec.limit.memory_bytes, *allowed]))
        spec = msgspec.structs.replace(spec, limit=limit)
    if cores <= requested_cores:
        return spec
    cpu_limit_milli = max(spec.limit.cpu_milli, 1000 * cores) if spec.limit.cpu_milli else 0
    limit = msgspec.structs.replace(spec.limit, cpu_milli=cpu_limit_milli)
    return msgspec.structs.replace(spec, request=msgspec.structs.replace(request, cpu_milli=1000 * cores), limit=limit)

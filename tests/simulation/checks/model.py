"""The state of a purposeful workload at any time, derived only from its requests and from the hosts' containers.

The model applies the manual's rules itself. It does not read the specs that the agents store, because a fault could
have changed those.
"""

import math
from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from functools import cached_property
from typing import Any

import msgspec
from msgspec.structs import replace

from node.api.schema.job_schema import JobBody, job_spec
from scheduler.model.job import Constraint, JobKind, JobSpec, OnLost, Operator
from scheduler.model.resources import Resources
from scheduler.model.settings import KINDS, Partition, Preemption, Qos, Ranking, User
from scheduler.model.spec.queueing import After, Dependency
from sim.checks import policy
from tests.simulation.edges.runtime import Run
from tests.simulation.workload.history import Exchange
from tests.simulation.workload.plan import ADMIN, OPERATOR
from tests.simulation.workload.session import Session

START_S = 0.4
"""The longest time from a decision to the start or stop of its container, in a healthy cluster."""
REACTION_S = 4.0
"""The time in which a healthy cluster must act on a situation that persists."""
FAILOVER_S = 15.0
"""The time after a fault in which the queue may still be incomplete."""
SAMPLED_S = 30
"""The time after an event in which the model samples every second, for conditions that depend on the clock."""


def end_of(run: Run) -> float:
    ended_unix_s = run.ended_unix_s
    return math.inf if ended_unix_s is None else ended_unix_s


def has_succeeded(run: Run) -> bool:
    return bool(run.exit) and run.exit.exit_code == 0 and not run.exit.timed_out and run.stopped_unix_s == math.inf


def matches(constraint: Constraint, labels: dict[str, str]) -> bool:
    if constraint.label not in ("node", "rack", "ssd"):
        return True
    value = labels.get(constraint.label)
    results = {
        Operator.IN: value in constraint.values,
        Operator.NOT_IN: value not in constraint.values,
        Operator.EXISTS: value is not None,
        Operator.ABSENT: value is None,
    }
    return results.get(constraint.operator, True)


def fits(request: Resources, free: Resources) -> bool:
    return all(amount <= free.get(dimension) for dimension, amount in request.items())


def _parse_job(body: dict[str, Any]) -> JobSpec:
    return job_spec(msgspec.convert(body, JobBody), "")


def _parse_setting(kind: str, body: dict[str, Any]) -> Any:
    if "constraints" not in body:
        return msgspec.convert(body, KINDS[kind])
    constraints = _parse_job({"argv": ["true"], "constraints": body["constraints"]}).constraints
    return replace(msgspec.convert(body | {"constraints": []}, Partition), constraints=constraints)


class Timeline:
    """A value that changes over time."""

    def __init__(self, first: Any) -> None:
        self._times = [-math.inf]
        self._values = [first]

    def set(self, unix_s: float, value: Any) -> None:
        self._times.append(unix_s)
        self._values.append(value)

    def at(self, unix_s: float) -> Any:
        return self._values[bisect_right(self._times, unix_s) - 1]

    def back_from(self, value: Any) -> list[Any]:
        """Return one of the values and all earlier ones, the latest first."""
        position = next(position for position, stored in enumerate(self._values) if stored is value)
        return self._values[position::-1]


class Job:
    """An accepted job, with the defaults of its partition and its later changes."""

    def __init__(self, id_: int, submission: Exchange, settings: Timeline, runs: list[Run]) -> None:
        self.id = id_
        self.owner = submission.request.user
        self.home = submission.request.node
        self.submitted_unix_s = submission.sent_unix_s
        self.cancelled_unix_s = math.inf
        self.runs = runs
        self._settings = settings
        body = submission.request.body
        self._body = dict(body[submission.job_ids.index(id_)] if isinstance(body, list) else body)
        if self.owner not in (OPERATOR, ADMIN):
            queueing = self._body.get("queueing", {})
            self._body["priority"] = min(0, self._body.get("priority", 0))
            self._body["queueing"] = queueing | {"nice": max(0, queueing.get("nice", 0))}
        self._partition_specs: dict[tuple[int, int], JobSpec] = {}
        submitted = self._effective_spec(self.submitted_unix_s)
        self.spec = self.in_current_partition(submitted, settings.at(self.submitted_unix_s))
        """The spec at submission."""
        self.specs = Timeline(submitted)
        self.is_held = Timeline(self.spec.queueing.hold)
        self.tasks = {index: [run for run in runs if run.index == index] for index in self.spec.indices()}
        self.limits: dict[tuple[int, int, bool], tuple[Any, ...]] = {}
        """A cache of the scopes and draws for each version of the settings and the spec."""
        self.last_start_unix_s = math.inf
        """The time from which no task waits any more."""
        if all(attempts and attempts[-1].stopped_unix_s == math.inf for attempts in self.tasks.values()):
            self.last_start_unix_s = runs[-1].started_unix_s
        self.node_count = self.spec.gang.nodes if self.spec.gang else 1

    def __repr__(self) -> str:
        return f"job {self.id}"

    def apply(self, change: Exchange) -> None:
        request = change.request
        if request.method == "DELETE":
            self.cancelled_unix_s = min(self.cancelled_unix_s, change.sent_unix_s)
        elif request.method == "PATCH":
            queueing = self._body.get("queueing", {}) | request.body.get("queueing", {})
            self._body["time_limit_s"] = self.specs.at(math.inf).time_limit_s  # A move keeps the time limit.
            self._body |= request.body | {"queueing": queueing}
            self.specs.set(change.sent_unix_s, self._effective_spec(change.sent_unix_s))
        else:
            self.is_held.set(change.sent_unix_s, request.route.endswith("hold"))

    def _effective_spec(self, unix_s: float) -> JobSpec:
        spec = _parse_job(self._body)
        settings = self._settings.at(unix_s)
        partitions = {name.split("/")[1]: value for name, value in settings.items() if isinstance(value, Partition)}
        is_service = spec.kind is JobKind.SERVICE
        defaults = [name for name, value in partitions.items() if value.default_for_services and is_service]
        defaults += [name for name, value in partitions.items() if value.default]
        name = spec.queueing.partition or next(iter(defaults), "")
        partition = partitions.get(name, Partition())
        user = settings.get(f"user/{self.owner}") or settings.get("user/*", User())
        account = spec.queueing.account or user.account
        return replace(
            spec,
            queueing=replace(spec.queueing, partition=name, account=account),
            priority=spec.priority - spec.queueing.nice,
            time_limit_s=spec.time_limit_s or partition.time_limit_default_s or partition.time_limit_max_s,
        )

    def in_current_partition(self, spec: JobSpec, settings: dict[str, Any]) -> JobSpec:
        """Add the partition's constraints and priority. A deleted partition leaves its last ones."""
        key = id(spec), id(settings)
        if key not in self._partition_specs:
            name = f"partition/{spec.queueing.partition}"
            versions = (version[name] for version in self._settings.back_from(settings) if name in version)
            partition = next(versions, Partition())
            constraints = (*spec.constraints, *partition.constraints)
            priority = spec.priority + partition.priority
            self._partition_specs[key] = replace(spec, constraints=constraints, priority=priority)
        return self._partition_specs[key]

    def task_state(self, index: int, unix_s: float) -> str:
        """Return the state that a task must have in a healthy cluster. It ignores retries."""
        runs = [run for run in self.tasks[index] if run.started_unix_s <= unix_s]
        if runs and unix_s < end_of(runs[-1]):
            return "running"
        if runs and runs[-1].stopped_unix_s == math.inf:
            return "succeeded" if has_succeeded(runs[-1]) else "failed"
        if runs and self.spec.on_lost is OnLost.FAIL and runs[-1].stopped_unix_s < self.cancelled_unix_s:
            return "lost"
        return "cancelled" if self.cancelled_unix_s <= unix_s else "pending"

    def is_active(self, unix_s: float) -> bool:
        return any(self.task_state(index, unix_s) in ("pending", "running") for index in self.tasks)

    def starts_between(self, start_unix_s: float, end_unix_s: float) -> bool:
        return any(start_unix_s <= run.started_unix_s <= end_unix_s for run in self.runs)


class Model:
    def __init__(self, session: Session) -> None:
        self.history = session.history
        self.config = session.plan.config
        self.queue_policy = self.config.get("scheduler.queue_policy", "easy")
        self.estimate_s = self.config.get("scheduler.estimate_s", 3600.0)
        self.end_unix_s = self.history.plan_end_unix_s
        self.labels = {name: machine.labels | {"node": name} for name, machine in session.machines.items()}
        cpu_ratio = self.config.get("resources.overcommit_cpu", 1)
        self.capacity = {
            name: Resources(int(1000 * machine.cpus * cpu_ratio), machine.memory_bytes, (("gpu", machine.gpus),))
            for name, machine in session.machines.items()
        }
        self.settings = Timeline({})
        self.cordoned = Timeline(frozenset())
        self.node_caches: defaultdict[object, dict[int, set[str]]] = defaultdict(dict)
        """The permitted nodes of each spec, for each version of the settings and the cordons."""
        self._read_operator_changes()
        runs_of = defaultdict(list)
        for run in sorted(session.cluster.runs(), key=lambda run: run.started_unix_s):
            if run.started_unix_s < self.end_unix_s:
                runs_of[run.job].append(run)
        submissions = reversed(self.history.submissions().items())
        self.jobs = {id_: Job(id_, submission, self.settings, runs_of[id_]) for id_, submission in submissions}
        for change in self.successes("(PATCH|DELETE) /v1/jobs/{id}|POST .*/(hold|release)"):
            self.jobs[int(change.request.arguments[0])].apply(change)
        self.runs = [run for job in self.jobs.values() for run in job.runs]
        times = {exchange.sent_unix_s for exchange in self.history.exchanges}
        times.update(unix_s for run in self.runs for unix_s in (run.started_unix_s, end_of(run)))
        for second in {int(unix_s) for unix_s in times if unix_s < self.end_unix_s}:
            times.update(range(second, second + SAMPLED_S))
        self._times = sorted(unix_s for unix_s in times if unix_s < self.end_unix_s)
        self.snapshots = [Snapshot(self, unix_s) for unix_s in self._times]
        """The state after each event, and at the full seconds that follow it."""

    def _read_operator_changes(self) -> None:
        for change in self.successes("(PUT|DELETE) /v1/settings/.*"):
            kind, name = change.request.arguments
            settings = dict(self.settings.at(math.inf))
            settings.pop(f"{kind}/{name}", None)
            if change.request.method == "PUT":
                settings[f"{kind}/{name}"] = _parse_setting(kind, change.request.body)
            self.settings.set(change.sent_unix_s, settings)
        for change in self.successes("POST /v1/nodes/{name}/(cordon|uncordon|drain)"):
            nodes = self.cordoned.at(math.inf)
            update = nodes.difference if change.request.route.endswith("uncordon") else nodes.union
            self.cordoned.set(change.sent_unix_s, update(change.request.arguments))

    def successes(self, route_pattern: str) -> list[Exchange]:
        """Return the successful requests that were sent before the end of the plan."""
        exchanges = self.history.successes(route_pattern)
        return [exchange for exchange in exchanges if exchange.sent_unix_s < self.end_unix_s]

    def before(self, unix_s: float, duration_s: float = START_S) -> list[Snapshot]:
        """Return all states of the period that ends just before a time. A decision can have used any of them."""
        first = max(0, bisect_right(self._times, unix_s - duration_s) - 1)
        return self.snapshots[first : bisect_right(self._times, math.nextafter(unix_s, 0))]

    def is_calm(self, unix_s: float) -> bool:
        outages = self.history.outages
        return not any(outage.start_unix_s <= unix_s <= outage.end_unix_s + FAILOVER_S for outage in outages)

    def calm_starts(self) -> Iterator[tuple[Job, Run]]:
        return ((self.jobs[run.job], run) for run in self.runs if self.is_calm(run.started_unix_s))


class Snapshot:
    """The cluster at one time."""

    def __init__(self, model: Model, unix_s: float) -> None:
        self.model = model
        self.unix_s = unix_s
        self.settings = model.settings.at(unix_s)
        self.preemption = self.settings.get("preemption/default", Preemption())
        self.ranking = self.settings.get("ranking/default", Ranking())
        depends_on_time = any(name.startswith("reservation/") for name in self.settings)
        self._nodes = {} if depends_on_time else model.node_caches[id(self.settings), model.cordoned.at(unix_s)]

    # --- Jobs

    def spec(self, job: Job) -> JobSpec:
        return job.in_current_partition(job.specs.at(self.unix_s), self.settings)

    def partition(self, job: Job) -> Partition:
        return self.settings.get(f"partition/{self.spec(job).queueing.partition}", Partition())

    def expected_s(self, job: Job) -> float:
        return math.inf if job.spec.kind is JobKind.SERVICE else self.spec(job).time_limit_s or self.model.estimate_s

    def tier(self, job: Job) -> int:
        """Return a job's tier, lowered by one if another QOS preempts its own. Longer chains are not modelled."""
        all_qos = (value for value in self.settings.values() if isinstance(value, Qos))
        return self.partition(job).tier - any(job.spec.queueing.qos in qos.preempts for qos in all_qos)

    @cached_property
    def factors(self) -> dict[tuple[str, str], float]:
        """The fair-share factors that the cluster last reported. `fair_share.py` verifies them."""
        reports = self.model.successes("GET /v1/shares") if self.ranking.share_s else []
        rows = [row for report in reports if report.sent_unix_s <= self.unix_s for row in report.document["shares"]]
        return {(row["account"], row["user"]): row["factor"] for row in rows}

    def rank(self, job: Job) -> tuple[int, float]:
        spec = self.spec(job)
        priority = spec.priority + self.settings.get(f"qos/{spec.queueing.qos}", Qos()).priority
        factor = self.factors.get((spec.queueing.account, job.owner), 1.0)
        credit_s = priority * self.ranking.priority_s + factor * self.ranking.share_s
        return -self.tier(job), job.submitted_unix_s - credit_s

    def outranks(self, job: Job, other: Job) -> bool:
        """Return whether a job certainly comes first. Ages are inexact, and factors drift between two reports."""
        order, score = self.waiting.get(job) or self.rank(job)
        margin_s = 0.1 + (0.04 * self.ranking.share_s if job.owner != other.owner else 0)
        return (order, score + margin_s) < (self.waiting.get(other) or self.rank(other))

    # --- Nodes

    @cached_property
    def running(self) -> list[Run]:
        return [run for run in self.model.runs if run.started_unix_s <= self.unix_s < end_of(run)]

    def running_on(self, node: str) -> list[Run]:
        return [run for run in self.running if run.host == node]

    def demand(self, job: Job, node: str) -> Resources:
        return self.model.capacity[node] if job.spec.queueing.exclusive else self.spec(job).request

    def held_by(self, runs: Iterable[Run]) -> Resources:
        return sum((self.demand(self.model.jobs[run.job], run.host) for run in runs), Resources())

    @cached_property
    def free(self) -> dict[str, Resources]:
        return {node: total - self.held_by(self.running_on(node)) for node, total in self.model.capacity.items()}

    def fits(self, job: Job, node: str) -> bool:
        return node in self.nodes(job) and fits(self.demand(job, node), self.free[node])

    def node_obstacles(self, job: Job, node: str) -> Iterator[str]:
        """Yield the reasons why a job could not use a node even if the node were empty."""
        spec = self.spec(job)
        if not fits(spec.request, self.model.capacity[node]):
            yield "its size"
        if node in self.model.cordoned.at(self.unix_s):
            yield "the cordon"
        if not all(constraint.soft or matches(constraint, self.model.labels[node]) for constraint in spec.constraints):
            yield "the constraints of the job and its partition"
        own = self.settings.get(f"reservation/{spec.queueing.reservation}")
        if own is not None and node not in own.nodes:
            yield "its own reservation"
        yield from policy.conflicting_reservations(self.settings, spec, node, self.unix_s, self.model.estimate_s)

    def nodes(self, job: Job) -> set[str]:
        key = id(self.spec(job))
        if key not in self._nodes:
            self._nodes[key] = {node for node in self.model.capacity if not any(self.node_obstacles(job, node))}
        return self._nodes[key]

    # --- Eligibility

    def _is_met(self, dependency: Dependency, index: int) -> bool:
        other = self.model.jobs[dependency.job]
        task = index if dependency.kind is After.CORRESPONDING else dependency.task
        unix_s = self.unix_s - dependency.delay_s
        states = {other.task_state(number, unix_s) for number in other.tasks if task in (None, number)}
        return policy.is_dependency_met(
            dependency.kind,
            started="pending" not in states,
            finished=states.isdisjoint(("pending", "running")),
            succeeded=states == {"succeeded"},
        )

    def conditions(self, job: Job, index: int) -> Iterator[str]:
        """Yield the conditions that a task waits for, named as the kinds of pending reasons."""
        queueing = self.spec(job).queueing
        if job.is_held.at(self.unix_s):
            yield "hold"
        if self.unix_s < queueing.begin_unix_s:
            yield "begin"
        if not self.partition(job).open:
            yield "partition"
        met = [self._is_met(dependency, index) for dependency in queueing.after]
        if met and not (any(met) if queueing.after_any else all(met)):
            yield "dependency"
        if queueing.singleton:
            earlier = (other for other in self.model.jobs.values() if other.submitted_unix_s < job.submitted_unix_s)
            namesakes = (other for other in earlier if (other.owner, other.spec.name) == (job.owner, job.spec.name))
            if any(other.is_active(self.unix_s) for other in namesakes):
                yield "singleton"
        if queueing.reservation:
            own = self.settings.get(f"reservation/{queueing.reservation}")
            if own is None or not own.start_unix_s <= self.unix_s < own.end_unix_s:
                yield "reservation"

    def draws(self, job: Job, index: int) -> list[policy.Draw]:
        """Return a task's draws. The workloads run so briefly that a remaining time limit is nearly the whole one."""
        spec = self.spec(job)
        key = (id(self.settings), id(spec), index == 0)
        if key not in job.limits:
            job.limits[key] = (
                policy.scopes(self.settings, job.owner, spec),
                *policy.draws(self.settings, job.owner, spec, index),
            )
        scopes, *draws = job.limits[key]
        if spec.array and spec.array.throttle:
            draws.append(policy.Draw(f"the throttle of {job}", 1, spec.array.throttle))
        for name, scope in scopes.items():
            core_s = spec.request.cpu_milli / 1000 * self.expected_s(job)
            if scope.run_minutes_max:
                draws.append(policy.Draw(f"run time of {name}", core_s, 60 * scope.run_minutes_max["cpu"]))
            if scope.minutes_max:
                left_s = 60 * scope.minutes_max["cpu"] - self._spent_core_s(job.owner)
                draws.append(policy.Draw(f"budget of {name}", core_s, left_s))
            is_too_large = spec.request.cpu_milli * job.node_count > 1000 * scope.job_resources_max.get("cpu", math.inf)
            if is_too_large or self.expected_s(job) > (scope.job_time_max_s or math.inf):
                draws.append(policy.Draw(f"oversized jobs of {name}", 1, 0))
        return draws

    def _spent_core_s(self, owner: str) -> float:
        runs = (run for job in self.model.jobs.values() if job.owner == owner for run in job.runs)
        finished = (run for run in runs if end_of(run) <= self.unix_s)
        return sum(self.held_by([run]).cpu_milli / 1000 * (end_of(run) - run.started_unix_s) for run in finished)

    def used_by(self, runs: Iterable[Run]) -> Counter[str]:
        return policy.total(draw for run in runs for draw in self.draws(self.model.jobs[run.job], run.index))

    @cached_property
    def _used(self) -> Counter[str]:
        return self.used_by(self.running)

    def is_at_limit(self, job: Job) -> bool:
        own = [draw for index in range(job.node_count) for draw in self.draws(job, index)]
        used = {limit: amount + self._used[limit] for limit, amount in policy.total(own).items()}
        return any(policy.limit_errors(own, used))

    @cached_property
    def waiting(self) -> dict[Job, tuple[int, float]]:
        """The rank of each job that waits only for capacity or for a limit."""
        ranks = {}
        for job in self.model.jobs.values():
            if not job.submitted_unix_s <= self.unix_s < min(job.cancelled_unix_s, job.last_start_unix_s):
                continue
            pending = (index for index in job.tasks if job.task_state(index, self.unix_s) == "pending")
            is_ready = any(not any(self.conditions(job, index)) for index in pending)
            if is_ready and len(self.nodes(job)) >= job.node_count:
                ranks[job] = self.rank(job)
        return ranks

    @cached_property
    def queue(self) -> list[Job]:
        """The eligible jobs, the best-ranked first."""
        return sorted((job for job in self.waiting if not self.is_at_limit(job)), key=self.waiting.get)

    def rivals(self, job: Job, nodes: set[str]) -> list[Job]:
        """Return the eligible jobs that could use one of some nodes and may be ahead of a job."""
        others = (other for other in self.queue if other is not job and not self.outranks(job, other))
        return [other for other in others if nodes & self.nodes(other)]

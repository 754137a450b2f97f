"""Forecast the effect of changes by running a snapshot of a live cluster in virtual time, with and without them.

The snapshot is converted to ledger rows. Each node runs a complete scheduler state machine (`sim.agents.machines`) that
is restored from those rows, as after a restart of all agents. Ranking, placement, rejections and rescheduling are
therefore decided by the agents' real code.

The forecast makes these assumptions:

- Batch tasks run until their time limits. Tasks without a limit run for the duration that the agents plan with.
- Services run forever.
- A removed node loses its running tasks, but it continues to act as the home of its jobs.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Any, NamedTuple

import msgspec

from scheduler import SchedulerConfig
from scheduler.core.records import ALLOCATIONS, JOBS, META, SETTINGS, TASKS, USAGE, AllocationRecord
from scheduler.executor.draining import DRAIN_KEY, DrainRecord
from scheduler.home.lifecycle import LIVE, phase_of
from scheduler.home.usage import DAY_S, UsageTotals
from scheduler.model.allocated import member_spec
from scheduler.model.codec import encode
from scheduler.model.config import PLACEMENT_POLICIES, expected_run_s
from scheduler.model.errors import SchedulerError
from scheduler.model.events import Drain, Event, MessagesReceived, SubmitJob
from scheduler.model.job import JobKind, JobSpec, State
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.messages import BATCH_MAX, Gone
from scheduler.model.ranges import ranges_contain
from scheduler.model.report import RANGES
from scheduler.model.resources import WHOLE, Resources
from scheduler.model.settings import AnySetting, SettingEntry
from scheduler.model.task import Allocation, AllocationId, Result, TaskRecord
from scheduler.snapshot import JobCopy, NodeSnapshot
from sim.agents.machines import QUIET_S, Host, Links, Machines, quiet_config
from sim.errors import BadValue
from sim.planning.cluster import NodeType
from sim.planning.live_snapshot import Live
from sim.replay.policies import placement_config
from sim.replay.watching import requests_stop

HORIZON_S = 7 * 86_400.0
SETTLED_S = 60.0
STEP_S = 600.0
NEW_JOBS_MAX = 1_000
LEFT_GRACE_S = 30.0
MESSAGE_BYTES = 1 << 20

Watch = Callable[[float, float], bool | None]
_encode = msgspec.msgpack.Encoder().encode


class Addition(NamedTuple):
    number: int
    type: NodeType


@dataclass(frozen=True, slots=True)
class Changes:
    """The changes to simulate.

    `drain` maps each node to the deadline for its batch tasks, or to None to let them finish.
    """

    drain: Mapping[str, float | None] = field(default_factory=dict)
    remove: Sequence[str] = ()
    add: Sequence[Addition] = ()
    cpu_ratio: float | None = None
    memory_ratio: float | None = None
    jobs: Sequence[JobSpec] = ()
    owner: str = "what-if"
    placement: str = ""
    """The placement policy of all nodes. If the snapshot names the same `module:function`, both forecasts use it."""
    settings: Mapping[str, AnySetting] = field(default_factory=dict)
    """The settings to add or replace, by name."""
    config: Mapping[str, Any] = field(default_factory=dict)
    """The fields of `SchedulerConfig` to replace on all nodes."""


class Wait(NamedTuple):
    """The forecast for a job with pending tasks.

    `first_s` and `last_s` are the seconds until the first and last of those tasks start, or None if that is beyond the
    forecast.
    """

    job: int
    name: str
    owner: str
    waiting: int
    started: int
    first_s: float | None
    last_s: float | None
    nodes: tuple[str, ...]


class Moved(NamedTuple):
    """A running task that is displaced from node `was`.

    `now` is its new node, or "" if it does not restart within the horizon. `lost` is true if the task fails instead of
    restarting.
    """

    task: str
    name: str
    owner: str
    was: str
    now: str
    in_s: float | None
    lost: bool


class CommittedLoad(NamedTuple):
    """The committed fractions of a node's allocatable resources, after the changes have settled and averaged over the
    forecast.
    """

    node: str
    cpu: float
    memory: float
    cpu_mean: float
    memory_mean: float
    tasks: int


class Future(NamedTuple):
    """The forecast for a cluster over `until_s` seconds, which is also the period of all averages.

    If `until_s` is the horizon, tasks that have not started may still start later.
    """

    waits: list[Wait]
    new_jobs: list[Wait]
    refused: list[str]
    moved: list[Moved]
    loads: list[CommittedLoad]
    until_s: float
    complete: bool


class Comparison(NamedTuple):
    """The forecasts without (`now`) and with (`then`) the changes, over the same period."""

    now: Future
    then: Future


def what_if(live: Live, changes: Changes, horizon_s: float = HORIZON_S, watch: Watch | None = None) -> Comparison:
    """Forecast the cluster with and without `changes`.

    `watch(virtual time, horizon)` is called periodically, and the forecast stops if it returns False. Raises BadValue
    for invalid changes.
    """
    check_changes(live, changes)
    if not 60 <= horizon_s <= 366 * 86_400:
        raise BadValue("horizon", horizon_s, "Use a number of seconds between one minute and one year.")
    baseline = _Forecast(live, _baseline_changes(live, changes))
    changed = _Forecast(live, changes)
    baseline.begin()
    changed.begin()
    # The forecasts advance together, so that an interrupted comparison also covers one period.
    unsettled = [forecast for forecast in (baseline, changed) if not forecast.is_settled()]
    now_s = SETTLED_S
    while unsettled and now_s < horizon_s:
        now_s = min(now_s + STEP_S, horizon_s)
        baseline.kernel.run_until(now_s)
        changed.kernel.run_until(now_s)
        if watch is not None and requests_stop(watch(now_s, horizon_s)):
            return Comparison(baseline.future(baseline not in unsettled), changed.future(changed not in unsettled))
        unsettled = [forecast for forecast in unsettled if not forecast.is_settled()]
    return Comparison(baseline.future(complete=True), changed.future(complete=True))


def _baseline_changes(live: Live, changes: Changes) -> Changes:
    """Return no changes, apart from the code of the policy that the cluster already uses."""
    if _policies_of(live) == {changes.placement}:
        return Changes(placement=changes.placement)
    return Changes()


def _policies_of(live: Live) -> set[str]:
    return {node.rules.policy for node in live.nodes if node.rules is not None}


def list_assumptions(live: Live, changes: Changes) -> Iterator[str]:
    """Yield the assumptions that the forecast makes, for display."""
    specs = [job.record.spec for _, job in live.jobs()] + list(changes.jobs)
    batch = [spec for spec in specs if spec.kind is not JobKind.SERVICE]
    unlimited = sum(spec.time_limit_s is None for spec in batch)
    if batch:
        if unlimited:
            unlimited_note = f"; {unlimited} of {len(batch)} jobs have no limit and run for the nodes' default estimate"
        else:
            unlimited_note = ""
        yield f"batch tasks run until their time limits{unlimited_note}"
    placed = (task.node for _, job in live.jobs() for _, task in job.tasks if phase_of(task) in LIVE)
    if silent := [node for node in placed if node in live.missing]:
        names = ", ".join(sorted(set(silent)))
        yield f"the tasks on {names}, which did not respond, stop running and count as waiting ({len(silent)} in all)"
    owners = {job.record.owner for _, job in live.jobs()} | {user for node in live.nodes for _, user, _ in node.charges}
    if changes.jobs:
        if changes.owner in owners:
            new_user_note = ""
        else:
            new_user_note = ", a new user who ranks ahead of users with past usage"
        yield f"the new jobs belong to {changes.owner!r}{new_user_note}"
    for policy in sorted(_policies_of(live) - {*PLACEMENT_POLICIES, _baseline_changes(live, changes).placement}):
        yield f"best-fit replaces the placement policy {policy}, because a snapshot never loads code (see --placement)"
    for _, kind in changes.add:
        if kind.speed != 1 or kind.model or kind.models or kind.slices or kind.gpu_memory:
            yield f"the speed and the GPU models and sizes of node type {kind.name} are ignored"


def check_changes(live: Live, changes: Changes) -> None:
    """Raise BadValue if a change cannot be applied to this cluster."""
    node_names = [node.node for node in live.nodes]
    if not node_names:
        raise BadValue("snapshot", "a cluster without nodes", "The snapshot must contain at least one reachable node.")
    for option, names in (("drain", changes.drain), ("remove", changes.remove)):
        for name in names:
            if name not in node_names:
                raise BadValue(option, name, f"Use one of {', '.join(sorted(node_names)[:20])}.")
    both = set(changes.drain) & set(changes.remove)
    if both:
        raise BadValue("drain", min(both), "A node cannot be both drained and removed.")
    for name, ratio in (("cpu ratio", changes.cpu_ratio), ("memory ratio", changes.memory_ratio)):
        if ratio is not None and not 0.001 <= ratio <= 100:
            raise BadValue(name, ratio, "Use a value from 0.001 to 100.")
    added = sum(addition.number for addition in changes.add)
    if added + len(node_names) > NODE_NUMBER_MAX:
        raise BadValue(
            "add",
            added,
            f"A cluster can have at most {NODE_NUMBER_MAX} nodes, and this one already has {len(node_names)}.",
        )
    if len(changes.jobs) > NEW_JOBS_MAX:
        raise BadValue("job", f"a list of {len(changes.jobs)} jobs", f"Add at most {NEW_JOBS_MAX} jobs.")


def added_nodes(live: Live, changes: Changes) -> Iterator[NodeSnapshot]:
    """Yield an idle node for each addition. It has the rules of the node that it copies, or of the first node."""
    existing = {node.node: node for node in live.nodes}
    names = set(existing)
    for number, kind in changes.add:
        model = existing.get(kind.name, live.nodes[0])
        assert model.report is not None
        gpus = (("gpu", kind.gpus),) if kind.gpus else ()
        extra = _without_whole(model.report.allocatable).extra if kind.name in existing else gpus
        capacity = Resources(kind.cpu_milli, kind.memory_bytes, extra)
        labels = tuple(sorted(kind.labels.items()))
        for index in range(1, number + 1):
            name = f"{kind.name}-new-{index}"
            while name in names:
                name += "x"
            names.add(name)
            report = msgspec.structs.replace(model.report, node=name, allocatable=capacity, labels=labels)
            yield NodeSnapshot(name, model.unix_s, report=report, rules=model.rules, settings=model.settings)


class _Forecast(Machines):
    def __init__(self, live: Live, changes: Changes) -> None:
        self.unix_began_s = live.taken_unix_s
        self._live = live
        self._changes = changes
        self._placement = placement_config(changes.placement) if changes.placement else None
        self._nodes = {node.node: node for node in live.nodes}
        self._jobs = {job.record.id: (home, job) for home, job in live.jobs()}
        self._placed: dict[tuple[int, int], list[tuple[float, str]]] = {}
        self._ran: dict[tuple[int, int], str] = {}
        self._attempts: dict[tuple[int, int], int] = {}
        self._ended: set[tuple[int, int]] = set()
        self._new: list[tuple[int, JobSpec]] = []
        self._refused: list[str] = []
        hosts = [*map(self._host, live.nodes), *self._added()]
        for host in hosts:  # Simulated hosts run only single tasks, so they must not offer ranges.
            host.labels = tuple((name, value) for name, value in host.labels if name != RANGES)
        listeners = {home for home, _ in live.jobs()} | {host.name for host in hosts[:3]}
        super().__init__(hosts, sorted(listeners), Links(gossip_s=0.0))
        self._remaining = self._rebuild()
        self._loads = {host.name: _LoadMeter(host) for host in hosts}

    # --- Building hosts from the snapshot and the changes

    def _host(self, node: NodeSnapshot) -> Host:
        report = node.report
        assert report is not None
        is_removed = node.node in self._changes.remove
        capacity = Resources() if is_removed else _without_whole(report.allocatable)
        host = Host(node.node, report.number, capacity, report.labels, self._config(node))
        accepting = report.accepting and not is_removed
        host.disk[META][DRAIN_KEY] = _encode(DrainRecord(accepting, report.draining, None))
        self._common_rows(host, node)
        return host

    def _config(self, node: NodeSnapshot) -> SchedulerConfig:
        rules = node.rules
        assert rules is not None
        values = msgspec.structs.asdict(rules) | dict(self._changes.config)
        if self._placement is not None:
            values.update(policy=self._placement.policy, score_function=self._placement.score_function)
        for name in ("cpu", "memory"):
            ratio = getattr(self._changes, f"{name}_ratio")
            if ratio is not None:
                values[f"{name}_ratio_permille"] = round(ratio * 1000)
        return quiet_config(**values, left_grace_s=LEFT_GRACE_S, lost_grace_s=LEFT_GRACE_S)

    def _common_rows(self, host: Host, node: NodeSnapshot) -> None:
        for name, value in {**dict(node.settings), **self._changes.settings}.items():
            host.disk[SETTINGS][name] = _encode(SettingEntry(name, 1, 1, value))
        today = int(self._live.taken_unix_s // DAY_S)
        for account, user, charge_s in node.charges:
            host.disk[USAGE][f"{today}/{account}/{user}"] = _encode(UsageTotals(charged_ms=round(charge_s * 1000)))

    def _added(self) -> list[Host]:
        numbers = (number for number in range(1, NODE_NUMBER_MAX + 1) if number not in self._numbers())
        hosts = []
        for node in added_nodes(self._live, self._changes):
            assert node.report is not None
            host = Host(node.node, next(numbers), node.report.allocatable, node.report.labels, self._config(node))
            self._common_rows(host, node)
            hosts.append(host)
        return hosts

    def _numbers(self) -> set[int]:
        return {node.report.number for node in self._live.nodes if node.report is not None}

    # --- Rebuilding the ledgers

    def _rebuild(self) -> dict[AllocationId, float]:
        """Write the ledger rows of all homes and nodes, and return the remaining run time of each container."""
        ends = {held.id: held.ends_in_s for node in self._live.nodes for held in node.held}
        remaining: dict[AllocationId, float] = {}
        for home, job in self._jobs.values():
            disk = self.hosts[home].disk
            record = job.record
            disk[JOBS][str(record.id)] = _encode(record)
            for state, first, last in job.ended:
                for index in record.spec.indices():
                    if first <= index <= last:
                        disk[TASKS][f"{record.id}.{index}"] = _encode(TaskRecord(State(state), attempt=1))
            nodes = tuple(task.node for _, task in job.tasks) if record.spec.gang is not None else ()
            tasks = dict(job.tasks)
            for index, task in job.tasks:
                disk[TASKS][f"{record.id}.{index}"] = _encode(self._task(task))
                id_ = AllocationId(record.id, index, task.attempt)
                if not self._is_running(task):
                    continue
                self._ran[record.id, index] = task.node
                self._attempts[record.id, index] = task.attempt
                if task.node in self._changes.remove:
                    continue
                config = self.hosts[task.node].config
                left_s = ends.get(str(id_))
                remaining[id_] = expected_run_s(record.spec, config) if left_s is None else max(1.0, left_s)
                spec = record.spec
                if task.layout:
                    layout = tasks.get(spec.element_of(index), task).layout
                    nodes = tuple(share.node for share in layout)
                    spec = member_spec(spec, task.layout[0], layout)
                self._add_allocation(
                    home, record.owner, id_, spec=spec, node=task.node, left_s=remaining[id_], nodes=nodes
                )
        return remaining

    def _is_running(self, task: TaskRecord) -> bool:
        return phase_of(task) in LIVE and task.admitted and task.node in self._nodes

    def _task(self, task: TaskRecord) -> TaskRecord:
        # A snapshot omits earlier attempts, so one that was lost with its node cannot be reinstated.
        task = msgspec.structs.replace(task, tries_before_loss=None)
        if self._is_running(task) or phase_of(task) not in LIVE:
            return msgspec.structs.replace(task, boot_epoch=1, leaving="")
        # The task's admission is unconfirmed, or its node is missing from the snapshot.
        return msgspec.structs.replace(task, state=State.PENDING, node="", admitted=False, leaving="")

    def _add_allocation(
        self, home: str, owner: str, id_: AllocationId, spec: JobSpec, node: str, left_s: float, nodes: tuple[str, ...]
    ) -> None:
        """Record a running allocation on its node.

        Its time limit is set to the remaining time, so that plans use that time.
        """
        host = self.hosts[node]
        limit_s = None if left_s == inf else left_s
        allocation = Allocation(id_, home, owner, msgspec.structs.replace(spec, time_limit_s=limit_s), nodes)
        host.disk[ALLOCATIONS][str(id_)] = _encode(AllocationRecord(allocation))
        host.running[id_] = None

    # --- Running the forecast

    def begin(self) -> None:
        """Start the agents, apply the changes, and run until `SETTLED_S`."""
        self.start_all()
        for id_, left_s in self._remaining.items():
            if left_s < inf:
                host = self.hosts[self._ran[id_.job, id_.index]]
                self.kernel.after(left_s, self._end, host, id_, Result(exit_code=0))
        self._notify_removed_nodes()
        for name, deadline_s in self._changes.drain.items():
            self.post(self.hosts[name], Drain(deadline_s, self.unix_began_s))
        self._submit()
        self.kernel.run_until(SETTLED_S)
        for loads in self._loads.values():
            loads.settle(self.kernel.now)

    def _notify_removed_nodes(self) -> None:
        """Notify each removed node that its own tasks on itself are gone.

        Other nodes exchange task states with a restarted home immediately, but a home checks its own node only later.
        """
        for name in self._changes.remove:
            ran = (key for key, node in self._ran.items() if node == name and self._jobs[key[0]][0] == name)
            ids = tuple(AllocationId(*key, self._attempts[key]) for key in ran)
            batches = [ids[start : start + BATCH_MAX] for start in range(0, len(ids), BATCH_MAX)]
            for message in encode([Gone(batch) for batch in batches], MESSAGE_BYTES):
                self.post(self.hosts[name], MessagesReceived(name, message))

    def _submit(self) -> None:
        home = next((host for host in self.hosts.values() if host.name not in self._changes.remove), None)
        if not self._changes.jobs:
            return
        if home is None:
            raise BadValue(
                "remove", ", ".join(self._changes.remove), "At least one node must remain to accept the new jobs."
            )
        self.listen(home)
        self.kernel.run_until(self.kernel.now)  # Without the other nodes' reports, the home would choose itself.
        for spec in self._changes.jobs:
            try:
                self.post(home, SubmitJob(self._changes.owner, spec, self.unix_began_s + self.kernel.now))
            except SchedulerError as error:
                self._refused.append(f"{spec.name}: {error}")

    def on_response(self, response: object, event: Event) -> None:
        if isinstance(event, SubmitJob) and isinstance(response, int):
            self._new.append((response, event.spec))

    def is_settled(self) -> bool:
        """Return whether no task is pending, or no running task will ever release resources."""
        has_pending_tasks = any(host.agent is not None and any(_waits(host)) for host in self.hosts.values())
        if not has_pending_tasks:
            return True
        any_task_will_end = any(spec_ends for host in self.hosts.values() for spec_ends in self._will_end(host))
        return not any_task_will_end and self.kernel.now >= 2 * QUIET_S

    def _will_end(self, host: Host) -> Iterable[bool]:
        for id_ in host.running:
            if id_ in self._remaining:
                yield self._remaining[id_] < inf
            else:
                yield self._placed_spec(id_).kind is not JobKind.SERVICE

    def _placed_spec(self, id_: AllocationId) -> JobSpec:
        if id_.job in self._jobs:
            _, job = self._jobs[id_.job]
            return job.record.spec
        return dict(self._new)[id_.job]

    # --- Containers

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        self._placed.setdefault((id_.job, id_.index), []).append((self.kernel.now, host.name))
        self._loads[host.name].add(self.kernel.now, spec.request, sign=1)
        return expected_run_s(spec, host.config)

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        spec = self._placed_spec(id_)
        self._loads[host.name].add(self.kernel.now, spec.request, sign=-1)
        if result.exit_code == 0:
            self._ended.add((id_.job, id_.index))

    def start(self, host: Host) -> None:
        """Start a host's agent, and add its running containers to the host's load."""
        super().start(host)
        for id_ in host.running:
            self._loads[host.name].add(self.kernel.now, self._placed_spec(id_).request, sign=1)

    # --- Results

    def future(self, complete: bool) -> Future:
        records = sorted((job.record for _, job in self._jobs.values()), key=lambda record: record.submitted_unix_s)
        waits = [self._wait(record.id, record.owner, record.spec) for record in records]
        waits = [wait for wait in waits if wait.waiting]
        new = [self._wait(job, self._changes.owner, spec) for job, spec in self._new]
        now_s = self.kernel.now
        loads = [self._loads[name].summary(now_s) for name in self.hosts if name not in self._changes.remove]
        return Future(
            waits=waits,
            new_jobs=new,
            refused=self._refused,
            moved=self._moved(),
            loads=loads,
            until_s=now_s,
            complete=complete,
        )

    def _wait(self, job: int, owner: str, spec: JobSpec) -> Wait:
        copy = self._jobs[job][1] if job in self._jobs else None
        waiting = [index for index in spec.indices() if copy is None or self._was_pending(copy, index)]
        starts = sorted(self._placed[job, index][0] for index in waiting if (job, index) in self._placed)
        last_s = starts[-1][0] if starts and len(starts) == len(waiting) else None
        nodes = tuple(dict.fromkeys(name for _, name in starts))
        first_s = starts[0][0] if starts else None
        return Wait(
            job=job,
            name=spec.name,
            owner=owner,
            waiting=len(waiting),
            started=len(starts),
            first_s=first_s,
            last_s=last_s,
            nodes=nodes,
        )

    def _was_pending(self, job: JobCopy, index: int) -> bool:
        cancelled = job.record.cancelled_tasks
        if any(first <= index <= last for _, first, last in job.ended):
            return False
        if cancelled and ranges_contain(cancelled, job.record.spec.indices().index(index)):
            return False
        return (job.record.id, index) not in self._ran

    def _moved(self) -> list[Moved]:
        moves = []
        for (job, index), old_node in sorted(self._ran.items()):
            starts = self._placed.get((job, index), [])
            host = self.hosts[old_node]
            stays = any(id_.job == job and id_.index == index for id_ in host.running)
            if not starts and (stays or (job, index) in self._ended):
                continue
            record = self._jobs[job][1].record
            in_s, new_node = starts[0] if starts else (None, "")
            lost = not starts and record.spec.on_lost == "fail"
            moves.append(
                Moved(
                    task=f"{job}.{index}",
                    name=record.spec.name,
                    owner=record.owner,
                    was=old_node,
                    now=new_node,
                    in_s=in_s,
                    lost=lost,
                )
            )
        return moves


class _LoadMeter:
    """Integrates the committed resources of a node over time."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._held = Resources()
        self._tasks = 0
        self._cpu_area = self._memory_area = self._now_s = 0.0
        self._settled: tuple[Resources, int] = (Resources(), 0)

    def add(self, now_s: float, request: Resources, sign: int) -> None:
        self._advance_to(now_s)
        self._held = self._held + request * sign
        self._tasks += sign

    def settle(self, now_s: float) -> None:
        """Record the current load as the state after the changes have taken effect."""
        self._advance_to(now_s)
        self._settled = self._held, self._tasks

    def summary(self, now_s: float) -> CommittedLoad:
        self._advance_to(now_s)
        capacity = self._host.capacity
        (held, tasks) = self._settled
        cpu = max(1, capacity.cpu_milli)
        memory = max(1, capacity.memory_bytes)
        span_s = now_s or 1.0
        means = self._cpu_area / span_s / cpu, self._memory_area / span_s / memory
        return CommittedLoad(self._host.name, held.cpu_milli / cpu, held.memory_bytes / memory, *means, tasks)

    def _advance_to(self, now_s: float) -> None:
        self._cpu_area += (now_s - self._now_s) * self._held.cpu_milli
        self._memory_area += (now_s - self._now_s) * self._held.memory_bytes
        self._now_s = now_s


def _waits(host: Host) -> Iterable[bool]:
    assert host.agent is not None
    return (job.counts[State.PENDING] > 0 for job in host.agent.jobs())


def _without_whole(amount: Resources) -> Resources:
    whole = dict(WHOLE.extra)
    return msgspec.structs.replace(amount, extra=tuple((name, n) for name, n in amount.extra if name not in whole))

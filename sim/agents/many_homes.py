"""Replay a batch trace through complete scheduler state machines, with several homes sharing one queue.

Every node runs a real state machine. Nodes have one processor each, or they come from a cluster with its settings.
Jobs, including gangs, are submitted to a few homes in round-robin order. Messages take a millisecond and can be lost,
and gossip is delayed. The queue leader can be killed repeatedly, and hosts can fail. Containers are virtual, and disks
never fail.

The resulting start times can be compared with those of the central planner in `sim.replay`, whose view is never stale.
A job that is interrupted restarts, and its last start counts. The time for which it is frozen counts as waiting.

Unlike a fault simulation (`sim.faults.world`), this has no invariant checkers and no partial commits, because a
simulated year involves about a million messages.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, islice
from math import inf

import msgspec

from scheduler import SchedulerConfig
from scheduler.core.records import SETTINGS
from scheduler.home.meters import INTERVAL_S
from scheduler.model.errors import InvalidSpec, OperationNotAllowed, OwnerOverloaded
from scheduler.model.events import Event, MemberDown, MemberFailed, MemberUp, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.resources import Resources
from scheduler.model.settings import AnySetting, Reservation, SettingEntry
from scheduler.model.task import AllocationId, Result
from scheduler.placement.requirements import FREEZE, LIMITS
from scheduler.settings.job_policy import can_requeue
from sim.agents.gossip import AgentGossip
from sim.agents.machines import QUIET_S, STOPPED, Host, Links, Machines, quiet_config
from sim.errors import BadValue
from sim.replay.job_resolver import NOT_REQUEUED, JobResolver, Rules
from sim.replay.job_shapes import Host as Node
from sim.replay.jobs import RunInterval, Schedule, StartTimes, Watch
from sim.replay.outages import Outage
from sim.replay.watching import requests_stop
from sim.replay.workload import Details, Workload

ATTEMPTS_MAX = 100
"""A limit high enough that no job is abandoned because of host failures."""
TRACE_START_S = 10.0
"""The delay before the trace starts, in which the agents discover each other."""
FASTER_MAX = 1_000_000
EXTRA_HOURS_MAX = 10_000
"""The most hours of trace time for which a replay continues after the last submission."""
IDLE_HALF_LIVES = 8
"""After an idle time of this many half-lives, the decay of budgets is assumed to start no further job."""
ONE_USER = Details("user")
POLICIES = ("easy", "fcfs", "conservative")
HA_HOSTS_MIN = 3
LEADERS = 3
"""The number of lowest-numbered live nodes that receive gossip: the queue leader and its successors."""


class Interrupted(Exception):
    """The `watch` callback stopped the replay."""


@dataclass(frozen=True, slots=True)
class ManyHomesConfig(Links):
    """The configuration of a replay with complete agents."""

    nodes: int = 100
    homes: int = 5
    """The number of nodes that receive submissions. Other nodes are used while all homes are down."""
    home_first: int = 11
    """The node number of the first home."""
    faster: float = 1.0
    """The factor by which trace times are divided. The state machines' own intervals are not scaled."""
    kill_every: int = 0
    """The number of submissions after which the leader's agent is killed, or 0 for never."""
    notice_s: float = 1.0
    """The time until other nodes detect a killed agent or a failed host."""
    down_s: float = 6.0
    """The time until a killed agent restarts."""
    queue_policy: str = "easy"
    outages: tuple[Outage, ...] = ()
    """Host outages, in trace time."""
    failover_s: float = 3.0
    """The time until another host takes over a failed home's jobs. Clusters of fewer than three hosts have no
    failover."""
    real_gossip: bool = False
    """Whether all nodes run real gossip, in which case `gossip_s` and `notice_s` do not affect membership."""
    cluster: tuple[Node, ...] = ()
    """The nodes to use instead of `nodes` single-processor nodes."""
    settings: Sequence[tuple[str, AnySetting]] = ()
    details: Callable[[int], Details] = lambda _job: ONE_USER
    """Returns the owner and resource requests of a job."""
    config: SchedulerConfig = field(default_factory=SchedulerConfig)
    """The agents' placement policy and number of reservations."""
    begin_unix_s: float = 0.0
    """The time at which the trace begins, or 0 if it has relative times."""
    speeds: Mapping[str, float] = field(default_factory=dict)
    """The speed of each node that differs from that in the trace."""


class ManyHomes(Machines):
    def __init__(self, workload: Workload, setting: ManyHomesConfig, watch: Watch | None = None) -> None:
        self._watch = watch
        self.workload = workload
        self.setting = setting
        self.starts: list[float | None] = [None] * len(workload)
        self.ran: list[RunInterval] = []
        self._begun_s: dict[AllocationId, float] = {}
        self.unix_began_s = setting.begin_unix_s - TRACE_START_S if setting.begin_unix_s else 0.0
        config = _config(setting)
        nodes = setting.cluster or [Node(f"n{number}", 1) for number in range(1, setting.nodes + 1)]
        hosts = [
            Host(node.name, number, node.capacity, _labels(node), config=config) for number, node in enumerate(nodes, 1)
        ]
        first = setting.home_first
        homes = [host.name for host in hosts[first - 1 : first - 1 + setting.homes]]
        # Only homes and potential leaders need gossip.
        listeners = dict.fromkeys([*homes, *(host.name for host in hosts[:LEADERS])])
        super().__init__(hosts, list(listeners), setting)
        self._install_settings()
        self._real_gossip = AgentGossip(self) if setting.real_gossip else None
        self._homes = [self.hosts[name] for name in homes]
        if setting.cluster:  # Fair share and budgets need current usage.
            for home in self._homes:
                home.config = replace(config, usage_interval_s=INTERVAL_S)
        self._used_homes = set(homes)
        self._specs: dict[int, JobSpec] = {}
        self._members: dict[int, dict[int, tuple[Host, AllocationId]]] = {}
        """The tasks of each job that have started and were not interrupted, by index."""
        self._frozen_s: dict[AllocationId, float] = {}
        self.first_starts: dict[int, float] = {}
        self.speeds: dict[int, float] = {}
        self.preempted: Counter[int] = Counter()
        self._numbers: dict[int, int] = {}
        self.refused: dict[int, str] = {}
        """The reason for each job that is not expected to run."""
        self._failed: dict[str, Resources] = {}
        """The capacity of each host that is down."""

    def _install_settings(self) -> None:
        """Write the cluster's settings to every host's disk before the agents start."""
        entries = [SettingEntry(name, 1, 1, value) for name, value in self.setting.settings]
        for host in self.hosts.values():
            host.disk[SETTINGS] |= {entry.name: msgspec.msgpack.encode(entry) for entry in entries}
        nodes = self.setting.cluster or [Node("n", 1)] * self.setting.nodes
        rules = Rules(self.setting.details, self.setting.settings, begin_unix_s=self.unix_began_s)
        self._resolver = JobResolver(nodes, rules)

    @property
    def starts_s(self) -> list[float | None]:
        """The start time of each job's last task, relative to the start of the trace, or None if it never started."""
        return [None if at_s is None else at_s - TRACE_START_S for at_s in self.starts]

    def run(self) -> None:
        """Submit the whole workload, and run until every accepted job has started."""
        self.start_all()
        self.kernel.at(TRACE_START_S + self.workload.submit_s[0] / self.setting.faster, self._submit, 0)
        nodes = list(self.hosts.values())
        for outage in self.setting.outages:
            down_s = TRACE_START_S + outage.down_s / self.setting.faster
            up_s = TRACE_START_S + outage.up_s / self.setting.faster
            self.kernel.at(down_s, self._fail, nodes[outage.node])
            if up_s < inf:
                self.kernel.at(up_s, self._repair, nodes[outage.node])
        end_s = TRACE_START_S + self.workload.submit_s[-1] / self.setting.faster
        self.kernel.run_until(end_s + TRACE_START_S)
        last_outage_s = max(
            [TRACE_START_S + outage.down_s / self.setting.faster for outage in self.setting.outages], default=0.0
        )
        busy_until_s = max(end_s, last_outage_s, self._last_release_s())
        idle_max_s = IDLE_HALF_LIVES * self._resolver.policy.settings.ranking.half_life_s
        for _ in range(EXTRA_HOURS_MAX):
            if any(host.running for host in nodes):
                busy_until_s = max(busy_until_s, self.kernel.now)
            is_settled = not self._has_waiting_jobs() and self.kernel.now > last_outage_s
            if is_settled or self.kernel.now > busy_until_s + idle_max_s:
                return
            self._report_progress(len(self.workload))
            self.kernel.run_until(self.kernel.now + 3600 / self.setting.faster + 1)

    def _last_release_s(self) -> float:
        """Return the last time at which a host returns or a reservation ends."""
        reservations = self._resolver.policy.settings.of_kind(Reservation)
        times_s = [reservation.end_unix_s - self.unix_began_s for _, reservation in reservations]
        times_s += [outage.up_s / self.setting.faster for outage in self.setting.outages if outage.up_s < inf]
        return max(times_s, default=0.0)

    def _has_waiting_jobs(self) -> bool:
        if self._frozen_s:
            return True
        return any(start_s is None and job not in self.refused for job, start_s in enumerate(self.starts))

    # --- Clients

    def _submit(self, job: int) -> None:
        work = self.workload
        faster = self.setting.faster
        while True:
            self._submit_one(job)
            if self.setting.kill_every and (job + 1) % self.setting.kill_every == 0:
                self._kill_leader()
            job += 1
            if job == len(work):
                return
            due_s = TRACE_START_S + work.submit_s[job] / faster
            if due_s > self.kernel.now:
                self.kernel.at(due_s, self._submit, job)
                return

    def _report_progress(self, submitted: int) -> None:
        """Call `watch` for each submission and for each hour after the last. Raises Interrupted if it returns False."""
        if self._watch is not None and requests_stop(self._watch(submitted, self.kernel.now)):
            raise Interrupted

    def _submit_one(self, job: int) -> None:
        self._report_progress(job)
        work = self.workload
        faster = self.setting.faster
        home = next((home for home in self._submission_order(job) if home.agent is not None), None)
        if home is None:
            self.kernel.after(self.setting.notice_s, self._submit_one, job)
            return
        self._subscribe(home)
        self._used_homes.add(home.name)
        details = self.setting.details(job)
        request = work.needs[job], work.estimate_s[job] / faster, details
        resolved = self._resolver.resolve(self.kernel.now, *request)
        if isinstance(resolved, str):  # The agents still decide. They can also accept a job and never start it.
            self.refused[job] = resolved
        spec = self._resolver.shapes.job(*request)
        if spec is None or details.refusal:
            return
        spec = self._resolver.without_overrun(details.user, spec)
        spec = self._specs[job] = msgspec.structs.replace(spec, name=f"j{job}", attempts_max=ATTEMPTS_MAX)
        try:
            self.post(home, SubmitJob(details.user, spec, self.unix_s))
        except (InvalidSpec, OperationNotAllowed, OwnerOverloaded) as error:
            self.refused[job] = str(error)

    def _submission_order(self, job: int) -> Iterator[Host]:
        """Return the nodes in the order in which a client tries them: the homes in round-robin order, then all
        others.
        """
        offset = job % len(self._homes)
        return chain(self._homes[offset:], self._homes[:offset], self.hosts.values())

    # --- Agent and host failures

    def _kill_leader(self) -> None:
        leader = next(host for host in self.hosts.values() if host.agent is not None)
        self.stop_agent(leader)
        self._subscribe_next_leaders()
        self.figures["killed"] += 1
        self._announce(leader, MemberDown(leader.name))
        self.kernel.after(self.setting.down_s, self._restart, leader)

    def _fail(self, host: Host) -> None:
        for id_ in host.running:
            self._interrupt(host, id_)
            self._record_run(host, id_)
        self.lose(host)
        self._subscribe_next_leaders()
        self.figures["failed"] += 1
        if self._real_gossip is not None:
            self._real_gossip.lost(host)
        self._announce(host, MemberFailed(host.name))
        self._failed.setdefault(host.name, host.capacity)
        if len(self.hosts) >= HA_HOSTS_MIN and host.name in self._used_homes:
            self.kernel.after(self.setting.notice_s + self.setting.failover_s, self._fail_over, host)

    def _fail_over(self, host: Host) -> None:
        """Start an agent with a failed home's name and records, but without capacity, if a majority is up."""
        if host.name in self._failed and host.agent is None and 2 * len(self._failed) < len(self.hosts):
            host.capacity = Resources()
            self._restart(host)

    def _repair(self, host: Host) -> None:
        if host.name in self._failed:
            if host.agent is not None:  # The failover agent hands the records back.
                self.stop_agent(host)
            host.capacity = self._failed.pop(host.name)
        self._restart(host)

    def _restart(self, host: Host) -> None:
        if host.agent is not None:
            return
        self.start(host)
        if self._real_gossip is None:
            self.introduce(host)
        self._announce(host, MemberUp(host.name, host.number, host.boot_epoch))

    # --- Gossip

    def _subscribe_next_leaders(self) -> None:
        """Make the nodes that could become the next leader gossip listeners."""
        for host in islice((host for host in self.hosts.values() if host.agent is not None), LEADERS):
            self._subscribe(host)

    def _subscribe(self, host: Host) -> None:
        if self._real_gossip is None:
            self.listen(host)

    def _announce(self, host: Host, event: Event) -> None:
        """Broadcast a membership change after the detection delay. Real gossip detects it without help."""
        if self._real_gossip is None:
            self.kernel.after(self.setting.notice_s, self.broadcast, host, event)

    def start(self, host: Host) -> None:
        host.published.clear()
        super().start(host)
        if self._real_gossip is not None:
            self._real_gossip.started(host)

    def stop_agent(self, host: Host) -> None:
        super().stop_agent(host)
        if self._real_gossip is not None:
            self._real_gossip.stopped(host)

    def introduce_all(self) -> None:
        if self._real_gossip is not None:
            self._real_gossip.introduce_all()
        else:
            super().introduce_all()

    def publish(self, host: Host, key: str, value: bytes, load: bool) -> None:
        if self._real_gossip is not None:
            self._real_gossip.published(host, key, value, load)
        else:
            super().publish(host, key, value, load)

    # --- Containers

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Record the time at which a job's last task starts."""
        self._begun_s[id_] = self.kernel.now
        job = self._numbers[id_.job] = int(spec.name[1:])  # `_submit_one` names job 7 of the trace "j7".
        members = self._members.setdefault(job, {})
        members[id_.index] = host, id_
        run_s = self.workload.run_s[job] / self.setting.faster
        speeds = self.setting.speeds
        if len(members) == len(spec.indices()):
            self.starts[job] = self.kernel.now
            self.first_starts.setdefault(job, self.kernel.now)
            self.refused.pop(job, None)
            if speeds:  # The slowest node determines when all tasks finish.
                self.speeds[job] = min(speeds.get(member.name, 1.0) for member, _ in members.values())
                for member, member_id in members.values():
                    self._schedule_exit(member, member_id, run_s / self.speeds[job])
        return inf if speeds else run_s

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        if result is STOPPED and self._interrupt(host, id_):
            self.preempted[self._numbers[id_.job]] += 1
        self._record_run(host, id_)

    def _interrupt(self, host: Host, id_: AllocationId) -> bool:
        """Record that a task was stopped or lost, and return whether that has interrupted its running job."""
        self._frozen_s.pop(id_, None)
        job = self._numbers[id_.job]
        members = self._members[job]
        if members.get(id_.index) != (host, id_):
            return False
        was_running = len(members) == len(self._specs[job].indices())
        del members[id_.index]
        if not self.setting.details(job).requeued:
            self.starts[job] = None
        if self.starts[job] is None and not can_requeue(self._specs[job]):
            self.refused[job] = NOT_REQUEUED
        return was_running

    def _freeze(self, host: Host, id_: AllocationId) -> None:
        if id_ in host.running and id_.index == 0 and id_ not in self._frozen_s:
            self._frozen_s[id_] = self.kernel.now
            self.preempted[self._numbers[id_.job]] += 1
        super()._freeze(host, id_)

    def _thaw(self, host: Host, id_: AllocationId) -> None:
        frozen_at_s = self._frozen_s.pop(id_, self.kernel.now)
        job = self._numbers[id_.job]
        start_s = self.starts[job]
        if start_s is not None:
            self.starts[job] = start_s + self.kernel.now - frozen_at_s
        super()._thaw(host, id_)

    def _record_run(self, host: Host, id_: AllocationId) -> None:
        begun_s = self._begun_s.pop(id_) - TRACE_START_S
        self.ran.append(RunInterval(begun_s, self.kernel.now - TRACE_START_S, host.number - 1))


def _labels(node: Node) -> tuple[tuple[str, str], ...]:
    """Return a node's labels. It can freeze tasks, unless a snapshot records otherwise."""
    return tuple(sorted({LIMITS: FREEZE, **dict(node.labels)}.items()))


def _config(setting: ManyHomesConfig) -> SchedulerConfig:
    quiet_s = QUIET_S if setting.faster < 100 else QUIET_S / 10
    return quiet_config(
        quiet_s,
        base=setting.config,
        # The capacities of the nodes already include the ratios.
        cpu_ratio_permille=1000,
        memory_ratio_permille=1000,
        queue_policy=setting.queue_policy,
        hold_ttl_s=10 * quiet_s if setting.faster < 100 else 60.0,
        history_jobs=100,
    )


def replay_homes(workload: Workload, processors: int, setting: ManyHomesConfig, watch: Watch | None = None) -> Schedule:
    """Replay a workload on `processors` single-processor nodes, or on `setting.cluster`, which must have that many in
    total.

    With `setting.faster`, the agents see a compressed trace, and the results are converted back to trace time. Raises
    BadValue for an invalid configuration.
    """
    nodes = len(setting.cluster) or processors
    if not 1 <= nodes <= NODE_NUMBER_MAX:
        hint = "" if setting.cluster else "Every processor is simulated as a node. "
        option = "nodes" if setting.cluster else "processors"
        raise BadValue(
            option,
            nodes,
            f"{hint}The number of nodes must be between 1 and {NODE_NUMBER_MAX}.",
        )
    if not 1 <= setting.homes <= nodes:
        raise BadValue("homes", setting.homes, f"Use a value from 1 to {nodes}, the number of nodes.")
    if not 0 < setting.faster <= FASTER_MAX:
        raise BadValue("faster", setting.faster, f"The value must be greater than 0 and at most {FASTER_MAX:,}.")
    if setting.queue_policy not in POLICIES:
        raise BadValue("policy", setting.queue_policy, f"The agents' queue supports {', '.join(POLICIES)}.")
    if not setting.cluster and max(workload.needs, default=0) > processors:
        raise BadValue("processors", processors, f"The largest job requests {max(workload.needs)}.")
    first = min(setting.home_first, nodes - setting.homes + 1)
    run = ManyHomes(workload, replace(setting, nodes=nodes, home_first=first), watch)
    complete = True
    try:
        run.run()
    except Interrupted:
        complete = False
    return _schedule_of(run, processors, complete=complete)


def _schedule_of(run: ManyHomes, processors: int, *, complete: bool) -> Schedule:
    """Return the results of a run in trace time."""
    setting = run.setting
    workload = run.workload
    if run.speeds:
        workload = workload.select(range(len(workload)))
        for job, speed in run.speeds.items():
            workload.run_s[job] /= speed
    faster = setting.faster
    until_s = (run.kernel.now - TRACE_START_S) * faster
    name = f"{setting.queue_policy}, {setting.homes} homes{', real gossip' if setting.real_gossip else ''}"
    if setting.outages:
        noun = "failure" if run.figures["failed"] == 1 else "failures"
        name += f", {run.figures['failed']} {noun}"
    last_starts_s = [
        None if at_s is None else max(at_s * faster, submit_s)
        for at_s, submit_s in zip(run.starts_s, workload.submit_s, strict=True)
    ]
    first_starts_s = {job: (run.first_starts[job] - TRACE_START_S) * faster for job in run.preempted}
    starts_s = StartTimes(last_starts_s, first_starts_s, on_nodes=bool(setting.cluster))
    starts_s.dropped = run.refused
    starts_s.preempted = run.preempted
    if setting.cluster:
        ran = []
    else:
        ran = [RunInterval(interval.start_s * faster, interval.end_s * faster, interval.node) for interval in run.ran]
    return Schedule(
        workload=workload,
        processors=processors,
        policy=name,
        clairvoyant=False,
        starts_s=starts_s,
        until_s=until_s,
        complete=complete,
        events=run.figures["events"],
        ran=ran,
    )

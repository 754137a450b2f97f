"""One queue over several homes: a batch trace played through whole agents' scheduling machines, not through a planner.

Every node has a real machine, and one processor, or they are those of a cluster with its settings. Jobs are submitted
to a few of them in turn, gangs and all. Messages take a millisecond and may be lost; what is gossiped is heard some
time later; the leader may be killed again and again, and hosts may fail with what runs there. Containers are virtual,
disks never fail, and nothing but the network is modelled. What comes out are the starts, to be compared with those of
one central planner that knows everything at once (`sim.replay`). A job that a failed host took with it starts again:
the last start counts.

Leaner than a fault world (`sim.faults.world`), for a year of a cluster is a million messages: no checkers, no torn
commits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from math import inf

import msgspec

from scheduler import SchedulerConfig
from scheduler.core.records import SETTINGS
from scheduler.model.errors import InvalidSpec
from scheduler.model.events import Event, MemberDown, MemberFailed, MemberUp, SubmitJob
from scheduler.model.job import JobSpec
from scheduler.model.job_id import NODE_NUMBER_MAX
from scheduler.model.settings import AnySetting, SettingEntry
from scheduler.model.task import AllocationId, Result
from scheduler.settings.store import ClusterSettings
from sim.agents.gossip import AgentGossip
from sim.agents.machines import QUIET_S, Host, Links, Machines, quiet_config
from sim.errors import BadValue
from sim.replay.job_shapes import Host as Node
from sim.replay.job_shapes import JobShapes
from sim.replay.jobs import RunInterval, Schedule, Watch
from sim.replay.outages import Outage
from sim.replay.workload import Details, Workload

ATTEMPTS_MAX = 100
"""No job of a trace is given up because hosts failed."""
TRACE_START_S = 10.0
"""The agents find each other before the trace begins."""
FASTER_MAX = 1_000_000
ONE_USER = Details("user")
POLICIES = ("easy", "fcfs", "conservative")
LEADERS = 3
"""The live nodes with the lowest numbers: one leads the queue, and the next ones have to know what it knows."""


class Interrupted(Exception):
    """The watcher had enough."""


@dataclass(frozen=True, slots=True)
class ManyHomesConfig(Links):
    """What is tried. Times of the trace are divided by `faster`; the machines' own times are not.

    `homes`: how many nodes jobs are submitted to, the first one being number `home_first`; while none of them runs, the
    others take them. `kill_every`: after so many submissions
    the leader's agent dies; its death is known after `notice_s`, and it is started again after `down_s`. `outages`, in
    the trace's time: which host is lost when, and back when; that is known after `notice_s`, too. With `real_gossip`
    all nodes gossip as agents do, and neither `gossip_s` nor `notice_s` counts. `cluster`: its nodes, in place of
    `nodes` of one processor; `details`: whose each job is, and what it asks for.
    """

    nodes: int = 100
    homes: int = 5
    home_first: int = 11
    faster: float = 1.0
    kill_every: int = 0
    notice_s: float = 1.0
    down_s: float = 6.0
    queue_policy: str = "easy"
    outages: tuple[Outage, ...] = ()
    real_gossip: bool = False
    cluster: tuple[Node, ...] = ()
    settings: Sequence[tuple[str, AnySetting]] = ()
    details: Callable[[int], Details] = lambda _job: ONE_USER


class ManyHomes(Machines):
    def __init__(self, workload: Workload, setting: ManyHomesConfig, watch: Watch | None = None) -> None:
        self._watch = watch
        self.workload = workload
        self.setting = setting
        self.starts: list[float | None] = [None] * len(workload)
        self.ran: list[RunInterval] = []
        self._begun_s: dict[AllocationId, float] = {}
        config = _config(setting)
        nodes = setting.cluster or [Node(f"n{number}", 1) for number in range(1, setting.nodes + 1)]
        hosts = [
            Host(node.name, number, node.capacity, node.labels, config=config) for number, node in enumerate(nodes, 1)
        ]
        first = setting.home_first
        homes = [host.name for host in hosts[first - 1 : first - 1 + setting.homes]]
        # Those that take jobs or may come to lead hear gossip.
        listeners = dict.fromkeys([*homes, *(host.name for host in hosts[:LEADERS])])
        super().__init__(hosts, list(listeners), setting)
        self._install_settings()
        self._real_gossip = AgentGossip(self) if setting.real_gossip else None
        self._homes = [self.hosts[name] for name in homes]
        self._tasks: dict[int, int] = {}
        self._waits_for: dict[int, int] = {}
        self._numbers: dict[int, int] = {}
        self.refused: set[int] = set()

    def _install_settings(self) -> None:
        """Have all agents know the cluster's settings when they start."""
        entries = [SettingEntry(name, 1, 1, value) for name, value in self.setting.settings]
        for host in self.hosts.values():
            host.disk[SETTINGS] |= {each.name: msgspec.msgpack.encode(each) for each in entries}
        known = ClusterSettings()
        known.merge(entries, 0.0)
        self._shapes = JobShapes(self.setting.cluster or [Node("n", 1)] * self.setting.nodes, known)

    @property
    def starts_s(self) -> list[float | None]:
        """When the last task of each job started, since the trace began; None: never."""
        return [None if at_s is None else at_s - TRACE_START_S for at_s in self.starts]

    def run(self) -> None:
        """Play the whole workload, and then until everything has started and ended."""
        self.start_all()
        self.kernel.at(TRACE_START_S + self.workload.submit_s[0] / self.setting.faster, self._submit, 0)
        nodes = list(self.hosts.values())
        for outage in self.setting.outages:
            down_s, up_s = (TRACE_START_S + each / self.setting.faster for each in outage[1:])
            self.kernel.at(down_s, self._fail, nodes[outage.node])
            if up_s < inf:
                self.kernel.at(up_s, self._restart, nodes[outage.node])
        end_s = TRACE_START_S + self.workload.submit_s[-1] / self.setting.faster
        self.kernel.run_until(end_s)
        left = 0
        last_s = max([TRACE_START_S + each.down_s / self.setting.faster for each in self.setting.outages], default=0.0)
        while (self._has_unstarted_jobs() or self.kernel.now <= last_s) and left < 10_000:
            self._report_progress(len(self.workload))
            self.kernel.run_until(self.kernel.now + 3600 / self.setting.faster + 1)
            left += 1

    def _has_unstarted_jobs(self) -> bool:
        return any(start_s is None and job not in self.refused for job, start_s in enumerate(self.starts))

    # --- clients

    def _submit(self, job: int) -> None:
        work, faster = self.workload, self.setting.faster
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
        """Tell the watcher of every job that is submitted, and of every hour after the last."""
        if self._watch is not None and not self._watch(submitted, self.kernel.now):
            raise Interrupted

    def _submit_one(self, job: int) -> None:
        self._report_progress(job)
        work, faster = self.workload, self.setting.faster
        home = next((home for home in self._submission_order(job) if home.agent is not None), None)
        if home is None:
            self.kernel.after(self.setting.notice_s, self._submit_one, job)
            return
        self._subscribe(home)
        details = self.setting.details(job)
        spec = self._shapes.job(work.needs[job], work.estimate_s[job] / faster, details)
        if spec is None:
            self.refused.add(job)
            return
        self._tasks[job] = self._waits_for[job] = spec.gang.nodes if spec.gang is not None else 1
        spec = msgspec.structs.replace(spec, name=f"j{job}", attempts_max=ATTEMPTS_MAX)
        try:
            self.post(home, SubmitJob(details.user, spec, self.unix_s))
        except InvalidSpec:
            self.refused.add(job)

    def _submission_order(self, job: int) -> Iterator[Host]:
        """Return the nodes in the order in which a user tries them: the homes from the next on, then any other."""
        offset = job % len(self._homes)
        return chain(self._homes[offset:], self._homes[:offset], self.hosts.values())

    # --- agents and hosts that die

    def _kill_leader(self) -> None:
        leader = next(host for host in self.hosts.values() if host.agent is not None)
        self.stop_agent(leader)
        self._subscribe_next_leaders()
        self.figures["killed"] += 1
        self._announce(leader, MemberDown(leader.name))
        self.kernel.after(self.setting.down_s, self._restart, leader)

    def _fail(self, host: Host) -> None:
        for job in {self._numbers[id_.job] for id_ in host.running}:
            self._waits_for[job], self.starts[job] = self._tasks[job], None
        for id_ in host.running:
            self._record_run(host, id_)
        self.lose(host)
        self._subscribe_next_leaders()
        self.figures["failed"] += 1
        if self._real_gossip is not None:
            self._real_gossip.lost(host)
        self._announce(host, MemberFailed(host.name))

    def _restart(self, host: Host) -> None:
        if host.agent is not None:
            return
        self.start(host)
        if self._real_gossip is None:
            self.introduce(host)
        self._announce(host, MemberUp(host.name, host.number, host.boot_epoch))

    # --- gossip

    def _subscribe_next_leaders(self) -> None:
        """Those that may come to lead now have to hear what is gossiped."""
        for host in islice((host for host in self.hosts.values() if host.agent is not None), LEADERS):
            self._subscribe(host)

    def _subscribe(self, host: Host) -> None:
        if self._real_gossip is None:
            self.listen(host)

    def _announce(self, host: Host, event: Event) -> None:
        """All others come to know of a host's coming or going; real gossip finds out by itself."""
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

    # --- containers

    def on_task_started(self, host: Host, id_: AllocationId, spec: JobSpec) -> float:
        """Note when the last task of a job began."""
        self._begun_s[id_] = self.kernel.now
        job = self._numbers[id_.job] = int(spec.name[1:])
        self._waits_for[job] -= 1
        if self._waits_for[job] <= 0:
            self.starts[job] = self.kernel.now
        return self.workload.run_s[job] / self.setting.faster

    def on_task_ended(self, host: Host, id_: AllocationId, result: Result) -> None:
        self._record_run(host, id_)

    def _record_run(self, host: Host, id_: AllocationId) -> None:
        begun_s = self._begun_s.pop(id_) - TRACE_START_S
        self.ran.append(RunInterval(begun_s, self.kernel.now - TRACE_START_S, host.number - 1))


def _config(setting: ManyHomesConfig) -> SchedulerConfig:
    quiet_s = QUIET_S if setting.faster < 100 else QUIET_S / 10
    return quiet_config(
        quiet_s,
        queue_policy=setting.queue_policy,
        hold_ttl_s=10 * quiet_s if setting.faster < 100 else 60.0,
        history_jobs=100,
    )


def replay_homes(workload: Workload, processors: int, setting: ManyHomesConfig, watch: Watch | None = None) -> Schedule:
    """Play the workload on so many one-processor nodes, or on those of the setting's cluster, which have as many
    together; raises BadValue for what no such cluster can be.

    With `setting.faster` the agents see the trace compressed; the times that come out are the trace's again.
    """
    nodes = len(setting.cluster) or processors
    if not 1 <= nodes <= NODE_NUMBER_MAX:
        each = "" if setting.cluster else "Every processor is simulated as a node. "
        raise BadValue(
            "nodes" if setting.cluster else "processors",
            nodes,
            f"{each}The number of nodes must be between 1 and {NODE_NUMBER_MAX}.",
        )
    if not 1 <= setting.homes <= nodes:
        raise BadValue("homes", setting.homes, f"Use a value from 1 to {nodes}, the number of nodes.")
    if not 0 < setting.faster <= FASTER_MAX:
        raise BadValue("faster", setting.faster, f"The value must be greater than 0 and at most {FASTER_MAX:,}.")
    if setting.queue_policy not in POLICIES:
        raise BadValue("policy", setting.queue_policy, f"The agents' queue supports {', '.join(POLICIES)}.")
    if workload.needs and max(workload.needs) > processors:
        raise BadValue("processors", processors, f"The largest job requests {max(workload.needs)}.")
    first = min(setting.home_first, nodes - setting.homes + 1)
    run = ManyHomes(workload, replace(setting, nodes=nodes, home_first=first), watch)
    complete = True
    try:
        run.run()
    except Interrupted:
        complete = False
    faster = setting.faster
    until_s = (run.kernel.now - TRACE_START_S) * faster
    name = f"{setting.queue_policy}, {setting.homes} homes{', real gossip' if setting.real_gossip else ''}"
    if setting.outages:
        name += f", {run.figures['failed']} failure{'s'[: run.figures['failed'] != 1]}"
    exact = [
        None if at_s is None else max(at_s * faster, submit_s)
        for at_s, submit_s in zip(run.starts_s, workload.submit_s, strict=True)
    ]
    ran = (
        []
        if setting.cluster
        else [RunInterval(each.start_s * faster, each.end_s * faster, each.node) for each in run.ran]
    )
    return Schedule(workload, processors, name, False, exact, until_s, complete, run.figures["events"], ran)

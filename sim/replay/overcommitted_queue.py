"""Replay batch jobs on overcommitted nodes or shared GPUs, where jobs slow each other down or are evicted.

`contention.py` models each node. A gang advances at the speed of its slowest member. An evicted job restarts from the
beginning once a node has headroom for it. A job that is slowed beyond its time limit still finishes, as if its owner
had raised the limit, and is listed in `overruns`. Tasks are never frozen.
"""

from bisect import insort
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from heapq import heappop, heappush
from math import inf

from msgspec.structs import replace

from scheduler.executor.cpu_guard import EVICT_AFTER
from scheduler.executor.headroom import PEAK_SETTLE_S, SETTLE_S
from scheduler.model.messages import PendingJob
from scheduler.model.resources import MIB, Resources
from scheduler.overcommit.node import Claim
from scheduler.overcommit.relatives import relatives_of
from scheduler.overcommit.relief import EvictionCandidate, choose_victim, is_evictable
from scheduler.placement.memory_need import await_peak
from scheduler.settings.store import ClusterSettings
from sim.replay.agents_queue import NO_JOBS, AgentsQueue
from sim.replay.contention import Member, SharedNode, gpu_speed, overcommits, overcommits_memory
from sim.replay.job_resolver import Rules
from sim.replay.job_shapes import Host, JobShapes
from sim.replay.overcommit_rules import UsageGossip
from sim.replay.workload import UNMEASURED, Details, PartialUsage, Workload

OUT_OF_MEMORY = "used more memory than its node has"
RESTART_S = 10.0
NOTABLE_DELAY = 0.05
"""A job counts as slowed if its run time grows by more than this fraction."""
CPU_EVICTION_S = EVICT_AFTER * 30.0
"""The duration of a CPU shortage after which a learning node evicts tasks. Agents take a sample every 30 s."""


@dataclass(slots=True)
class _Progress:
    """The progress of a run, in seconds of its recorded run time."""

    nodes: list[SharedNode]
    updated_s: float
    remaining_s: float
    """The progress that is missing for the next milestone, which is the end of a phase."""
    second_phase_s: float
    speed: float = 1.0
    delay_s: float = 0.0
    due_s: float = inf
    on_gpu: dict[int, float] | None = None
    """The utilisation of each job on the GPU of which this job has a part."""


class _PhysicalShapes(JobShapes):
    """Sizes a job for the physical nodes if it fits them, so that it does not compete with itself for cores."""

    def __init__(self, hosts: Sequence[Host], physical: Sequence[Host], settings: ClusterSettings) -> None:
        super().__init__(hosts, settings)
        self._physical = JobShapes(physical, settings)

    def share(self, need: int, details: Details) -> tuple[int, Resources]:
        nodes, share = self._physical.share(need, details)
        return (nodes, share) if nodes else super().share(need, details)


class OvercommittedQueue(AgentsQueue):
    """The agents' queue on `hosts` with their permitted sizes. `sizes` has the physical size of each host.

    The queue ends the jobs itself, and writes the duration of each job's last run to `work.run_s`.
    """

    def __init__(
        self, hosts: Sequence[Host], rules: Rules, sizes: Mapping[str, Resources], work: Workload, is_pessimistic: bool
    ) -> None:
        super().__init__(hosts, rules)
        self._is_pessimistic = is_pessimistic
        self.evicted: Counter[int] = Counter()
        self.slowed: set[int] = set()
        self.overruns: set[int] = set()
        self._work = work
        self._nodes: dict[str, SharedNode] = {}
        physical = []
        for host in hosts:
            size = sizes[host.name]
            known = self._view.get(host.name)
            assert known is not None
            assert known.report is not None
            self._nodes[host.name] = SharedNode(host, size, known.report, self.config)
            memory_mib = host.memory_mib and max(1, size.memory_bytes // MIB)
            physical.append(host._replace(processors=size.cpu_milli // 1000, memory_mib=memory_mib))
        self.shapes = _PhysicalShapes(hosts, physical, self.policy.settings)
        self._has_memory = all(host.memory_mib for host in hosts) and overcommits_memory(self.config)
        self._overcommits = overcommits(self.config)
        self._learns = self.config.learn_cpu or self.config.learn_memory
        self._gossip = UsageGossip(list(self._nodes.values()))
        self._progress: dict[int, _Progress] = {}
        self._gpus: dict[tuple[str, ...], dict[int, float]] = defaultdict(dict)
        self._evicted_bytes: dict[int, int] = {}
        self._milestones: list[tuple[float, int]] = []
        self._measurements: list[tuple[float, str]] = []
        self._step_s = inf
        self._changed = dict(self._nodes)
        self._update_nodes(0.0)

    # --- Planner events

    def submitted(self, now_s: float, job: int, need: int, estimate_s: float) -> Sequence[int]:
        return self._after_starts(now_s, super().submitted(now_s, job, need, estimate_s))

    def ended(self, now_s: float, job: int) -> Sequence[int]:
        """Ignore the end of the recorded run time."""
        return NO_JOBS

    def woken(self, now_s: float) -> Sequence[int]:
        while self._milestones and self._milestones[0][0] <= now_s:
            due_s, job = heappop(self._milestones)
            if job in self._progress and self._progress[job].due_s == due_s:
                self._reach_milestone(now_s, job)
        while self._measurements and self._measurements[0][0] <= now_s:
            _, name = heappop(self._measurements)
            self._changed[name] = self._nodes[name]
        if self._step_s <= now_s:
            self._learn(now_s)
        self._update_nodes(now_s)
        return self._after_starts(now_s, super().woken(now_s))

    def _after_starts(self, now_s: float, started: Sequence[int]) -> list[int]:
        """Apply the load of the new jobs, and start further jobs in any capacity that this frees."""
        jobs = list(started)
        while self._update_nodes(now_s):
            jobs += self._schedule(now_s)
        if self._learns and self._progress and self._step_s == inf:
            self._step_s = (now_s // self.config.learning_step_s + 1) * self.config.learning_step_s
        self._set_wake()
        timers_s = [timers[0][0] for timers in (self._milestones, self._measurements) if timers]
        self.wake_s = min(self.wake_s, self._step_s, *timers_s)
        return jobs

    # --- Runs

    def _start(self, now_s: float, job: int, number: int, nodes: tuple[str, ...]) -> None:
        super()._start(now_s, job, number, nodes)
        resolved, _ = self._jobs[job]
        usage = self._work.usage[job] if self._work.usage else UNMEASURED
        if self._is_pessimistic and isinstance(usage, PartialUsage):
            usage = UNMEASURED
        relatives = relatives_of(resolved.owner, resolved.spec) if self._learns else ()
        evicted_bytes = self._evicted_bytes.get(job, 0)
        for name in nodes:
            request = self._running[job].shares[name]
            node = self._changed[name] = self._nodes[name]
            demand_milli = _used(request.cpu_milli, usage.cpu)
            peak_bytes = _used(request.memory_bytes, usage.memory) if self._has_memory else 0
            if self._is_pessimistic:
                node.add(job, Member(request, request.cpu_milli, peak_bytes, peak_bytes, later_demand_milli=0))
            else:
                node.add(job, Member(request, demand_milli, peak_bytes, peak_bytes // 2, demand_milli))
            node.capacity.reserve(job, Claim(request, relatives=relatives), inf, evicted_bytes)
            node.capacity.load.on_started(now_s, job)
            if self._overcommits:
                heappush(self._measurements, (now_s + (PEAK_SETTLE_S if evicted_bytes else SETTLE_S), name))
        run_s = self._work.run_s[job]
        second_phase_s = run_s / 2 if self._has_memory else 0.0
        if self._is_pessimistic:
            second_phase_s = run_s * max(0.0, 1 - (usage.cpu or 1.0))
        progress = self._progress[job] = _Progress(
            [self._nodes[name] for name in nodes], now_s, run_s - second_phase_s, second_phase_s
        )
        if gpu := self._orders.part_gpus.get(number):
            progress.on_gpu = self._gpus[gpu]
            measured = self._work.usage[job].gpu if self._work.usage else None
            progress.on_gpu[job] = self._work.details[job].gpu_amount if measured is None else measured
        for affected in progress.on_gpu or (job,):
            self._set_speed(now_s, affected)

    def _release(self, now_s: float, job: int) -> None:
        super()._release(now_s, job)
        progress = self._progress.pop(job)
        for node in progress.nodes:
            node.remove(job)
            self._changed[node.name] = node
        if progress.on_gpu:
            del progress.on_gpu[job]
            for neighbour in progress.on_gpu:
                self._set_speed(now_s, neighbour)

    def _set_speed(self, now_s: float, job: int) -> None:
        """Account for a job's progress until now, and schedule its next milestone at its current speed."""
        progress = self._progress[job]
        speed = min(node.members[job].speed for node in progress.nodes)
        if progress.on_gpu:
            others = sum(use for other, use in progress.on_gpu.items() if other != job)
            speed = min(speed, gpu_speed(progress.on_gpu[job], others, is_pessimistic=self._is_pessimistic))
        if speed == progress.speed and progress.due_s < inf:
            return
        elapsed_s = now_s - progress.updated_s
        progress.remaining_s = max(0.0, progress.remaining_s - elapsed_s * progress.speed)
        progress.delay_s += elapsed_s * (1 - progress.speed)
        progress.updated_s = now_s
        progress.speed = speed
        progress.due_s = now_s + progress.remaining_s / speed
        heappush(self._milestones, (progress.due_s, job))

    def _reach_milestone(self, now_s: float, job: int) -> None:
        progress = self._progress[job]
        if progress.second_phase_s:
            progress.remaining_s += progress.second_phase_s
            progress.second_phase_s = 0.0
            progress.due_s = inf
            self._set_speed(now_s, job)
            for node in progress.nodes:
                node.begin_second_phase(job)
                self._changed[node.name] = node
            return
        delay_s = progress.delay_s + (now_s - progress.updated_s) * (1 - progress.speed)
        run_s = self._work.run_s[job]
        if delay_s:
            self._work.run_s[job] = run_s + delay_s
        if delay_s > NOTABLE_DELAY * run_s:
            self.slowed.add(job)
        if run_s < self._work.estimate_s[job] < run_s + delay_s:
            self.overruns.add(job)
        self._release(now_s, job)
        self._finish(job)

    def _pending(self, now_s: float, job: int, order_seen: int = 0) -> PendingJob:
        pending = super()._pending(now_s, job, order_seen)
        if job not in self._evicted_bytes:
            return pending
        return replace(pending, constraints=(*pending.constraints, await_peak(self._evicted_bytes[job])))

    # --- Nodes

    def _update_nodes(self, now_s: float) -> bool:
        """Relieve and report the nodes whose load has changed. Return whether more jobs may fit now."""
        may_fit_more = self._learns and bool(self._changed)
        while self._changed and self._overcommits:  # Otherwise, requests alone decide, as in the plain queue.
            _, node = self._changed.popitem()
            while node.lacks_memory and self._relieve_memory(now_s, node):
                may_fit_more = True
            for job in node.share_cpu(now_s):
                self._set_speed(now_s, job)
            self._view.update_report(node.report(now_s))
        return may_fit_more

    def _learn(self, now_s: float) -> None:
        self._step_s = inf
        step = round(now_s / self.config.learning_step_s)
        for node in self._nodes.values():
            if not node.members:
                continue
            node.learn(step)
            self._changed[node.name] = node
            if self.config.learn_cpu and now_s - node.overloaded_since_s >= CPU_EVICTION_S:
                while node.lacks_cpu and (job := self._victim(now_s, node)) is not None:
                    self._evict(now_s, job, node)
        self._gossip.exchange(step)

    def _relieve_memory(self, now_s: float, node: SharedNode) -> bool:
        """Stop one job as the agent would, or else as the kernel would. Return whether a job was stopped."""
        is_exhausted = node.used_bytes > node.size.memory_bytes
        job = self._victim(now_s, node)
        if job is None and is_exhausted:
            job = max(node.members, key=lambda job: node.members[job].used_bytes)
        if job is None:
            return False
        self._evicted_bytes[job] = max(1, node.members[job].used_bytes)
        self._evict(now_s, job, node, can_restart=len(node.members) > 1)
        return True

    def _victim(self, now_s: float, node: SharedNode) -> int | None:
        victim = choose_victim(
            EvictionCandidate(
                key=job,
                excess_bytes=member.used_bytes - member.request.memory_bytes,
                tier=self._running[job].tier,
                lost_core_s=(now_s - self._running[job].since_s) * member.request.cpu_milli / 1000,
                movable=is_evictable(self._jobs[job][0].spec),
                was_evicted=job in self._evicted_bytes,
            )
            for job, member in node.members.items()
        )
        if victim is None:
            return None
        assert isinstance(victim.key, int)
        return victim.key

    def _evict(self, now_s: float, job: int, node: SharedNode, *, can_restart: bool = True) -> None:
        self.evicted[job] += 1
        if not self._interrupt(now_s, job):
            return
        if can_restart:
            insort(self._lost, (now_s + RESTART_S, job, node.name))
            return
        del self._waiting[job]
        self._finish(job)
        self.dropped[job] = OUT_OF_MEMORY


def _used(requested: int, fraction: float | None) -> int:
    return requested if fraction is None else round(requested * min(1.0, fraction))

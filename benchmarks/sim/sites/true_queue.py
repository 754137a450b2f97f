"""The scheduler of a benchmark site. It shares no code with Fofoca's queues, and has rules that they lack."""

from bisect import insort
from collections import Counter
from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from math import inf
from typing import NamedTuple

HOUR_S = 3600
DAY_S = 24 * HOUR_S
WEEK_S = 7 * DAY_S
NODE_CORES = 16
NODE_MEMORY_GIB = 64
NODE_GPUS = 8
BACKFILL_DEPTH = 100
"""The number of waiting jobs that one pass tests, like Slurm's `bf_max_job_test`."""
FINISH, ARRIVE, REOPEN = range(3)


class Job(NamedTuple):
    """A job that uses `cores`, `memory_gib` and `gpus` on each of its nodes."""

    submit_s: int
    run_s: int
    limit_s: int
    user: int
    nodes: int
    cores: int
    memory_gib: int = 1
    gpus: int = 0
    hold_s: int = 0


class Node(NamedTuple):
    """The resources of a node. Each amount is below 512."""

    cores: int = NODE_CORES
    memory_gib: int = NODE_MEMORY_GIB
    gpus: int = NODE_GPUS


class Closure(NamedTuple):
    """A recurring time in which the first `nodes` nodes run no job. They drain beforehand."""

    first_s: int
    every_s: int
    length_s: int
    nodes: int

    def next_start_s(self, now_s: int) -> int:
        """Return the start of the current closure, or else of the next one."""
        finished = (now_s - self.first_s - self.length_s) // self.every_s + 1
        return self.first_s + finished * self.every_s


class Rules(NamedTuple):
    """The rules of a site. Each policy except `fcfs` backfills around the first job that does not fit."""

    policy: str = "easy"
    user_jobs_max: float = inf
    user_cores_max: float = inf
    closure: Closure | None = None


def pack(cores: int, memory_gib: int, gpus: int) -> int:
    """Store three amounts in one integer, so that one subtraction compares all of them."""
    return cores << 20 | memory_gib << 10 | gpus


GUARDS = pack(512, 512, 512)
"""A subtraction clears one of these bits if the resource below it is insufficient."""


class TrueQueue:
    """Schedules jobs on nodes. `starts_s` has the start of each job that has started, by its index."""

    def __init__(self, jobs: Sequence[Job], nodes: Sequence[Node], rules: Rules) -> None:
        self.starts_s: dict[int, int] = {}
        self._jobs = jobs
        self._rules = rules
        self._needs = [pack(job.cores, job.memory_gib, job.gpus) for job in jobs]
        self._free = [GUARDS | pack(*node) for node in nodes]
        self._free_cores = sum(node.cores for node in nodes)
        self._waiting: list[tuple[float, int]] = []
        self._running: dict[int, tuple[int, int, list[int]]] = {}
        self._user_jobs = Counter[int]()
        self._user_cores = Counter[int]()
        self._events = [(job.submit_s + job.hold_s, ARRIVE, index) for index, job in enumerate(jobs)]
        if rules.closure:
            self._events.append((rules.closure.next_start_s(0) + rules.closure.length_s, REOPEN, 0))
        heapify(self._events)

    def run_until(self, end_s: int) -> None:
        """Handle all events before `end_s`."""
        events = self._events
        while events and events[0][0] < end_s:
            now_s, kind, index = heappop(events)
            if kind == ARRIVE:
                insort(self._waiting, (self._rank(self._jobs[index], now_s), index))
            elif kind == FINISH:
                self._allocate(index, self._running.pop(index)[2], -1)
            elif self._rules.closure:
                heappush(events, (now_s + self._rules.closure.every_s, REOPEN, 0))
            if self._waiting and (not events or events[0][0] > now_s):
                self._schedule(now_s)

    def _rank(self, job: Job, now_s: int) -> float:
        """Return the job's position in the queue as a time, so that every policy also favours older jobs."""
        if self._rules.policy == "shortest":
            return now_s + 4 * job.limit_s
        if self._rules.policy == "largest":
            return now_s - 6 * HOUR_S * job.nodes * job.cores / NODE_CORES
        if self._rules.policy == "favourites":
            return now_s - 2 * DAY_S * (job.user % 3 == 0)
        return now_s

    def _schedule(self, now_s: int) -> None:
        rules = self._rules
        closes_s = rules.closure.next_start_s(now_s) if rules.closure else inf
        head: tuple[int, int] | None = None
        reservation: tuple[float, set[int]] | None = None
        fitting: dict[tuple[int, int], list[int]] = {}
        tested = 0
        for rank, index in list(self._waiting):
            job = self._jobs[index]
            cores = job.nodes * job.cores
            first_node = rules.closure.nodes if rules.closure and now_s + job.limit_s > closes_s else 0
            if first_node >= len(self._free) or self._user_jobs[job.user] >= rules.user_jobs_max:
                continue
            if self._user_cores[job.user] + cores > rules.user_cores_max:
                continue
            tested += 1
            if tested > BACKFILL_DEPTH or not self._free_cores or (head and rules.policy == "fcfs"):
                return
            nodes = []
            if cores <= self._free_cores:
                request = (self._needs[index], first_node)
                if request not in fitting:
                    fitting[request] = self._fitting_nodes(*request)
                nodes = fitting[request]
            if head and len(nodes) >= job.nodes:
                reservation = reservation or self._reserve(*head)
                if now_s + job.limit_s > reservation[0]:
                    nodes = [node for node in nodes if node not in reservation[1]]
            if len(nodes) < job.nodes:
                head = head or (index, first_node)
                continue
            self._waiting.remove((rank, index))
            self._start(index, sorted(nodes, key=self._free.__getitem__)[: job.nodes], now_s)
            fitting.clear()

    def _fitting_nodes(self, need: int, first_node: int) -> list[int]:
        nodes = enumerate(self._free[first_node:], first_node)
        return [node for node, free in nodes if (free - need) & GUARDS == GUARDS]

    def _reserve(self, index: int, first_node: int) -> tuple[float, set[int]]:
        """Return when and where a job can start if the running jobs use their whole time limits."""
        need = self._needs[index]
        count = self._jobs[index].nodes
        free = list(self._free)
        ready = dict.fromkeys(self._fitting_nodes(need, first_node))
        for end_s, released, nodes in sorted(self._running.values()):
            for node in nodes:
                free[node] += released
                if node >= first_node and (free[node] - need) & GUARDS == GUARDS:
                    ready[node] = None
            if len(ready) >= count:
                return end_s, set(list(ready)[-count:])  # The nodes that are free sooner remain for backfilling.
        return inf, set()

    def _start(self, index: int, nodes: list[int], now_s: int) -> None:
        job = self._jobs[index]
        self.starts_s[index] = now_s
        self._running[index] = (now_s + job.limit_s, self._needs[index], nodes)
        self._allocate(index, nodes, 1)
        heappush(self._events, (now_s + job.run_s, FINISH, index))

    def _allocate(self, index: int, nodes: list[int], sign: int) -> None:
        job = self._jobs[index]
        for node in nodes:
            self._free[node] -= sign * self._needs[index]
        self._free_cores -= sign * job.nodes * job.cores
        self._user_cores[job.user] += sign * job.nodes * job.cores
        self._user_jobs[job.user] += sign

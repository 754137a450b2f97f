"""Attempts of a task: ids, allocations, records, results, and where a task is reached."""

from __future__ import annotations

import msgspec

from scheduler.model.condition import FreezeTotals
from scheduler.model.job import JobSpec, OnLost, State


class AllocationId(msgspec.Struct, frozen=True, gc=False, array_like=True, order=True):
    """One attempt of one task; as text `JOB.INDEX.ATTEMPT`, which also names its container."""

    job: int
    index: int
    attempt: int

    def __str__(self) -> str:
        return f"{self.job}.{self.index}.{self.attempt}"

    @classmethod
    def parse(cls, text: str) -> AllocationId:
        """Read the text form; ValueError for anything else."""
        job, index, attempt = text.split(".")
        return cls(int(job), int(index), int(attempt))


class Allocation(msgspec.Struct, frozen=True, gc=False):
    """One attempt bound to a node, with all that the node needs to run it without asking again.

    `gang_nodes`: where the whole gang is, in the order of its ranks; empty for a task that is in none. `timeline`: the
    one of its home that gave out the job's id; empty where the home did not say.
    """

    id: AllocationId
    home: str
    owner: str
    spec: JobSpec
    gang_nodes: tuple[str, ...] = ()
    timeline: str = ""

    @property
    def single(self) -> bool:
        """Whether this may never run beside another attempt of its task."""
        return self.spec.on_lost is OnLost.SINGLE


class Endpoint(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Where a running task is reached: its addresses, and what it publishes as (protocol, its node's port, its own).

    `host`: its node's address, where the task's own ones mean nothing to other nodes.
    """

    addresses: tuple[str, ...] = ()
    ports: tuple[tuple[str, int, int], ...] = ()
    host: str = ""

    def routes_to(self, protocol: str, port: int) -> tuple[tuple[str, int], ...]:
        """Return where any node reaches a port: at the task's node where it is published, else at its own addresses."""
        if self.host:
            published = [
                host_port for kind, host_port, task_port in self.ports if (kind, task_port) == (protocol, port)
            ]
            if published or not self.addresses:
                return ((self.host, (published or [port])[0]),)
        return tuple((address, port) for address in self.addresses)


NO_ENDPOINT = Endpoint()


class Result(msgspec.Struct, frozen=True, gc=False):
    """How an attempt ended, as its node measured it. `error` is set when it never ran, in an operator's words.

    `unhealthy`: why its node ended it, where its checks were the reason. `stopped`: its node had been told to end it.
    `stood`: how often and how long it stood still for higher tiers; None: never. `written`: bytes of stdout and
    stderr, whether or not its node keeps them all; None: not counted. `unfit`: it never ran, or did not end by itself,
    because its node lacked something for now (`error` says what): no fault of the job's, and another node may have it.
    `last_lines`: the end of what it wrote, if it failed. `whole_node`: the cores (in thousandths) and the memory of the
    node that it had for itself, whatever it asked for.
    """

    exit_code: int | None = None
    signal: int | None = None
    oom_killed: bool = False
    timed_out: bool = False
    error: str | None = None
    memory_peak_bytes: int = 0
    cpu_ns: int = 0
    started_unix_s: float = 0.0
    ended_unix_s: float = 0.0
    unhealthy: str = ""
    stopped: bool = False
    stood: FreezeTotals | None = None
    written: tuple[int, int] | None = None
    unfit: bool = False
    last_lines: str = ""
    whole_node: tuple[int, int] | None = None

    @property
    def success(self) -> bool:
        """Whether the process ended by itself with code 0."""
        return self.exit_code == 0 and not (self.timed_out or self.oom_killed or self.error or self.unhealthy)

    @property
    def failed(self) -> bool:
        """Whether it went wrong, and not because its node was told to end it."""
        not_requested = not self.stopped or self.timed_out or self.oom_killed or bool(self.unhealthy)
        return not_requested and not self.success

    @property
    def lost(self) -> bool:
        """Whether it ran and nobody saw how it ended: that is its host's fault, and not the job's."""
        return self.exit_code is None and self.started_unix_s > 0 and not self.unhealthy

    @property
    def run_s(self) -> float:
        """How long the attempt ran, 0 when it did not."""
        return max(0.0, self.ended_unix_s - self.started_unix_s) if self.started_unix_s else 0.0

    def describe(self) -> str:
        if self.error is not None:
            return self.error
        if self.unhealthy:
            return self.unhealthy if self.oom_killed else f"unhealthy: {self.unhealthy}"
        if self.timed_out:
            return "time limit"
        if self.oom_killed:
            return "out of memory"
        if self.signal is not None:
            return f"signal {self.signal}"
        return f"exit code {self.exit_code}"


ATTEMPT_HISTORY_MAX = 5
"""How many ended attempts of a task are kept: their results by its home, their output by the node."""


class PreviousAttempt(msgspec.Struct, frozen=True, gc=False):
    """An attempt that was followed by another. `result`: None where its end was not seen, or not yet."""

    attempt: int
    node: str
    reason: str = ""
    result: Result | None = None


class Failure(msgspec.Struct, frozen=True, gc=False):
    """An attempt that went wrong: `unix_s` says when (0: not known), `result` is None where it was lost."""

    index: int
    attempt: int
    node: str
    reason: str
    unix_s: float
    result: Result | None = None


class TaskRecord(msgspec.Struct, frozen=True, gc=False):
    """What the home knows of one task. A task without a record is pending and was never attempted.

    `attempt` is the newest one; `node` is set while it is asked for or held there, and kept when it ended there;
    `boot_epoch` is that node's when the attempt was first asked for: a node that restarted since must not start it.
    `tries` counts the attempts that a node took and that ended or got lost; a refused attempt is no try, nor is one
    that its home stopped to have it run elsewhere or later (`leaving` says why; `again`: whatever the job's on_lost;
    `preempted`: how often it had to give way to a higher tier). `previous`: the last attempts before this one.
    """

    state: State = State.PENDING
    attempt: int = 0
    node: str = ""
    admitted: bool = False
    reason: str = ""
    result: Result | None = None
    tries: int = 0
    boot_epoch: int = 0
    leaving: str = ""
    again: bool = False
    preempted: int = 0
    previous: tuple[PreviousAttempt, ...] = ()

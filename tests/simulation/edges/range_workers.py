"""The workers of ranges, which follow the file protocol of supervise_range.c (see range_directory.py)."""

import os
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from node.containers.allocations.container_spec import labels_of
from node.containers.allocations.ranges.range_tasks import range_of, task_spec
from node.containers.runtime.errors import ContainerError
from node.containers.runtime.protocol import Exit
from node.containers.runtime.range_directory import JournalStep, RangeDirectory
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.workers import Directives, Template, Workers
from node.network.interface import NetworkSpec
lazy from tests.simulation.edges.runtime import SimulatedRuntime


class SimulatedWorkers(Workers, Template):
    def __init__(self, containers: Path, runtime: SimulatedRuntime) -> None:
        super().__init__(containers, ())
        self.runtime = runtime
        self.networks: dict[str, NetworkSpec | None] = {}

    def directory(self, name: str) -> RangeDirectory:
        return SimulatedRange(self._root / name, self)

    def directories(self) -> list[RangeDirectory]:
        return [self.directory(directory.name) for directory in super().directories()]

    def files(self, spec: ContainerSpec) -> Mapping[str, bytes]:
        return {}

    async def enter(self, spec: ContainerSpec) -> Directives:
        await trio.lowlevel.checkpoint()
        return []

    def needs_template(self, spec: ContainerSpec) -> bool:
        return not spec.reuse

    def template_unsupported_reason(self, spec: ContainerSpec) -> str:
        return ""

    async def make_template(self, spec: ContainerSpec) -> Template:
        await trio.lowlevel.checkpoint()
        return self

    def task_fields(self, spec: ContainerSpec) -> Iterable[str]:
        self.networks[spec.name] = spec.network
        return [f"n{spec.name}"]


class SimulatedRange(RangeDirectory):
    """A range's real files. The object also stands for the supervisor that `start` spawns."""

    def __init__(self, path: Path, workers: SimulatedWorkers) -> None:
        super().__init__(path)
        self._networks = workers.networks
        self._runtime = workers.runtime
        self._counts = workers.runtime.host.range_workers
        self._failures: dict[int, int] = {}
        self._all_left = trio.Event()

    def is_locked(self) -> bool:
        return bool(self._counts.get(self.path))

    def start(self, program: Sequence[str], workers: range, directives: Iterable[tuple[str, Any]]) -> SimulatedRange:
        self._counts[self.path] = len(workers)
        self._directives = dict(directives)
        self._common = self.spec()
        self._journal = os.open(self.path / "journal", os.O_WRONLY | os.O_APPEND)
        for worker in workers:
            self._runtime.host.machine.kernel.spawn(self._work, worker, os.dup(self._tasks))
        return self

    async def started(self) -> None:
        await self._all_left.wait()

    wait_exited = started

    def try_reap(self) -> None:
        """Do nothing, because there is no process."""

    async def _work(self, worker: int, tasks: int) -> None:
        is_in_range = True
        while is_in_range:
            until_s = self._directives["until_ms"] / 1000 - trio.current_time() + self._runtime.host.clock.monotonic()
            await self._runtime.await_write_lease(self._common, until_s)
            is_expired = trio.current_time() * 1000 >= self._directives["until_ms"]
            is_failing = 0 < self._directives.get("failures_max", 0) <= self._failures.get(worker, 0)
            record = b"" if is_expired or is_failing else os.read(tasks, self._task_bytes)
            if record:
                is_in_range = await self._run_task(worker, int(record[1 : record.index(b"\0")]))
            else:
                self._record(JournalStep.LEFT, worker, 0)
                is_in_range = False
        os.close(tasks)
        self._counts[self.path] -= 1
        if not self._counts[self.path]:
            os.close(self._journal)
            self._all_left.set()

    async def _run_task(self, worker: int, position: int) -> bool:
        """Run a task, and return whether it finished before it became a long-running task."""
        work = range_of(self._common)
        allocation = work.allocation(work.indices()[position])
        spec = task_spec(self._common, work, allocation.id.index, self._networks.pop(str(allocation.id), None))
        spec = replace(spec, labels=labels_of(allocation))
        self._record(JournalStep.BEGAN, worker, position)
        try:
            await self._runtime.prepare(spec)
        except (ContainerError, OSError) as error:
            self._record(JournalStep.ENDED, worker, position, f"error {error}")
            return True
        with suppress(ContainerError):  # The exit has the reason.
            await self._runtime.start(spec)
        with trio.move_on_after(self._directives["lasting_ms"] / 1000) as waiting:
            ending = await self._runtime.wait(spec.name)
        if waiting.cancelled_caught:
            self._record(JournalStep.LASTS, worker, position)
            return False
        self._failures[worker] = 0 if ending.exit_code == 0 else self._failures.get(worker, 0) + 1
        await self._runtime.remove(spec.name)
        self._record(JournalStep.ENDED, worker, position, _describe(ending))
        return True

    def _record(self, step: JournalStep, worker: int, position: int, details: str = "") -> None:
        os.write(self._journal, f"{step} {worker} {position} {details} .\n".encode())


def _describe(ending: Exit) -> str:
    if ending.started_unix_s is None:
        return f"error {ending.error}"
    fields = {
        "exit_code": ending.exit_code,
        "oom_killed": ending.oom_killed,
        "killed_for_others": ending.killed_for_others,
        "timed_out": ending.timed_out,
        "memory_peak_bytes": ending.memory_peak_bytes,
        "cpu_ns": ending.cpu_ns,
        "started_unix_ms": ending.started_unix_s * 1000,
        "ended_unix_ms": ending.ended_unix_s * 1000,
    }
    return "\t".join((*(f"{name} {int(value)}" for name, value in fields.items()), f"result {ending.result}"))

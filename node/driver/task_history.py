"""Record the CPU and memory use of each container on this node over time.

The history is in memory. It is saved after tasks have finished and when the agent stops, so it survives a restart.
"""

import time
from array import array
from collections import OrderedDict
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import trio

from node.base import logs
from node.containers.runtime.protocol import Usage
from node.host.durable_file import write_durably
from node.host.set_aside import set_aside_if_damaged

STEPS_MAX = 120
FINISHED_MAX = 2_000
SAVE_INTERVAL_S = 10.0
SAVED_BYTES_PER_S = 10_000
"""A large history is saved less often, to spare the disk."""

log = logs.get("measuring")


class UsageStep(msgspec.Struct, frozen=True, gc=False):
    """A task's mean CPU use and highest sampled memory use between two times."""

    start_unix_s: float
    end_unix_s: float
    cpu_milli: int
    memory_bytes: int


class _SavedSeries(msgspec.Struct, frozen=True, gc=False, array_like=True):
    times: bytes
    cpu_ns: bytes
    memory_bytes: bytes
    samples_per_step: int
    counter_ns: int


class _Series:
    """The history of one container. When it is full, adjacent steps are merged, so it always covers the whole run."""

    def __init__(self, unix_s: float, counter_ns: int) -> None:
        self._times = array("d", [unix_s])
        """The boundaries of the steps."""
        self._cpu_ns = array("q")
        self._memory_bytes = array("q")
        self._samples_per_step = 1
        self._samples_in_step = 0
        self._counter_ns = counter_ns
        self.latest: UsageStep | None = None

    @classmethod
    def restore(cls, saved: _SavedSeries) -> _Series:
        series = cls(0.0, saved.counter_ns)
        series._times = array("d", saved.times)
        series._cpu_ns = array("q", saved.cpu_ns)
        series._memory_bytes = array("q", saved.memory_bytes)
        series._samples_per_step = saved.samples_per_step
        series.latest = _step(series._times[-2], series._times[-1], series._cpu_ns[-1], series._memory_bytes[-1])
        return series

    def saved(self) -> _SavedSeries:
        arrays = self._times.tobytes(), self._cpu_ns.tobytes(), self._memory_bytes.tobytes()
        return _SavedSeries(*arrays, self._samples_per_step, self._counter_ns)

    def add(self, elapsed_s: float, usage: Usage) -> None:
        # The CPU counter of a plain process decreases when one of its children exits.
        used_ns = max(0, usage.cpu_ns - self._counter_ns)
        self._counter_ns = usage.cpu_ns
        start = self._times[-1]
        self.latest = _step(start, start + elapsed_s, used_ns, usage.memory_bytes)
        if self._samples_in_step == 0:
            if len(self._cpu_ns) == STEPS_MAX:
                self._merge_pairs()
            self._times.append(start)
            self._cpu_ns.append(0)
            self._memory_bytes.append(0)
        self._times[-1] += elapsed_s
        self._cpu_ns[-1] += used_ns
        self._memory_bytes[-1] = max(self._memory_bytes[-1], usage.memory_bytes)
        self._samples_in_step = (self._samples_in_step + 1) % self._samples_per_step

    def _merge_pairs(self) -> None:
        self._times = self._times[::2]
        self._cpu_ns = array("q", map(int.__add__, self._cpu_ns[::2], self._cpu_ns[1::2]))
        self._memory_bytes = array("q", map(max, self._memory_bytes[::2], self._memory_bytes[1::2]))
        self._samples_per_step *= 2

    def steps(self) -> list[UsageStep]:
        return list(map(_step, self._times, self._times[1:], self._cpu_ns, self._memory_bytes))


def _step(start_unix_s: float, end_unix_s: float, cpu_ns: int, memory_bytes: int) -> UsageStep:
    cpu_milli = round(cpu_ns / 1e6 / max(end_unix_s - start_unix_s, 0.001))
    return UsageStep(round(start_unix_s, 1), round(end_unix_s, 1), cpu_milli, memory_bytes)


def _write(path: Path, data: bytes) -> None:
    try:
        write_durably(path, data)
    except OSError as error:
        log.warning("cannot write the usage history of tasks", path=str(path), why=str(error))


class TaskHistory:
    """The usage history of the running containers and of the last `FINISHED_MAX` finished ones, by container name.

    `containers` returns the current usage of each running container.
    """

    def __init__(self, containers: Callable[[], Mapping[str, Usage]]) -> None:
        self._containers = containers
        self._running: dict[str, _Series] = {}
        self._finished: OrderedDict[str, _Series] = OrderedDict()
        self._sampled_s: float | None = None

    def restore(self, path: Path) -> None:
        """Read the history of the previous agent. That of a running container continues at its next sample."""
        try:
            saved = msgspec.msgpack.decode(path.read_bytes(), type=dict[str, _SavedSeries])
            self._finished.update({name: _Series.restore(series) for name, series in saved.items()})
            self._running = {name: series for name, series in self._running.items() if name not in saved}
        except FileNotFoundError:
            pass
        except (OSError, ValueError, IndexError, msgspec.MsgspecError) as error:
            log.warning("cannot read the usage history of tasks", path=str(path), why=str(error))
            set_aside_if_damaged(path, error)

    async def keep_saved(self, path: Path) -> None:
        newest = None
        try:
            while True:
                await trio.sleep(SAVE_INTERVAL_S)
                if newest != (newest := next(reversed(self._finished), None)):
                    data = self._serialize()
                    await trio.to_thread.run_sync(_write, path, data)
                    await trio.sleep(len(data) / SAVED_BYTES_PER_S)
        finally:
            _write(path, self._serialize())

    def _serialize(self) -> bytes:
        all_series = self._finished | self._running
        return msgspec.msgpack.encode({name: series.saved() for name, series in all_series.items() if series.latest})

    def sample(self, now_s: float) -> None:
        """Sample all containers. `now_s` is a monotonic time, so that a clock change does not distort the rates."""
        elapsed_s = 0.0 if self._sampled_s is None else now_s - self._sampled_s
        self._sampled_s = now_s
        previous, self._running = self._running, {}
        for name, usage in self._containers().items():
            series = previous.pop(name, None)
            if series:
                series.add(elapsed_s, usage)
            else:
                series = self._finished.pop(name, None)
                if series and series.latest:  # It only seemed finished, after a failed sample or a restart.
                    series.add(max(elapsed_s, time.time() - series.latest.end_unix_s), usage)
            self._running[name] = series or _Series(time.time(), usage.cpu_ns)
        self._finished.update((name, series) for name, series in previous.items() if series.latest)
        while len(self._finished) > FINISHED_MAX:
            self._finished.popitem(last=False)

    def steps(self, name: str) -> list[UsageStep]:
        """Return a container's history, oldest first. It is empty if the container has fewer than two samples."""
        series = self._running.get(name) or self._finished.get(name)
        return series.steps() if series else []

    def latest(self, name: str) -> UsageStep | None:
        """Return a running container's use during the last sampling interval, or None if it is not known yet."""
        series = self._running.get(name)
        return series.latest if series else None

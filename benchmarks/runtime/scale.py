"""Measure start time, usage sampling, memory and stop time with many containers on one node.

    python benchmarks/runtime/scale.py [--containers 300] [--rounds 10] [--network] [--json]

Starts are measured with one, a third and all of the containers running, both sequentially and eight at a time. Fofoca
and raw `lxc-execute` alternate (ours, raw, raw, ours, ...), so background load affects them equally.

Fofoca's time runs from `prepare` until `start` returns. The raw time runs until `lxc-execute` has finished its setup,
with the same configuration and with the control groups and writable layer prepared beforehand. The output shows medians
and quartiles over the rounds, and the ratio is computed per round.

Requires root, LXC and busybox. The benchmark cleans up after itself.
"""

import argparse
import json
import os
import shutil
import statistics
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import count
from pathlib import Path

import trio
from start_overhead import BRIDGE, make_image, raw_lxc_runtime, spec

from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.containers.runtime.supervisor import build
from node.host.cgroups import remove_tree
from node.network.bridges import ensure_bridge, remove_interface

CONCURRENCY = 8
SAMPLES = 20
PAUSE_S = 0.05
TARGETS = {"ratio": 1.5, "sample of all ms": 30, "memory of a supervisor KiB": 1024, "stop all s": 10}
"""The upper limits for 300 containers, by the suffix of a metric's name."""
"""`PAUSE_S` precedes each side of a round, because the kernel moves processes between control groups faster if it has
just done so.
"""
SLEEP = ("/bin/busybox", "sleep", "600")
Step = Callable[[ContainerSpec], Awaitable[None]]
Figures = dict[str, Sequence[float]]
"""The median of each metric, followed by its quartiles if it has more than one sample."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--containers", type=int, default=300)
    parser.add_argument(
        "--rounds", type=int, default=10, help="Rounds of eight starts. Single starts use four times as many."
    )
    parser.add_argument("--network", action="store_true", help="Attach containers to a bridge with a veth pair.")
    parser.add_argument("--json", action="store_true", help="Print the medians as one line of JSON.")
    options = parser.parse_args()
    top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
    top.chmod(0o711)
    if options.network:
        ensure_bridge(BRIDGE, "10.213.0.1/16")
    try:
        figures = trio.run(measure, top, options.containers, options.rounds, options.network)
    finally:
        if options.network:
            remove_interface(BRIDGE)
        shutil.rmtree(top)
    if options.json:
        print(json.dumps({name.replace(" ", "_"): round(figure[0], 2) for name, figure in figures.items()}))
        return
    print(f"{'':44}{'median':>9}{'quartiles':>18}   target")
    for name, (median, *quartiles) in figures.items():
        row = f"{name:44}{median:9.2f}" + "".join(f"{quartile:9.2f}" for quartile in quartiles)
        target = next((limit for end, limit in TARGETS.items() if name.endswith(end)), None)
        print(row if target is None else f"{row:71} < {target:g} {'met' if median < target else 'MISSED'}")


async def measure(top: Path, containers: int, rounds: int, network: bool) -> Figures:
    runtime = LxcRuntime(top / "run", build(top / "bin"), f"fofoca-bench-{os.getpid()}")
    raw_runtime = raw_lxc_runtime(top / "raw", build(top / "bin"), f"fofoca-bench-raw-{os.getpid()}")
    race = Race(runtime, raw_runtime, make_image(top / "image"), network)
    running: list[ContainerSpec] = []
    figures: Figures = {}
    try:
        for level in sorted({1, containers // 3, containers}):
            more = [race.spec() for _ in range(level - len(running))]
            await apply_to_all(more, race.start, CONCURRENCY)
            running += more
            figures |= await race.run(f"with {level} running", 1, 4 * rounds)
            figures |= await race.run(f"with {level} running", CONCURRENCY, rounds)
        figures["sample of all ms"] = quartiles(sample_ms(runtime, containers))
        figures["memory of a supervisor KiB"] = quartiles(pss_kib(runtime, running))
        began_cpu_s = time.process_time()
        figures["stop all s"] = (await apply_to_all(running, race.end, containers),)
        figures["stop all own CPU s"] = (time.process_time() - began_cpu_s,)
    finally:
        with trio.CancelScope(shield=True):
            await runtime.purge()
            await raw_runtime.purge()
    return figures


class Race:
    """Starts containers alternately with Fofoca's runtime and with raw lxc-execute."""

    def __init__(self, runtime: LxcRuntime, raw_runtime: LxcRuntime, image: Path, network: bool) -> None:
        self.runtime = runtime
        self._raw_runtime = raw_runtime
        self._image = image
        self._network = network
        self._numbers = count(1)
        self._raw: list[subprocess.Popen[bytes]] = []

    def spec(self) -> ContainerSpec:
        number = next(self._numbers)
        return spec(f"c.{number}", self._image, self._network, SLEEP, f"10.213.{number >> 8}.{number & 255}/16")

    async def run(self, label: str, concurrency: int, rounds: int) -> Figures:
        """Return the milliseconds per container for both sides, and their ratio."""
        ours = list[float]()
        raw = list[float]()
        for number in range(rounds):
            mine, others = ([self.spec() for _ in range(concurrency)] for _ in range(2))
            await apply_to_all(others, self._raw_runtime.prepare, concurrency)
            sides = [(ours, mine, self.start), (raw, others, self.start_raw)]
            for taken, containers, step in sides if number % 2 else reversed(sides):
                await trio.sleep(PAUSE_S)
                taken.append(await apply_to_all(containers, step, concurrency) * 1000 / concurrency)
            await self.remove(mine, others)
        ratios = [mine / other for mine, other in zip(ours, raw, strict=True)]
        named = {"ours ms": ours, "raw ms": raw, "ratio": ratios}
        return {f"{label}, {concurrency} at a time, {name}": quartiles(values) for name, values in named.items()}

    async def start(self, container: ContainerSpec) -> None:
        await self.runtime.prepare(container)
        await self.runtime.start(container)

    async def start_raw(self, container: ContainerSpec) -> None:
        directory = self._raw_runtime._index.directory(container.name)
        command, env = self._raw_runtime._command(container, directory)
        ready = os.open(directory.path / "ready", os.O_RDONLY | os.O_NONBLOCK)
        self._raw.append(subprocess.Popen(command, env=env, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL))
        await trio.lowlevel.wait_readable(ready)
        os.close(ready)

    async def remove(self, mine: Iterable[ContainerSpec], others: Iterable[ContainerSpec]) -> None:
        for process in self._raw:
            process.kill()
            process.wait()
        self._raw.clear()
        for runtime, containers in ((self.runtime, mine), (self._raw_runtime, others)):
            for container in containers:
                runtime._cgroups.kill(container.name)
                await runtime.remove(container.name)
                for path in runtime._cgroups.directories(container.name):
                    remove_tree(path)

    async def end(self, container: ContainerSpec) -> None:
        await self.runtime.stop(container.name, 5)
        await self.runtime.wait(container.name)


async def apply_to_all(containers: Iterable[ContainerSpec], step: Step, concurrency: int) -> float:
    """Apply `step` to each container with limited concurrency, and return the elapsed seconds."""
    limit = trio.CapacityLimiter(concurrency)

    async def apply(container: ContainerSpec) -> None:
        async with limit:
            await step(container)

    began_s = time.perf_counter()
    async with trio.open_nursery() as nursery:
        for container in containers:
            nursery.start_soon(apply, container)
    return time.perf_counter() - began_s


def sample_ms(runtime: LxcRuntime, containers: int) -> list[float]:
    taken = []
    for _ in range(SAMPLES):
        began_s = time.perf_counter()
        assert len(runtime.meter.usage()) == containers
        taken.append((time.perf_counter() - began_s) * 1000)
    return taken


def pss_kib(runtime: LxcRuntime, containers: Iterable[ContainerSpec]) -> list[float]:
    """Return the proportional set size of each container's supervisor, in KiB."""
    sizes_kib = []
    for container in containers:
        pid = runtime._index.directory(container.name).supervisor_pid()
        lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
        sizes_kib.append(float(next(line.split()[1] for line in lines if line.startswith("Pss:"))))
    return sizes_kib


def quartiles(values: Sequence[float]) -> Sequence[float]:
    """Return the median, the lower quartile and the upper quartile."""
    if len(values) < 2:
        return tuple(values)
    low, middle, high = statistics.quantiles(values, n=4, method="inclusive")
    return middle, low, high


if __name__ == "__main__":
    main()

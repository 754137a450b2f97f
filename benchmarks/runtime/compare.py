"""Compare short containers run by Fofoca, lxc-execute, crun, runc, podman and docker.

    python benchmarks/runtime/compare.py [--rounds 20] [--many 48]
                                         [--ways fofoca-agents,fofoca-runtime,...] [--json]

Each round runs one container with each runtime, so background load affects them equally. Each runtime then runs MANY
containers, eight at a time. The output shows the milliseconds (p50 and p95) from the request to the first instruction
and to the observed exit, and containers per second, sequentially and eight at a time. See `scale.py` for 300 concurrent
containers.

All containers run the same static program with only a loopback network, 64 MiB, one core and 64 processes. The runtimes
differ in what they do:

- lxc-execute uses the configuration that Fofoca writes (user namespace, idmapped image, overlay, seccomp, limits).
  Creating and removing its control groups and layer is not timed, so it is a lower bound.
- fofoca-runtime covers the whole lifecycle of a container, including its records on disk.
- fofoca-agents is timed from an HTTP request to one agent, through placement on another, until the API reports the
  exit. Both agents sync their records to disk.
- crun and runc do less than the others. They use no user namespace, overlay or seccomp filter.
- podman and docker use their default confinement without a user namespace.

Requires root, LXC, busybox and a C compiler. Runtimes that are not installed are skipped and listed. The benchmark
cleans up after itself.
"""

import argparse
import contextlib
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import trio
from other_runtimes import OTHER_RUNTIMES, Run, Timing, make_stamp_image, timed
from start_overhead import percentile, raw_lxc_runtime, spec

from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.supervisor import build
from node.host.cgroups import remove_tree

CONCURRENCY = 8
WARM_UP = 2
RAW = "lxc-execute"
RUNTIME = "fofoca-runtime"
AGENTS = "fofoca-agents"
PROGRAMS = {name: name.replace("docker", "dockerd") for name in OTHER_RUNTIMES}
Figures = dict[str, dict[str, float]]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--many", type=int, default=48)
    parser.add_argument("--ways", default=",".join((AGENTS, RUNTIME, RAW, *OTHER_RUNTIMES)))
    parser.add_argument("--json", action="store_true", help="Print the results as one line of JSON.")
    options = parser.parse_args()
    wanted = options.ways.split(",")
    missing = [name for name in wanted if name in PROGRAMS and shutil.which(PROGRAMS[name]) is None]
    with ExitStack() as stack:
        top = Path(tempfile.mkdtemp(prefix="fofoca-bench."))
        stack.callback(shutil.rmtree, top, ignore_errors=True)
        top.chmod(0o711)
        image = make_stamp_image(top / "image")
        ways: dict[str, Run] = {}
        if {RAW, RUNTIME} & set(wanted):
            ways |= stack.enter_context(ours(top, image))
        if AGENTS in wanted:
            from submit_to_running import agents  # Needs a lab's dependencies.

            ways[AGENTS] = stack.enter_context(agents(image))
        for name in OTHER_RUNTIMES:
            if name in wanted and name not in missing:
                ways[name] = stack.enter_context(OTHER_RUNTIMES[name](top, image))
        figures = measure({name: ways[name] for name in wanted if name in ways}, options.rounds, options.many)
    report(figures, missing, options.json)


def measure(ways: dict[str, Run], rounds: int, many: int) -> Figures:
    took: dict[str, list[Timing]] = {name: [] for name in ways}
    for number in range(rounds + WARM_UP):
        for name, run in ways.items():
            times = run(number)
            if number >= WARM_UP:
                took[name].append(times)
    figures: Figures = {}
    for name, run in ways.items():
        figures[name] = one_by_one(took[name])
        figures[name]["together_per_s"] = concurrent_per_s(run, many)
    return figures


def one_by_one(took: list[Timing]) -> dict[str, float]:
    running = [timing.running_ms for timing in took]
    ended = [timing.exit_ms for timing in took]
    return {
        "running_p50_ms": percentile(running, 0.5),
        "running_p95_ms": percentile(running, 0.95),
        "exit_p50_ms": percentile(ended, 0.5),
        "exit_p95_ms": percentile(ended, 0.95),
        "single_per_s": 1000 * len(ended) / sum(ended),
    }


def concurrent_per_s(run: Run, many: int) -> float:
    """Return containers per second, eight at a time. A runtime's optional `prepare` step is not timed."""
    prepare = getattr(run, "prepare", None)
    if prepare is not None:
        prepare(range(1000, 1000 + many))
    with ThreadPoolExecutor(CONCURRENCY) as pool:
        began_s = time.monotonic()
        list(pool.map(run, range(1000, 1000 + many)))
        return many / (time.monotonic() - began_s)


class Loop:
    """A trio event loop in a background thread."""

    def __init__(self) -> None:
        self._ready = threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,), daemon=True)
        self._thread.start()
        self._ready.wait()

    async def _run(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        self._end = trio.Event()
        self._ready.set()
        await self._end.wait()

    def run(self, function: object, *arguments: object) -> object:
        return trio.from_thread.run(function, *arguments, trio_token=self._token)  # type: ignore[arg-type]

    def close(self) -> None:
        self._token.run_sync_soon(self._end.set)
        self._thread.join()


@contextmanager
def ours(top: Path, image: Path) -> Iterator[dict[str, Run]]:
    runtime = LxcRuntime(top / "run", build(top / "bin"), f"fofoca-bench-{os.getpid()}")
    raw = raw_lxc_runtime(top / "raw", build(top / "bin"), f"fofoca-bench-raw-{os.getpid()}")
    loop = Loop()
    try:
        yield {RUNTIME: RuntimeRunner(runtime, loop, image), RAW: RawLxcRunner(raw, loop, image)}
    finally:
        loop.run(runtime.purge)
        loop.run(raw.purge)
        loop.close()


class RuntimeRunner:
    """Runs a container with Fofoca's runtime and no agent: prepare, start, wait and remove."""

    def __init__(self, runtime: LxcRuntime, loop: Loop, image: Path) -> None:
        self._runtime = runtime
        self._loop = loop
        self._image = image

    def __call__(self, number: int) -> Timing:
        return self._loop.run(self._run, number)  # type: ignore[return-value]

    async def _run(self, number: int) -> Timing:
        container = spec(f"o.{number}", self._image, network=False, argv=("/bin/stamp",))
        begin = time.monotonic_ns()
        await self._runtime.prepare(container)
        await self._runtime.start(container)
        ending = await self._runtime.wait(container.name)
        end = time.monotonic_ns()
        assert ending.exit_code == 0, ending
        stamp = int(self._runtime.output.read_log(container.name, "stdout", 0, 100).data)
        await self._runtime.remove(container.name)
        return Timing((stamp - begin) / 1e6, (end - begin) / 1e6)


class RawLxcRunner:
    """Runs a container with `lxc-execute` alone.

    Containers for the concurrent run are prepared in advance, and removed when the runtime is purged.
    """

    def __init__(self, runtime: LxcRuntime, loop: Loop, image: Path) -> None:
        self._runtime = runtime
        self._loop = loop
        self._image = image
        self._prepared: set[int] = set()

    def _spec(self, number: int) -> object:
        return spec(f"r.{number}", self._image, network=False, argv=("/bin/stamp",))

    def prepare(self, numbers: range) -> None:
        for number in numbers:
            self._loop.run(self._runtime.prepare, self._spec(number))
            self._prepared.add(number)

    def __call__(self, number: int) -> Timing:
        container = self._spec(number)
        if number not in self._prepared:
            self._loop.run(self._runtime.prepare, container)
        name: str = container.name  # type: ignore[attr-defined]
        directory = self._runtime._index.directory(name)
        command, env = self._runtime._command(container, directory)  # type: ignore[arg-type]
        ready = os.open(directory.path / "ready", os.O_RDONLY | os.O_NONBLOCK)  # The hook signals readiness.
        took = timed(command, env)
        os.close(ready)
        if number not in self._prepared:
            for path in self._runtime._cgroups.directories(name):
                remove_tree(path)
            self._loop.run(self._runtime.remove, name)
        return took


def versions() -> dict[str, str]:
    commands = {name: [program, "--version"] for name, program in PROGRAMS.items()} | {
        "lxc": ["lxc-execute", "--version"]
    }
    versions = {"kernel": platform.release(), "cores": str(os.cpu_count()), "python": sys.version.split()[0]}
    for name, command in commands.items():
        with contextlib.suppress(OSError):
            lines = subprocess.run(command, capture_output=True, text=True, check=False).stdout.splitlines()
            versions[name] = lines[0] if lines else "?"
    return versions


def report(figures: Figures, missing: list[str], as_json: bool) -> None:
    over_raw = {
        f"{name.replace('-', '_')}_over_lxc_execute_{key}": figures[name][key] / figures[RAW][key]
        for name in (RUNTIME, AGENTS)
        for key in ("running_p50_ms", "exit_p50_ms")
        if name in figures and RAW in figures
    }
    if as_json:
        flat = {f"{name.replace('-', '_')}_{key}": value for name, row in figures.items() for key, value in row.items()}
        print(json.dumps({key: round(value, 2) for key, value in (flat | over_raw).items()}))
        return
    print("  ".join(f"{name}: {version}" for name, version in versions().items()))
    print(f"{'':16}{'running':>9}{'p95':>8}{'exit':>9}{'p95 ms':>8}{'one/s':>8}{'eight/s':>9}")
    for name, row in figures.items():
        values = list(row.values())
        print(
            f"{name:16}{values[0]:9.1f}{values[1]:8.1f}{values[2]:9.1f}{values[3]:8.1f}{values[4]:8.1f}{values[5]:9.1f}"
        )
    for name, value in over_raw.items():
        print(f"{name}: {value:.2f}")
    if missing:
        print(f"not installed: {', '.join(missing)}")


if __name__ == "__main__":
    main()

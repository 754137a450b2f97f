"""A minimal substitute for an agent, run as a separate process that tests can kill or put into namespaces.

The arguments are one of:

    census ROOT CGROUP_ROOT IMAGE COUNT SEED   Run COUNT containers and kill them in different ways.
    start ROOT CGROUP_ROOT IMAGE KIND          Start containers until this process is killed.
"""

import json
import os
import random
import signal
import sys
from contextlib import suppress
from dataclasses import replace
from itertools import count
from pathlib import Path

import trio

from node.containers.runtime import supervisor
from node.containers.runtime.directory_pool import PREFIX
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.process import ProcessRuntime
from node.containers.runtime.spec import ContainerSpec, FileMounts, VolumeMount
from node.host.mounts.staged_mounts import scratch_unavailable_reason
from node.host.mounts.volumes import VolumeRoot
from node.network.bridges import ensure_bridge, remove_interface
from node.network.interface import NetworkSpec
from node.network.pools import AddressPool, AddressRange
from scheduler.model.spec.files import Scratch
from tests.waiting import HANG_S, until

BRIDGE = "ffcensus"
POOL = AddressRange.parse("10.213.9.0/24")
FATES = ("exits", "stopped", "removed", "supervisor", "lxc-execute", "command", "early supervisor", "early lxc-execute")
TOGETHER = 8


def create_runtime(kind: str, root: Path, cgroup_root: str) -> LxcRuntime | ProcessRuntime:
    program = supervisor.build(root / "bin")
    return LxcRuntime(root, program, cgroup_root) if kind == "lxc" else ProcessRuntime(root, program)


def spec(name: str, image: Path | None, line: str, network: NetworkSpec | None = None) -> ContainerSpec:
    if image is None:
        return ContainerSpec(name=name, argv=("sh", "-c", line))
    return ContainerSpec(
        name=name,
        argv=("sh", "-c", line),
        rootfs=image,
        user_base=300_000,
        memory_bytes=64 << 20,
        cpu_milli=100,
        pids_max=20,
        network=network,
    )


class Census:
    def __init__(self, runtime: LxcRuntime, image: Path, pool: AddressPool, rng: random.Random) -> None:
        self.runtime = runtime
        self.image = image
        self.pool = pool
        self.rng = rng
        self.failures: list[str] = []

    async def run_container(self, name: str, fate: str, limit: trio.CapacityLimiter) -> None:
        async with limit:
            network = NetworkSpec(BRIDGE, f"{self.pool.allocate(name, trio.current_time())}/24", POOL.gateway)
            container = spec(name, self.image, "exit 7" if fate == "exits" else "sleep 60", network)
            if self.rng.random() < 0.3:
                container = replace(container, files=self.files())
            await self.runtime.prepare(container)
            with trio.fail_after(30):
                try:
                    async with trio.open_nursery() as nursery:
                        if fate.startswith("early"):
                            nursery.start_soon(self.kill_early, name, fate)
                        await self.runtime.start(container)
                    await self.finish_container(name, fate)
                except* StartError as errors:
                    if not fate.startswith("early"):
                        self.failures.append(f"{name} ({fate}) did not start: {errors.exceptions[0]}")
            with trio.fail_after(30):
                await self.runtime.remove(name)
            self.pool.release(name, trio.current_time())

    def files(self) -> FileMounts:
        """Return mounts with a volume and a loop device. The image's directory serves as an arbitrary volume root."""
        volume = VolumeMount(VolumeRoot("image", self.image), "ana", "", "/volume", writable=False)
        return FileMounts(
            volumes=(volume,), scratch=None if scratch_unavailable_reason() else Scratch(size_bytes=8 << 20)
        )

    async def kill_early(self, name: str, fate: str) -> None:
        await trio.sleep(self.rng.uniform(0.0, 0.04))
        self.kill_process(name, fate)

    async def finish_container(self, name: str, fate: str) -> None:
        await trio.sleep(self.rng.uniform(0.0, 0.1))
        if fate == "removed":
            return
        if fate == "stopped" or fate.startswith("early"):  # an early kill may have missed
            await self.runtime.stop(name, 10)
        elif fate != "exits":
            await until(lambda: self.kill_process(name, fate))  # the target may not exist yet
        exit_status = await self.runtime.wait(name)
        expected = {"exits": 7, "stopped": 143}
        if fate in expected and exit_status.exit_code != expected[fate]:
            self.failures.append(f"{name} ({fate}): {exit_status}")
        if fate == "supervisor" and exit_status.error is None:
            self.failures.append(f"{name}: nobody noticed its supervisor's death: {exit_status}")

    def kill_process(self, name: str, fate: str) -> bool:
        """Kill the process that `fate` selects. Return False if there is no such process."""
        directory = self.runtime._index.directory(name)
        if fate.endswith("supervisor"):
            return supervisor.send_signal(directory, signal.SIGKILL)
        for pid in sorted(self.runtime._cgroups.processes(name)):
            with suppress(OSError):
                is_lxc = Path(f"/proc/{pid}/comm").read_text().strip() == "lxc-execute"
                if is_lxc == fate.endswith("lxc-execute"):
                    os.kill(pid, signal.SIGKILL)
                    return True
        return False

    def leftovers(self) -> list[str]:
        interfaces = set(os.listdir("/sys/class/net")) - {"lo", BRIDGE}
        left = [f"interface {name}" for name in interfaces]
        left += [f"group {name}" for name in self.runtime._cgroups.names()]
        left += [f"file {entry}" for entry in self.runtime._root.iterdir() if not entry.name.startswith(PREFIX)]
        left += [f"mount of {name}" for name in self.runtime._filesystems.staging.names()]
        for path in Path("/sys/block").glob("loop*/loop/backing_file"):
            with suppress(OSError):  # another test's device was just removed
                if path.read_text().startswith(str(self.runtime._root)):
                    left.append(f"loop device {path}")
        left += [f"address of {name}" for name in self.pool._held]
        left += [f"child {pid}" for pid in Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()]
        return left


async def census(root: Path, cgroup_root: str, image: Path, number: int, seed: int) -> None:
    rng = random.Random(seed)
    ensure_bridge(BRIDGE, f"{POOL.gateway}/24")
    runtime = create_runtime("lxc", root, cgroup_root)
    assert isinstance(runtime, LxcRuntime)
    descriptors = len(os.listdir("/proc/self/fd"))
    checker = Census(runtime, image, AddressPool(POOL, {}, {}), rng)
    limit = trio.CapacityLimiter(TOGETHER)
    try:
        async with trio.open_nursery() as nursery:
            for index in range(number):
                nursery.start_soon(checker.run_container, f"{index}.1.1", FATES[index % len(FATES)], limit)
        with trio.move_on_after(HANG_S / 4):  # the kernel removes a dead namespace's interfaces asynchronously
            await until(lambda: not checker.leftovers())
        left = checker.leftovers()
        runtime._filesystems.staging._maps.close()  # these descriptors are cached on purpose
        if len(os.listdir("/proc/self/fd")) != descriptors:
            left.append(f"descriptors: {descriptors} before, {os.listdir('/proc/self/fd')} after")
    finally:
        with trio.CancelScope(shield=True):
            await runtime.purge()
        remove_interface(BRIDGE)
    print(json.dumps({"wrong": checker.failures, "left": left}))


async def start_forever(root: Path, cgroup_root: str, image: Path, kind: str) -> None:
    runtime = create_runtime(kind, root, cgroup_root)
    print("ready", flush=True)
    for number in count():
        container = spec(f"{number}.1.1", image if kind == "lxc" else None, "sleep 60" if number % 2 else "exit 3")
        await runtime.prepare(container)
        await runtime.start(container)
        if number % 3 == 2:
            await runtime.remove(container.name)


if __name__ == "__main__":
    mode, root, cgroup_root, image, *rest = sys.argv[1:]
    if mode == "census":
        trio.run(census, Path(root), cgroup_root, Path(image), int(rest[0]), int(rest[1]))
    else:
        trio.run(start_forever, Path(root), cgroup_root, Path(image), rest[0])

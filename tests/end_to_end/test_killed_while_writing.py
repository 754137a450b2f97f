"""If an agent is killed after preparing a container but before persisting its allocation, the container never runs and
is removed.

When run as a program with the arguments `DIRECTORY CGROUP_ROOT IMAGE`, this module acts as that agent.
"""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest
import trio

from node.containers.allocations.runner import AllocationRunner
from node.containers.runtime import supervisor
from node.containers.runtime.factory import lxc_problems
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.images.store import ImageStore
from tests.end_to_end.lxc_containers import find_leftovers
from tests.node.conftest import ALLOCATION_ID, Disk
from tests.node.host.folders import import_folder
from tests.waiting import until

REPOSITORY = Path(__file__).parents[2]
LAST_PREPARED_FILE = "orders"


async def agent(directory: Path, cgroup_root: str, image: Path, nursery: trio.Nursery) -> tuple[Disk, AllocationRunner]:
    store = await ImageStore.open(directory / "images")
    disk = Disk(directory, store, (await import_folder(store, "busybox", image)).digest)
    program = supervisor.build(directory / "bin")
    return disk, disk.create_runner(nursery, lambda _: LxcRuntime(directory, program, cgroup_root))


async def prepare_and_hang(directory: str, cgroup_root: str, image: str) -> None:
    async with trio.open_nursery() as nursery:
        disk, runner = await agent(Path(directory), cgroup_root, Path(image), nursery)
        allocation = disk.allocation("true")
        spec = msgspec.structs.replace(allocation.spec, network="none")
        runner.prepare_early(msgspec.structs.replace(allocation, spec=spec))
        await trio.sleep_forever()


@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))
async def test_prepared_but_unpersisted_container_never_runs_and_is_removed(busybox_image: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="fofoca-agent.") as name:
        directory = Path(name)
        cgroup_root = f"fofoca-test-{os.getpid()}-writing"
        directory.chmod(0o711)
        container = directory / "containers" / str(ALLOCATION_ID)
        command = [sys.executable, "-m", __spec__.name, name, cgroup_root, str(busybox_image)]
        with subprocess.Popen(command, cwd=REPOSITORY) as killed:
            try:
                await until(lambda: (container / LAST_PREPARED_FILE).exists() or killed.poll() is not None)
                assert killed.poll() is None
            finally:
                killed.kill()
        assert not (container / "supervisor").exists()
        async with trio.open_nursery() as nursery:
            disk, runner = await agent(directory, cgroup_root, busybox_image, nursery)
            assert await runner.find_allocations() == []
            await runner.recover([])
        assert not container.exists()
        assert disk.events == []
        await disk.runtime.purge()
        assert find_leftovers(directory, cgroup_root) == []


if __name__ == "__main__":
    trio.run(prepare_and_hang, *sys.argv[1:])

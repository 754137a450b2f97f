"""An agent that is killed while it writes an allocation down has set its container up: nothing runs, nothing is left.

As a program it is that agent: FOLDER CGROUP_ROOT IMAGE.
"""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec
import pytest
import trio

from node.containers.allocations.runner import AllocationRunner
from node.containers.images.store import ImageStore
from node.containers.runtime import supervisor
from node.containers.runtime.factory import lxc_obstacles
from node.containers.runtime.lxc.runtime import LxcRuntime
from tests.end_to_end.test_runtime_crash_recovery import traces
from tests.node.base.host.folders import import_folder
from tests.node.conftest import MINE, Disk

REPOSITORY = Path(__file__).parents[2]
SET_UP_LAST = "orders"


async def agent(folder: Path, cgroup_root: str, image: Path, nursery: trio.Nursery) -> tuple[Disk, AllocationRunner]:
    store = await ImageStore.open(folder / "images")
    disk = Disk(folder, store, (await import_folder(store, "busybox", image)).digest)
    program = supervisor.build(folder / "bin")
    return disk, disk.agent(nursery, lambda _: LxcRuntime(folder, program, cgroup_root))


async def set_up_for_ever(folder: str, cgroup_root: str, image: str) -> None:
    async with trio.open_nursery() as nursery:
        disk, hands = await agent(Path(folder), cgroup_root, Path(image), nursery)
        allocation = disk.allocation("true")
        spec = msgspec.structs.replace(allocation.spec, network="none")
        hands.expect(msgspec.structs.replace(allocation, spec=spec))
        await trio.sleep_forever()


@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.skipif(bool(lxc_obstacles()), reason="; ".join(lxc_obstacles()))
async def test_what_was_set_up_and_never_written_down_did_not_run_and_is_removed(busybox_image: Path) -> None:
    with tempfile.TemporaryDirectory(prefix="fofoca-agent.") as name:
        folder, cgroup_root = Path(name), f"fofoca-test-{os.getpid()}-writing"
        folder.chmod(0o711)
        container = folder / "containers" / str(MINE)
        command = [sys.executable, "-m", __spec__.name, name, cgroup_root, str(busybox_image)]
        with trio.fail_after(60), subprocess.Popen(command, cwd=REPOSITORY) as killed:
            try:
                while not (container / SET_UP_LAST).exists():
                    assert killed.poll() is None
                    await trio.sleep(0.01)
            finally:
                killed.kill()
        assert not (container / "supervisor").exists()
        async with trio.open_nursery() as nursery:
            disk, hands = await agent(folder, cgroup_root, busybox_image, nursery)
            assert await hands.find() == []
            await hands.recover([])
        assert not container.exists()
        assert disk.events == []
        await disk.runtime.purge()
        assert traces(folder, cgroup_root) == []


if __name__ == "__main__":
    trio.run(set_up_for_ever, *sys.argv[1:])

"""The runtime adopts a container that release 0.6 created from a template for single tasks."""

import os
import subprocess
import sys

import pytest

from node.containers.runtime.spec import ContainerSpec
from tests.upgrade import released

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

START_TWO = """
import sys, trio
from pathlib import Path
from node.containers.runtime import supervisor
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec

async def main(root, group, image):
    runtime = LxcRuntime(Path(root), supervisor.build(Path(root, "bin")), group)
    for name in ("1.0.1", "2.0.1"):
        spec = ContainerSpec(name=name, argv=("sleep", "600"), rootfs=Path(image), user_base=300_000)
        await runtime.prepare(spec)
        await runtime.start(spec)

trio.run(main, *sys.argv[1:])
"""


@pytest.mark.parametrize("released_code", [released.COMMITS[5]], indirect=True, ids=["0.6"])
async def test_container_from_a_template_is_adopted_and_its_directory_reused(released_code, lxc_runtime, busybox_image):
    containers = lxc_runtime._root
    command = [sys.executable, "-c", START_TWO, containers.parent, lxc_runtime._cgroups.root, busybox_image]
    subprocess.run(command, env=os.environ | released.environment(released_code), check=True)
    assert (containers / "2.0.1/template").exists()

    assert [container.running for container in await lxc_runtime.recover()] == [True, True]
    await lxc_runtime.stop("2.0.1", 0)
    ended = await lxc_runtime.wait("2.0.1")
    assert (ended.exit_code, ended.launch_failed) == (137, False)
    await lxc_runtime.remove("2.0.1")
    assert lxc_runtime._cgroups.names() == {"1.0.1"}

    spec = ContainerSpec(name="3.0.1", argv=("true",), rootfs=busybox_image, user_base=300_000)
    await lxc_runtime.prepare(spec)
    await lxc_runtime.start(spec)
    assert (await lxc_runtime.wait(spec.name)).exit_code == 0
    assert not list(containers.glob("*/template"))

"""A real container with the login profile opens only its own GPUs, although the node lists none of the others."""

import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from node.containers.runtime.limits import AdditionalLimits
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import Login
from node.host.devices.cdi import device_file
from node.host.devices.login_devices import rules_without
from tests.end_to_end.test_job_reuse import WAIT, Jobs

pytestmark = [pytest.mark.lxc, pytest.mark.root]
DEVICES = {"nvidia-a": (195, 200), "nvidia-b": (195, 201), "render": (226, 250), "fuse": (10, 229), "late": (4000, 0)}
"""No driver serves these numbers, except for FUSE's. `late` stands for a driver that loads after the job's start."""


@pytest.fixture
def devices() -> Iterator[str]:
    """Create the device files, and yield the prefix of their paths."""
    prefix = f"/dev/fofoca-gpus-{os.getpid()}-"
    try:
        for name, numbers in DEVICES.items():
            os.mknod(prefix + name, stat.S_IFCHR, os.makedev(*numbers))
            os.chmod(prefix + name, 0o666)
        yield prefix
    finally:
        for name in DEVICES:
            Path(prefix + name).unlink(missing_ok=True)


async def test_login_job_and_its_sessions_open_only_the_assigned_gpu(lxc_runtime: LxcRuntime, devices: str) -> None:
    probe = f"for name in {' '.join(DEVICES)}; do (: <{devices}$name) 2>&1 | grep -q permitted || echo $name; done"
    gpu = device_file(f"{devices}nvidia-b")
    assert gpu is not None
    login = Login(rules_without(()))
    lxc_runtime.allow_devices(["c *:* rwm", *login.device_rules, gpu.rule])  # An agent of 0.10 leaves the first rule.
    jobs = Jobs(lxc_runtime)
    with_gpu = {"login": login, "limits": AdditionalLimits(devices=(gpu,))}
    for changes, expected in ((with_gpu, "nvidia-b\nfuse\n"), ({"login": login}, "fuse\n")):
        results = [await jobs.run(probe, **changes) for _ in range(3)]
        assert [result.output for result in results] == [expected] * 3
        assert results[-1].within, "a reused container is covered too"

    spec = await jobs.start(WAIT, **with_gpu)
    command = [*lxc_runtime.access.attach_command(spec.name).command, "bash", "-c", probe]
    assert (await trio.run_process(command, capture_stdout=True)).stdout == b"nvidia-b\nfuse\n"
    with subprocess.Popen(["bash", "-c", f"read; {probe}"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as ssh:
        descriptor = lxc_runtime.access.adopt_process(spec.name, ssh.pid)
        assert descriptor is not None
        os.close(descriptor)
        assert ssh.communicate(b"\n")[0] == b"nvidia-b\nfuse\n"

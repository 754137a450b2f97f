"""Each real container gets only its own devices, together with the settings from the vendor's CDI specification."""

import json
import os
import re
import shutil
import stat
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
import trio

from node.containers.allocations.resources.device_grants import DeviceGrants
from node.containers.runtime.factory import lxc_problems
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from node.host.devices.cdi import read_kinds
from node.host.devices.device_instances import DevicesUnavailable, describe_instances, rules, usable
from node.host.devices.device_pool import DevicePool
from scheduler.model.resources import Resources

pytestmark = [pytest.mark.lxc, pytest.mark.root]
FUSE, LOOP_CONTROL = os.makedev(10, 229), os.makedev(10, 237)
"""Devices that have no effect when opened."""
CDI_SPEC = """
cdiVersion: 0.5.0
kind: fofoca.test/gpu
devices:
    - {{name: "0", containerEdits: {{deviceNodes: [{{path: {one}}}]}}}}
    - {{name: "1", containerEdits: {{deviceNodes: [{{path: {two}}}]}}}}
containerEdits:
    env: [DESCRIBED=yes]
    mounts: [{{hostPath: {library}, containerPath: /lib64/libtest.so.1.2}}]
    hooks: [{{hookName: createContainer, path: /bin/false}}]
"""


@dataclass
class Host:
    """The runtime and device grants of a host with two GPUs."""

    runtime: LxcRuntime
    grants: DeviceGrants


@pytest.fixture
def gpus() -> Iterator[tuple[Path, Path]]:
    """Create two device files that act as GPUs."""
    paths = tuple(Path(f"/dev/fofoca-test-{os.getpid()}-{number}") for number in range(2))
    try:
        for path, number in zip(paths, (FUSE, LOOP_CONTROL), strict=True):
            os.mknod(path, stat.S_IFCHR | 0o600, number)
        yield paths[0], paths[1]
    finally:
        for path in paths:
            path.unlink(missing_ok=True)


@pytest.fixture
def public_folder() -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="fofoca-devices."))
    directory.chmod(0o755)
    yield directory
    shutil.rmtree(directory)


@pytest.fixture(params=["at startup", "later"])
async def host(
    gpus: tuple[Path, Path], program: tuple[str, ...], public_folder: Path, request: pytest.FixtureRequest
) -> AsyncIterator[Host]:
    if lxc_problems() or shutil.which("busybox") is None:
        pytest.skip("no containers here")
    library = public_folder / "libtest.so.1.2"
    cdi_directory = public_folder / "cdi"
    library.write_text("a library")
    (public_folder / "libtest.so.1").symlink_to(library.name)
    cdi_directory.mkdir()
    (cdi_directory / "test.yaml").write_text(CDI_SPEC.format(one=gpus[0], two=gpus[1], library=library))
    instances = usable(describe_instances({"gpu": "a100:fofoca.test/gpu"}, read_kinds([cdi_directory]), find=False))
    root = Path(tempfile.mkdtemp(prefix="fofoca-lxc."))
    root.chmod(0o711)
    initial = instances if request.param == "at startup" else {}
    runtime = LxcRuntime(root, program, f"fofoca-test-{os.getpid()}/{root.name[-8:]}", rules(initial))
    try:
        grants = DeviceGrants(DevicePool(root / "devices.json", initial), runtime.features)
        if not initial:
            runtime.allow_devices(rules(instances))
            await grants.update(instances)
        yield Host(runtime, grants)
    finally:
        with trio.CancelScope(shield=True):
            await runtime.purge()
        shutil.rmtree(root)


async def output(host: Host, spec: ContainerSpec) -> str:
    await host.runtime.prepare(spec)
    await host.runtime.start(spec)
    await host.runtime.wait(spec.name)
    return host.runtime.output.read_log(spec.name, "stdout", 0, 4096).data.decode()


async def test_container_opens_its_own_device_and_sees_no_other(host: Host, busybox_image: Path) -> None:
    opened = "dd if=$(echo /dev/fofoca-test*) count=0 2>/dev/null; echo $? $CUDA_VISIBLE_DEVICES $DESCRIBED"
    script = f"ls /dev | grep fofoca; {opened}; cat $LD_LIBRARY_PATH/*1"
    request = Resources(100, 32 << 20, (("gpu", 1), ("gpu/a100", 1)))
    outputs = []
    for name in ("1.0.1", "1.1.1"):
        spec = ContainerSpec(name=name, argv=("sh", "-c", script), rootfs=busybox_image, user_base=300_000)
        granted_spec = await host.grants.add(spec, request)
        assert dict(granted_spec.env)["LD_LIBRARY_PATH"] != "/lib64", "it would also expose the image's libraries"
        outputs.append(await output(host, granted_spec))
        listed = host.runtime._cgroups.directory("devices", name)
        if listed is not None and (listed / "devices.list").exists():  # cgroup v1; on v2 an LXC program holds the rules
            allowed = (listed / "devices.list").read_text()
            assert [rule in allowed for rule in ("c 10:229 rw", "c 10:237 rw")] == [name == "1.0.1", name == "1.1.1"]
    device = f"fofoca-test-{os.getpid()}"
    assert outputs == [f"{device}-{number}\n0 0 yes\na library" for number in range(2)]
    plain = ContainerSpec(name="1.2.1", argv=("ls", "/dev"), rootfs=busybox_image, user_base=300_000)
    assert device not in await output(host, await host.grants.add(plain, Resources(100, 32 << 20)))
    granted_spec.host_files[0].path.unlink()
    with pytest.raises(DevicesUnavailable, match=r"libtest\.so\.1\.2 is missing"):
        await host.grants.add(granted_spec, request)
    await host.grants.update({})
    with pytest.raises(DevicesUnavailable):
        await host.grants.add(plain, request)


PROBE = r"""
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <sys/syscall.h>
#include <unistd.h>
int main(void) {
    printf("driver=%d ", dlopen("libcuda.so.1", RTLD_NOW) != NULL);
    printf("numa=%d ", syscall(SYS_get_mempolicy, 0, 0, 0, 0, 0) == 0 || errno != EPERM);
    printf("mps=%d", fopen("/tmp/nvidia-mps/log", "w") != NULL);
}
"""


def build_glibc_image(image: Path) -> None:
    """Create an image with PROBE, its libraries and the host's library cache."""
    (image / "etc/ld.so.conf.d").mkdir(parents=True)
    compiler = ["cc", "-o", str(image / "probe"), "-x", "c", "-"]
    subprocess.run(compiler, input=PROBE, text=True, check=True)
    libraries = re.findall(r"/\S+", subprocess.check_output(["ldd", image / "probe"], text=True))
    subprocess.run(["cp", "--parents", "-L", "/etc/ld.so.cache", *libraries, image], check=True)


@pytest.mark.parametrize("host", ["at startup"], indirect=True)
async def test_gpu_job_loads_its_driver_from_the_cache_and_can_use_numa_and_mps(
    host: Host, gpus: tuple[Path, Path], public_folder: Path, busybox_image: Path
) -> None:
    image, driver, pipes = (public_folder / name for name in ("image", "libcuda.so.1", "mps"))
    build_glibc_image(image)
    await trio.run_process(["cc", "-shared", "-o", str(driver), "-x", "c", os.devnull])
    pipes.mkdir()
    pipes.chmod(0o777)
    mounts = [
        {"hostPath": str(driver), "containerPath": "/usr/lib/nvidia/current/libcuda.so.1", "options": ["ro", "bind"]},
        {"hostPath": str(pipes), "containerPath": "/tmp/nvidia-mps", "options": ["nosuid", "bind"]},
    ]
    gpu = {"name": "0", "containerEdits": {"deviceNodes": [{"path": str(gpus[0])}], "mounts": mounts}}
    (public_folder / "gpu.json").write_text(json.dumps({"kind": "fofoca.test/gpu", "devices": [gpu]}))
    await host.grants.update(usable(describe_instances({}, read_kinds([public_folder]), find=True)))
    argv = ("sh", "-c", "cat /etc/ld.so.conf.d/* | head -1; LD_LIBRARY_PATH=/opt /probe")
    spec = ContainerSpec(name="1.0.1", argv=argv, rootfs=image, bases=(busybox_image,), user_base=300_000)
    granted = await host.grants.add(spec, Resources(100, 32 << 20, (("gpu", 1),)))
    assert await output(host, granted) == "/usr/lib/nvidia/current\ndriver=1 numa=1 mps=1"
    assert await output(host, replace(spec, name="2.0.1")) == "driver=0 numa=0 mps=0"

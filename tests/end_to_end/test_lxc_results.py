"""A container's result file reaches its exit record, and never that of another task."""

from dataclasses import replace
from pathlib import Path

import pytest

from node.containers.allocations.task_logs.reported_result import PATH
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec, FileMounts, HostFolders, Login, Session
from tests.waiting import fail_on_hang

pytestmark = [pytest.mark.lxc, pytest.mark.root]

NOBODY = 65534
LOGIN = {
    "rootfs": None,
    "user_base": 0,
    "session": Session(NOBODY, NOBODY),
    "login": Login(),
    "host_folders": HostFolders(system=True),
    "host_network": True,
}
KINDS = {
    "image": {"user": (1000, 1000), "first": True, "files": FileMounts(read_only_root=True)},
    "warm image": {"reuse": "1"},
    "account": LOGIN,
    "warm account": LOGIN | {"reuse": "1"},
}


@pytest.mark.parametrize("kind", KINDS)
async def test_each_task_reports_only_its_own_result(lxc_runtime: LxcRuntime, busybox_image: Path, kind: str) -> None:
    expected = {
        f"umask 077; printf a >{PATH}.new; mv {PATH}.new {PATH}; echo '{{}}'": "file 61",
        "true": "",
        "echo '{}'; echo warning >&2": "line 7b7d",
        f"ln -s /etc/passwd {PATH}": "unreadable",
        f"mkfifo {PATH}": "unreadable",
        f"head -c 4097 /dev/zero >{PATH}": "long_file",
        "! ls -l /proc/self/fd | grep -e socket: -e /dev/shm": "",
    }
    base = ContainerSpec(name="c", argv=("sh",), rootfs=busybox_image, user_base=300_000, memory_bytes=64 << 20)
    for index, (line, result) in enumerate(expected.items()):
        spec = replace(base, name=f"1.{index}.1", argv=("/bin/sh", "-c", line), **KINDS[kind])
        await lxc_runtime.reserve(spec)
        await lxc_runtime.prepare(spec)
        await lxc_runtime.start(spec)
        with fail_on_hang():
            ending = await lxc_runtime.wait(spec.name)
        await lxc_runtime.remove(spec.name)
        assert (ending.exit_code, ending.result) == (0, result), line

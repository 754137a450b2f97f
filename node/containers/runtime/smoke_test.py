"""Test whether containers work on this host, by starting one as an agent would.

Only a real start reveals the restrictions of a host that is itself a container. The test uses its own files and cgroups
and removes them afterwards, so it can run next to an agent. The container has no network.
"""

import os
import shutil
import tempfile
from pathlib import Path

import trio

from node.containers.runtime.errors import ContainerError
from node.containers.runtime.factory import open_runtime
from node.containers.runtime.lxc.exec_failure import NOT_FOUND
from node.containers.runtime.spec import ContainerSpec, Privileges
from node.host.cgroups import CgroupError
from node.host.errors import HostError
from node.host.preflight.checks import Finding, Severity
from node.host.preflight.host_view import HostView

NAME = "test container"
UNMASKED_DIRECTORY = "/run/fofoca-whole"
UNMASK_COMMAND = (
    f"mkdir -p {UNMASKED_DIRECTORY}/proc {UNMASKED_DIRECTORY}/sys && mount -t proc proc {UNMASKED_DIRECTORY}/proc && "
    f"mount -t sysfs sysfs {UNMASKED_DIRECTORY}/sys"
)
MASKED_MESSAGE = (
    "mounts hide parts of /proc or /sys, such as {}, so Linux does not let containers mount their own. If this host is "
    "itself a container, enable nesting for it (LXC: nesting.conf). The following command works until the next boot"
)
SELINUX_HINT = "check security.selinux_context, and list the denials with `ausearch -m avc -ts recent`"
NESTING_HINT = "if this host is itself a container, enable nesting for it, or use a virtual machine"


def try_container(host: HostView) -> Finding:
    """Start and remove a test container. This takes a second, or longer if programs must be compiled."""
    try:
        reason = _run_in_temporary_directory(host)
    except (ContainerError, CgroupError, HostError, OSError) as error:
        reason = str(error)
    if not reason:
        return Finding(NAME, Severity.OK, "runs")
    if "Failed to mount" in reason:
        masked_path = host.masked_kernel_path()
        if masked_path:
            return Finding(NAME, Severity.ERROR, reason, MASKED_MESSAGE.format(masked_path), UNMASK_COMMAND)
    fix = SELINUX_HINT if host.selinux_context else NESTING_HINT
    return Finding(NAME, Severity.ERROR, reason, "tasks cannot start on this host", fix)


def _run_in_temporary_directory(host: HostView) -> str:
    directory = Path(tempfile.mkdtemp(prefix=".trial.", dir=host.nearest_existing(host.data_directory)))
    try:
        directory.chmod(0o711)
        (directory / "image").mkdir()
        (directory / "image").chmod(0o755)
        return trio.run(_run, directory, host)
    finally:
        shutil.rmtree(directory, ignore_errors=True)


async def _run(directory: Path, host: HostView) -> str:
    """Run the test container, and return the error or "".

    The image is empty, so a "command not found" exit proves that the whole setup worked.
    """
    runtime = await open_runtime("lxc", directory, f"fofoca-trial-{os.getpid()}")
    spec = ContainerSpec(
        name="trial",
        argv=("/nothing",),
        rootfs=directory / "image",
        user_base=host.first_user_id,
        privileges=Privileges(selinux_context=host.selinux_context),
        memory_bytes=64 << 20,
        cpu_milli=100,
        pids_max=64,
        time_limit_s=30,
    )
    try:
        await runtime.prepare(spec)
        await runtime.start(spec)
        exit_ = await runtime.wait(spec.name)
    finally:
        with trio.CancelScope(shield=True):
            await runtime.purge()
    if exit_.exit_code == NOT_FOUND:
        return ""
    return exit_.error or f"it exited with code {exit_.exit_code}"

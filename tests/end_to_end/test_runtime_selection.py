"""Test which runtime `open_runtime` selects, and its errors when a runtime is unavailable."""

import os
import shutil
import tempfile
from pathlib import Path

import pytest

from node.containers.runtime import supervisor
from node.containers.runtime.errors import UnavailableError
from node.containers.runtime.factory import lxc_problems, open_runtime
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec

needs_lxc = pytest.mark.skipif(bool(lxc_problems()), reason="; ".join(lxc_problems()))


async def test_process_runtime_needs_no_privileges(tmp_path: Path) -> None:
    runtime = await open_runtime("process", tmp_path)
    assert runtime.name == "process"
    assert runtime.features == {"script", "result_file"}


@pytest.mark.lxc
@needs_lxc
async def test_directory_inaccessible_to_mapped_users_is_reported(tmp_path: Path) -> None:
    closed = tmp_path / "closed"
    closed.mkdir()
    closed.chmod(0o700)
    tmp_path.chmod(0o711)
    with pytest.raises(UnavailableError, match=r"chmod o\+x /"):
        await open_runtime("lxc", closed / "run", f"fofoca-test-{os.getpid()}")


async def test_missing_lxc_is_reported_with_fix(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    supervisor.build(tmp_path / "bin")
    monkeypatch.setenv("PATH", str(tmp_path))
    assert any("install the lxc package" in reason for reason in lxc_problems())
    with pytest.raises(UnavailableError, match="lxc-execute is not installed"):
        await open_runtime("lxc", tmp_path)


@pytest.mark.lxc
@needs_lxc
async def test_agent_never_stops_another_agents_containers(lxc_runtime: LxcRuntime, busybox_image: Path) -> None:
    """Two agents' control groups may have the same name, as by default, or be nested, as in the manual."""
    directories = [Path(tempfile.mkdtemp(prefix="fofoca-other.")) for _ in "ab"]
    for directory in directories:
        directory.chmod(0o711)
    groups = lxc_runtime._cgroups.root
    above = await open_runtime("lxc", directories[0], f"{groups}-above")
    below = await open_runtime("lxc", directories[1], f"{groups}-above/n1")
    unique_name = f"{os.getpid()}.1.1"  # must be unique, since the owning agent is found by this name
    try:
        for name, runtime in ((unique_name, lxc_runtime), ("2.1.1", below)):
            spec = ContainerSpec(name=name, argv=("sleep", "600"), rootfs=busybox_image, user_base=300_000)
            await runtime.prepare(spec)
            await runtime.start(spec)
        with pytest.raises(
            UnavailableError, match=rf"of another agent.* {lxc_runtime._root}\. Set runtime\.cgroup_root"
        ):
            await open_runtime("lxc", directories[0], groups)
        assert await above.recover() == []
        await above.purge()
        assert lxc_runtime.meter.usage()[unique_name].pids
        assert below.meter.usage()["2.1.1"].pids
    finally:
        await below.purge()
    for directory in directories:
        shutil.rmtree(directory)

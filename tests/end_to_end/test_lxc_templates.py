"""A single task's container from a shared template equals one that the agent sets up."""

from __future__ import annotations

from dataclasses import replace

import pytest
import trio

from node.containers.allocations.faults import is_node_fault
from node.containers.runtime.errors import StartError
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import ContainerSpec
from tests.end_to_end.test_lxc_limits import SETTINGS

pytestmark = [pytest.mark.lxc, pytest.mark.root]
NAME = "1.0.1"


@pytest.fixture(params=[(), ("c 10:229 rwm",)], ids=["plain node", "node with devices"])
def base(request, lxc_runtime, busybox_image):
    """Return a spec. On a node with devices, as on cgroup v2, its template has the steps that create its cgroups."""
    lxc_runtime.allow_devices(request.param)
    limits = {"memory_bytes": 32 << 20, "cpu_milli": 300, "cpu_limit_milli": 700, "pids_max": 30}
    return ContainerSpec(name=NAME, argv=("sleep", "600"), rootfs=busybox_image, user_base=300_000, **limits)


async def start(runtime, spec, *, from_template):
    await runtime.reserve(spec)
    await runtime.prepare(spec)
    assert ("placeholder" in (runtime._root / NAME / "orders").read_text()) == from_template
    await runtime.start(spec)


async def run(runtime, spec, script, *, from_template):
    await start(runtime, replace(spec, argv=("sh", "-c", script)), from_template=from_template)
    assert (await runtime.wait(NAME)).exit_code == 0
    output = runtime.output.read_log(NAME, "stdout", 0, 4096).data.decode()
    await runtime.remove(NAME)
    return output


def describe(runtime):
    """Return the running container's configuration, layer and cgroup settings."""
    directory = runtime._root / NAME
    facts = {"config": sorted((directory / "config").read_text().splitlines())}
    for path in (directory / "fs/delta").rglob("*"):
        status = path.lstat()
        facts[path] = (status.st_mode, status.st_uid, status.st_gid, status.st_size)
    for group in runtime._cgroups.directories(NAME):
        for path in group.rglob("*"):
            if path.name in (*SETTINGS, "cpu.shares", "cpu.weight"):
                facts[path] = path.read_text()
    return facts


async def test_template_gives_same_configuration_layer_and_limits(lxc_runtime, base):
    spec = replace(base, hostname="own", hosts=(("db", "192.0.2.1"),), env=(("PATH", "/bin"), ("A", " b ")))
    await start(lxc_runtime, spec, from_template=False)
    expected = describe(lxc_runtime)
    await lxc_runtime.remove(NAME)
    await run(lxc_runtime, replace(base, cpu_limit_milli=900), "true", from_template=True)
    await run(lxc_runtime, replace(base, env=(("SECRET", "x"),)), "true", from_template=True)
    await start(lxc_runtime, spec, from_template=True)
    assert describe(lxc_runtime) == expected


async def test_tasks_see_nothing_of_earlier_tasks_or_other_users(lxc_runtime, base):
    other = replace(base, user_base=400_000)
    await run(lxc_runtime, base, "true", from_template=False)
    await run(lxc_runtime, base, "true", from_template=True)
    await run(lxc_runtime, other, "true", from_template=False)
    script = "test ! -e /left && touch /left && cat /proc/self/uid_map"
    for spec in (base, base, other):
        assert (await run(lxc_runtime, spec, script, from_template=True)).split()[1] == str(spec.user_base)
    assert lxc_runtime._cgroups.names() == set()


async def test_multiline_and_large_variables_reach_the_task(lxc_runtime, base):
    await run(lxc_runtime, base, "true", from_template=False)
    assert await run(lxc_runtime, replace(base, env=(("A", "b\nc"),)), 'echo "$A"', from_template=True) == "b\nc\n"
    large = replace(base, env=tuple((f"V{number}", "x" * 10) for number in range(6000)))
    assert await run(lxc_runtime, large, "echo ${#V99}", from_template=False) == "10\n"


async def test_next_agent_adopts_task_with_its_own_time_limit(lxc_runtime, base, program):
    await run(lxc_runtime, base, "true", from_template=False)
    await run(lxc_runtime, base, "true", from_template=True)
    spec = replace(base, time_limit_s=0.3)
    await start(lxc_runtime, spec, from_template=True)
    restarted = LxcRuntime(lxc_runtime._root.parent, program, lxc_runtime._cgroups.root)
    assert [container.spec for container in await restarted.recover()] == [spec]
    with trio.fail_after(60):
        assert (await restarted.wait(NAME)).timed_out


async def test_failure_to_write_the_container_is_the_nodes_fault(lxc_runtime, base):
    await run(lxc_runtime, base, "true", from_template=False)
    await lxc_runtime.prepare(base)
    config = lxc_runtime._root / NAME / "config"
    config.unlink(missing_ok=True)
    config.mkdir()
    with pytest.raises(StartError, match="cannot create the container's files") as raised:
        await lxc_runtime.start(base)
    assert is_node_fault(raised.value)

"""Killing agents between any two steps, or supervisors and lxc-execute at random, loses no state and leaks no
resources.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import trio

from node.containers.runtime import supervisor
from node.containers.runtime.factory import lxc_problems
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.process import ProcessRuntime
from tests.end_to_end.lxc_containers import find_leftovers

AGENT = (sys.executable, "-m", "tests.end_to_end.runtime_agent")
REPOSITORY = Path(__file__).parents[2]
MISSING = [*lxc_problems(), *([] if shutil.which("busybox") else ["no busybox"])]
needs_lxc = pytest.mark.skipif(bool(MISSING), reason="; ".join(MISSING))
ISOLATED_HOST = """
mkdir "$1"
mount --rbind /sys "$1"
mount -t sysfs sysfs /sys
mount --rbind "$1/fs/cgroup" /sys/fs/cgroup
if [ -d /sys/kernel/security ]; then mount --rbind "$1/kernel/security" /sys/kernel/security; fi
shift; ip link set lo up; exec "$@"
"""
"""A new network namespace needs its own /sys, under which the cgroups and AppArmor's files must be mounted again."""


@pytest.fixture
def root() -> Iterator[Path]:
    top = Path(tempfile.mkdtemp(prefix="fofoca-agent."))
    top.chmod(0o711)
    yield top
    shutil.rmtree(top)


@pytest.mark.lxc
@pytest.mark.root
@pytest.mark.slow
@needs_lxc
def test_killing_many_containers_leaks_no_resources(root: Path, busybox_image: Path) -> None:
    seed = random.randrange(1 << 32)
    cgroup_root = f"fofoca-test-{os.getpid()}-census"
    command = [
        "unshare",
        "--net",
        "--mount",
        "--propagation",
        "private",
        "sh",
        "-ec",
        ISOLATED_HOST,
        "sh",
        f"{root}/sys",
    ]
    command += [*AGENT, "census", f"{root}/run", cgroup_root, str(busybox_image), "32", str(seed)]
    (root / "run").mkdir(mode=0o711)
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, f"seed {seed}: {done.stderr}"
    assert json.loads(done.stdout) == {"wrong": [], "left": []}, f"seed {seed}"
    assert find_leftovers(root, cgroup_root) == [], f"seed {seed}"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["process", pytest.param("lxc", marks=[pytest.mark.lxc, pytest.mark.root, needs_lxc])])
async def test_agent_can_be_killed_between_any_two_steps(kind: str, root: Path, busybox_image: Path) -> None:
    seed = random.randrange(1 << 32)
    rng = random.Random(seed)
    cgroup_root = f"fofoca-test-{os.getpid()}-{kind}"
    program = supervisor.build(root / "bin")
    for turn in range(6):
        kill_agent_after(rng.uniform(0, 0.15), [str(root), cgroup_root, str(busybox_image), kind])
        runtime = LxcRuntime(root, program, cgroup_root) if kind == "lxc" else ProcessRuntime(root, program)
        with trio.fail_after(60):
            for container in await runtime.recover():
                assert container.running == (container.exit is None), f"seed {seed}, turn {turn}"
                if container.running:
                    await runtime.kill(container.name)
                exit_status = await runtime.wait(container.name)
                assert exit_status.error is not None or exit_status.exit_code in (3, 137), (
                    f"seed {seed}, turn {turn}: {exit_status}"
                )
                await runtime.remove(container.name)
            assert await runtime.recover() == [], f"seed {seed}, turn {turn}"
            await runtime.purge()
        assert find_leftovers(root, cgroup_root) == [], f"seed {seed}, turn {turn}"


def kill_agent_after(delay_s: float, arguments: list[str]) -> None:
    with subprocess.Popen([*AGENT, "start", *arguments], cwd=REPOSITORY, stdout=subprocess.PIPE) as agent:
        assert agent.stdout is not None
        assert agent.stdout.readline() == b"ready\n"
        time.sleep(delay_s)
        agent.kill()

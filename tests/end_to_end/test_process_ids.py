"""Containers that run at the same time have different process IDs, however they are started."""

from pathlib import Path

import pytest

from node.containers.runtime.lxc import launch
from node.containers.runtime.lxc.runtime import LxcRuntime
from node.containers.runtime.spec import Session
from tests.end_to_end.test_container_reuse import run, spec
from tests.end_to_end.test_job_reuse import NOBODY, Jobs

pytestmark = [pytest.mark.lxc, pytest.mark.root]


@pytest.mark.parametrize("pid_max", [launch.container_pid_max(), 1000])
async def test_concurrent_scripts_and_their_children_have_different_ids(
    lxc_runtime: LxcRuntime, monkeypatch: pytest.MonkeyPatch, pid_max: int
) -> None:
    monkeypatch.setattr(launch, "container_pid_max", lambda: pid_max)
    jobs = Jobs(lxc_runtime)
    started = []
    for is_warm in (False, False, True, True):
        if is_warm:
            await jobs.run()
        started.append(await jobs.start("sleep 600 & echo $$ $! ready; wait"))
    ids = [int(word) for job in started for word in jobs.output(job).split()[:2]]
    assert len(set(ids)) == 8
    assert max(ids) <= pid_max
    assert [bool(lxc_runtime._index.directory(job.name).spec().within) for job in started] == [False, False, True, True]


@pytest.mark.parametrize("reuse", ["", "1"])
async def test_successive_sandboxed_tasks_have_different_ids_and_leave_no_process(
    lxc_runtime: LxcRuntime, busybox_image: Path, reuse: str
) -> None:
    specs = [spec(busybox_image, index, "sleep 600 & echo $$", reuse=reuse) for index in range(3)]
    ids = {int((await run(lxc_runtime, task))[1]) for task in specs}
    assert len(ids) == 3
    assert min(ids) >= 300


async def test_script_of_a_user_with_many_groups_ends_without_its_background_process(lxc_runtime: LxcRuntime) -> None:
    """The supervisor finds the script by its ID in /proc/PID/status, where the groups come first."""
    session = Session(NOBODY, NOBODY, groups=tuple(range(100_000, 100_600)))
    finished = await Jobs(lxc_runtime).run("sleep 600 & echo $$", session=session, reuse_owner="")
    assert (finished.exit.exit_code, finished.output.strip().isdecimal()) == (0, True)


async def test_scripts_get_low_ids_that_no_other_node_gives_out(lxc_runtime: LxcRuntime) -> None:
    jobs = Jobs(lxc_runtime)
    offsets = {}
    for number in (1, 127):
        lxc_runtime.node_number = number
        ids = [int((await jobs.run("echo $$")).output) for _ in range(4)]
        assert len(set(ids)) == 4
        offsets[number] = {pid % 128 for pid in ids if pid < 32_768}
    assert (len(offsets[1]), len(offsets[127])) == (1, 1)
    assert offsets[1] != offsets[127]

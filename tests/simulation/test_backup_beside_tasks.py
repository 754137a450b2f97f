"""A backup succeeds and is consistent while the tasks of its volume start and exit."""

import random

import pytest
import trio

from node.features.backup.volumes import capture as capture_module
from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.edges.programs import SimulatedView
from tests.simulation.support.backups import Volume

FILES = {"volumes": [{"name": "own", "folder": "data", "target": "/data"}]}
CAPTURE_S = 0.5


async def as_owner(cluster, method, path, body=None):
    response = await cluster.request("n1", method, path, user="ana", json=body)
    assert response.is_success, response.text
    return response.json()


@pytest.mark.parametrize("seed", range(2))
@simulated
async def test_backup_succeeds_beside_a_backlog_of_short_tasks(cluster, monkeypatch, seed):
    rng = random.Random(seed)
    await cluster.start([HostSpec(config={"files": {"own_volumes_bytes": 1 << 30}})] * 3, ha=True)
    job = {"image": IMAGE, "files": FILES, "cpu_milli": 100, "memory_bytes": 32 << 20}
    await as_owner(cluster, "POST", "/v1/jobs", {**job, "argv": ["sleep", "3600"]})
    await trio.sleep(5)
    workloads = cluster.hosts[cluster.runs()[0].host].workloads
    workloads.start_delay_s = 0.4
    capture = SimulatedView.capture
    observations = []

    def running():
        return {container.spec.name: container.frozen for container in workloads.running()}

    async def slow_capture(view):
        before = running()
        await trio.sleep(CAPTURE_S)
        observations.append((before, running()))
        return await capture(view)

    monkeypatch.setattr(SimulatedView, "capture", slow_capture)
    for _ in range(150):
        await as_owner(cluster, "POST", "/v1/jobs", {**job, "argv": ["sleep", str(rng.uniform(1, 5))]})
    await as_owner(cluster, "PATCH", "/v1/volumes/data/backups", {"every_s": 3600})
    with trio.fail_after(120):
        while not (status := (await as_owner(cluster, "GET", "/v1/volume-backups"))[0])["latest"]:
            assert not status["error"]
            await trio.sleep(1)

    assert len(observations[0][0]) > 3, "the backup began beside short tasks"
    before, after = observations[-1]
    assert before == after
    assert set(before.values()) == {True}
    await trio.sleep(90)
    assert list(running().values()) == [False]
    assert len(cluster.runs()) == 151


@pytest.mark.parametrize(("code", "task_s", "succeeds"), [(137, 15, True), (137, 3600, False), (1, 15, False)])
@simulated
async def test_before_command_runs_again_only_if_its_task_killed_it(cluster, monkeypatch, code, task_s, succeeds):
    volume = await Volume.create(cluster, 3)
    await volume.back_up("old")
    job = {"image": IMAGE, "files": FILES, "cpu_milli": 100, "memory_bytes": 32 << 20}
    for seconds in (task_s, 3600):
        await as_owner(cluster, "POST", "/v1/jobs", {**job, "argv": ["sleep", str(seconds)]})
    await trio.sleep(5)
    codes = iter([code, 0])
    run_program = capture_module.run_program

    async def run_command(command, *arguments, **options):
        if command[-1] != "dump":
            return await run_program(command, *arguments, **options)
        # On a busy host, the command dies seconds before the agent observes the task's exit.
        return next(codes), b"", ""

    monkeypatch.setattr(capture_module, "run_program", run_command)
    await volume.request("PATCH", "/v1/volumes/data/backups", {"before": "dump"})
    error = await volume.transfer(kind="backup")
    if succeeds:
        assert error == ""
        assert list(codes) == []
    else:
        assert f"exit code {code}" in error

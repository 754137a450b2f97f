"""A backup succeeds and is consistent while the tasks of its volume start and exit."""

from __future__ import annotations

import random

import pytest
import trio

from tests.simulation.cluster import IMAGE, HostSpec, simulated
from tests.simulation.edges.programs import SimulatedView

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

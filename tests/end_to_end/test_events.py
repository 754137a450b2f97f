"""The event stream of real agents is durable, and a follower misses no events when an agent is killed."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import FOFOCA, eventually

pytestmark = [pytest.mark.slow]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("events"), 2)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def test_follower_gets_each_event_once_when_its_agent_is_killed(agents: Agents, tmp_path: Path) -> None:
    out = tmp_path / "followed"
    command = [FOFOCA, "events", "--follow", "--json", "--kind", "job,task,node", "--node-api", agents["n1"].url]

    def followed() -> list[dict[str, Any]]:
        return [json.loads(line) for line in out.read_text().splitlines(keepends=True) if line.endswith("\n")]

    def have_finished(*jobs: int) -> bool:
        return set(jobs) <= {event.get("job") for event in followed() if event["kind"] == "task.ended"}

    jobs = [agents["n1"].submit(argv=["sh", "-c", "exit 3"])]
    agents["n1"].wait(jobs[0])
    buffered = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
    with (
        out.open("wb") as file,
        subprocess.Popen(
            command, env=buffered | {"FOFOCA_TOKEN": agents["n1"].token}, stdout=file, stderr=subprocess.PIPE
        ) as follower,
    ):
        try:
            eventually("it is followed", lambda: have_finished(*jobs))
            agents["n1"].kill()
            eventually("its loss is seen", lambda: agents["n2"].node("n1")["state"] == "down")
            jobs.append(agents["n2"].submit(argv=["true"]))
            agents["n1"].start()
            agents.round_up()
            agents["n2"].wait(jobs[1])
            jobs.append(agents["n1"].submit(argv=["true"]))
            agents["n1"].wait(jobs[2])
            eventually("all is followed", lambda: have_finished(*jobs))
        finally:
            follower.terminate()
    events = followed()
    for job, code in zip(jobs, (3, 0, 0), strict=True):
        job_events = [event for event in events if event.get("job") == job]
        assert [event["kind"] for event in job_events] == ["job.submitted", "task.placed", "task.started", "task.ended"]
        assert job_events[-1]["exit_code"] == code
    of_n1 = [event["kind"] for event in events if event.get("node") == "n1" and event["kind"].startswith("node.")]
    assert of_n1[-2:] == ["node.down", "node.back"]
    assert len({event["id"] for event in events}) == len(events)
    stored_ids = [event["id"] for event in agents["n2"].get("/v1/events?limit=1000")]
    assert {event["id"] for event in events} <= set(stored_ids)

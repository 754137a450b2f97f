"""Test guarantees 1, 2 and 6 of the architecture, and leases, on real agents that are killed and paused.

Failures print their seed.
"""

import random
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.end_to_end.agents import Agents, is_running
from tests.end_to_end.command_line import eventually, files_below
from tests.waiting import until_exists

pytestmark = [pytest.mark.slow]

SEED = 20_261_122
WORKERS = {"n2": "work", "n3": "work"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    """Yield three agents. Each test leaves them running and idle."""
    agents = Agents(tmp_path_factory.mktemp("promises"), 3, WORKERS)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


@pytest.fixture(autouse=True)
def healed(request: pytest.FixtureRequest) -> Iterator[None]:
    """After each test, restart or resume the agents and cancel all unfinished jobs."""
    yield
    if "cluster" in request.fixturenames:
        agents: Agents = request.getfixturevalue("cluster")
        for node in agents.nodes.values():
            if node.returncode is not None:
                node.start()
            node.signal(signal.SIGCONT)
        agents.round_up()
        for node in agents.nodes.values():
            for job in node.get("/v1/jobs"):
                if job["state"] in ("pending", "running"):
                    node.cancel(job["id"])


def shell(line: str) -> list[str]:
    return ["sh", "-c", line]


def waits_for(path: Path, code: int = 0) -> str:
    return f"{until_exists(path)}; exit {code}"


def running(cluster: Agents, job_id: int, attempt: int = 1) -> dict[str, Any]:
    """Wait until this attempt of the job's task runs, and return the task."""

    def task() -> dict[str, Any] | None:
        current = cluster["n1"].task(job_id)
        return current if (current["state"], current["attempt"]) == ("running", attempt) else None

    running: dict[str, Any] = eventually(f"attempt {attempt} of job {job_id} runs", task)
    return running


def test_1_acknowledged_job_survives_sigkill_of_home_at_any_time(tmp_path: Path) -> None:
    rng = random.Random(SEED)
    agents = Agents(tmp_path, 1)
    home = agents["n1"]
    acknowledged = list[int]()
    try:
        agents.start()
        for round_ in range(8):
            stopped = threading.Event()

            def submit_until_it_dies(stopped: threading.Event = stopped) -> None:
                try:
                    while not stopped.is_set():
                        acknowledged.append(home.submit(argv=["true"]))
                except OSError:
                    pass  # killed; unacknowledged jobs have no guarantee

            submitter = threading.Thread(target=submit_until_it_dies)
            submitter.start()
            time.sleep(rng.uniform(0.0, 0.15))
            home.kill()
            stopped.set()
            submitter.join()
            home.start()
            eventually("the home is back", home.is_responding)
            known = {job["id"] for job in home.get("/v1/jobs")}
            assert known >= set(acknowledged), f"seed {SEED}, round {round_}"
        assert len(acknowledged) == len(set(acknowledged)), "ids are never given twice"
        for job_id in acknowledged:
            assert home.wait(job_id)["state"] == "succeeded", f"seed {SEED}"
    finally:
        agents.end()


def test_2_outdated_attempt_is_stopped_and_its_result_ignored(cluster: Agents, tmp_path: Path) -> None:
    """tests/simulation/decisions/test_outdated_attempts.py also covers an attempt that exits by itself."""
    line = f"echo $$ > {tmp_path}/pid.$FOFOCA_ATTEMPT; "
    line += f"while ! [ -e {tmp_path}/go.$FOFOCA_ATTEMPT ]; do sleep 0.05; done; exit $((FOFOCA_ATTEMPT - 2))"
    job_id = cluster["n1"].submit(argv=shell(line), constraints=["part=work"], stop_grace_s=1.0)
    old = running(cluster, job_id)
    lost = cluster[old["node"]]
    old_pid = int(eventually("its process", lambda: read(tmp_path / "pid.1")))
    container = lost.data / "containers" / f"{job_id}.0.1"
    assert container.exists()
    lost.signal(signal.SIGSTOP)
    new = running(cluster, job_id, attempt=2)
    assert new["node"] != old["node"]
    assert is_running(old_pid), "nobody could tell it to stop so far"
    lost.signal(signal.SIGCONT)
    eventually("the old attempt is stopped", lambda: not is_running(old_pid))
    cluster.round_up()
    eventually("its node has removed it", lambda: not container.exists())
    assert running(cluster, job_id, attempt=2)["node"] == new["node"]
    (tmp_path / "go.2").touch()
    task = cluster["n1"].wait(job_id)
    assert (task["state"], task["attempt"], task["exit_code"], task["node"]) == ("succeeded", 2, 0, new["node"])


def test_6_containers_outlive_agent_and_exit_codes_are_reported(cluster: Agents, tmp_path: Path) -> None:
    lines = {
        "ends": f"echo $$ > {tmp_path}/ends; {waits_for(tmp_path / 'go.ends', 9)}",
        "lasts": f"echo $$ > {tmp_path}/lasts; {waits_for(tmp_path / 'go.lasts', 0)}",
    }
    ids = {
        name: cluster["n1"].submit(argv=shell(line), constraints=["node=n2"], attempts_max=1)
        for name, line in lines.items()
    }
    for job_id in ids.values():
        running(cluster, job_id)
    pids = {name: int(eventually("its process", lambda name=name: read(tmp_path / name))) for name in lines}
    cluster["n2"].kill()
    assert all(map(is_running, pids.values()))
    (tmp_path / "go.ends").touch()
    eventually("one ends without an agent", lambda: not is_running(pids["ends"]))
    cluster["n2"].start()
    task = cluster["n1"].wait(ids["ends"])
    assert (task["state"], task["exit_code"], task["attempt"]) == ("failed", 9, 1)
    assert is_running(pids["lasts"])
    assert running(cluster, ids["lasts"])["node"] == "n2"
    (tmp_path / "go.lasts").touch()
    task = cluster["n1"].wait(ids["lasts"])
    assert (task["state"], task["attempt"]) == ("succeeded", 1)


def test_6_graceful_shutdown_leaves_containers_running(cluster: Agents, tmp_path: Path) -> None:
    line = f"echo $$ > {tmp_path}/pid; {waits_for(tmp_path / 'go')}"
    job_id = cluster["n1"].submit(argv=shell(line), constraints=["node=n3"])
    running(cluster, job_id)
    pid = int(eventually("its process", lambda: read(tmp_path / "pid")))
    cluster["n3"].signal(signal.SIGTERM)
    eventually("the agent stops", lambda: cluster["n3"].returncode is not None)
    assert cluster["n3"].returncode == 0
    assert is_running(pid)
    cluster["n3"].start()
    (tmp_path / "go").touch()
    task = cluster["n1"].wait(job_id)
    assert (task["state"], task["attempt"]) == ("succeeded", 1)


def test_at_most_once_task_runs_under_lease(cluster: Agents) -> None:
    """The task's node has a lease file, which is renewed only while the home node's agent is running."""
    n2 = cluster.nodes["n2"]
    job = n2.submit(argv=["sleep", "600"], on_lost="single")
    eventually("it runs", lambda: n2.task(job)["state"] == "running")
    node = cluster.nodes[n2.task(job)["node"]]
    leases = [path for path in files_below(Path(node.data)) if path.name == "lease" and f"{job}.0.1" in str(path)]
    assert leases
    assert int(leases[0].read_text()) > 1000 * (time.clock_gettime(time.CLOCK_BOOTTIME) + 20)
    n2.cancel(job)


def test_task_result_is_shown_in_full(cluster: Agents) -> None:
    home = cluster["n1"]
    job = home.submit(argv=["sh", "-c", "kill -9 $$"], attempts_max=1)
    assert home.wait(job)["state"] == "failed"
    result = cluster["n2"].get(f"/v1/jobs/{job}")["tasks"][0]["result"]
    assert (result["exit_code"], result["signal"], result["oom_killed"]) == (137, 9, False)
    assert 0 < result["started_unix_s"] <= result["ended_unix_s"]


def read(path: Path) -> str:
    return path.read_text().strip() if path.exists() else ""

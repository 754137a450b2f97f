"""joblib's batches on warm workers behave like jobs of their own. The agents run plain processes."""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import joblib
import pytest

import fofoca.joblib
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import eventually

pytestmark = pytest.mark.slow
TIMEOUT_S = 120


@pytest.fixture(scope="module")
def agents(tmp_path_factory):
    agents = Agents(tmp_path_factory.mktemp("agents"), 2)
    try:
        agents.start()
        yield agents
        # A thread that has not stopped its worker yet would retry for minutes without the agents.
        eventually("the workers stop", lambda: all(thread.name != "fofoca-worker" for thread in threading.enumerate()))
    finally:
        agents.end()


def run_batches(agents, function, count, **options):
    """Call a function in consecutive batches, and return the values. n1 is the home node."""
    client = fofoca.Client(agents["n1"].url, token=agents["n1"].token)
    with joblib.parallel_config(backend="fofoca", client=client, cpu=0.1, max_workers=1, **options):
        parallel = joblib.Parallel(n_jobs=2, batch_size=1, timeout=TIMEOUT_S)
        return parallel(joblib.delayed(function)() for _ in range(count))


@pytest.mark.parametrize(("options", "processes"), [({}, 1), ({"keep_warm": 0}, 3), ({"keep_warm": None}, 3)])
def test_batch_sees_no_files_of_earlier_batches(agents, tmp_path, options, processes):
    def write_files():
        Path("out").mkdir()
        Path("out/link").symlink_to(tmp_path)
        Path("prepared/scratch").touch(exist_ok=False)
        return os.getpid()

    (tmp_path / "outside").touch()
    pids = run_batches(
        agents, write_files, 3, initializer=os.mkdir, initargs=["prepared"], accept_risks="lost-files", **options
    )
    assert len(set(pids)) == processes
    assert (tmp_path / "outside").exists()


def test_batch_sees_the_original_of_an_upload_that_an_earlier_batch_changed(agents, tmp_path, monkeypatch):
    def overwrite():
        text = Path("data").read_text()
        Path("data").write_text("new")
        return text

    monkeypatch.chdir(tmp_path)
    Path("data").write_text("old")
    with pytest.raises(fofoca.UnsafeCall, match="wrote data"):
        run_batches(agents, overwrite, 1, upload=["data"])
    assert run_batches(agents, overwrite, 2, upload=["data"], accept_risks="lost-files") == ["old", "old"]


def waiting_call(directory):
    """Return a function that records its start, and returns the number of starts once the file `finish` exists."""

    def wait():
        (directory / f"start-{os.getpid()}").touch()
        while not (directory / "finish").exists():
            time.sleep(0.1)
        return len(list(directory.glob("start-*")))

    return wait


@pytest.mark.parametrize(("node", "stop"), [("n1", signal.SIGTERM), ("n2", signal.SIGTERM), ("n2", signal.SIGKILL)])
def test_running_call_survives_the_restart_of_its_agent(agents, tmp_path, node, stop):
    with ThreadPoolExecutor() as thread:
        starts = thread.submit(run_batches, agents, waiting_call(tmp_path), 1, constraint=[f"node={node}"])
        eventually("the call runs", lambda: any(tmp_path.iterdir()), TIMEOUT_S)
        agents[node].signal(stop)
        eventually("the agent has stopped", lambda: agents[node].returncode is not None)
        agents[node].start()
        agents.round_up()
        (tmp_path / "finish").touch()
        assert starts.result() == [1]


def test_call_runs_again_when_the_scheduler_gives_up_its_node(agents, tmp_path):
    agents["n1"].post("/v1/nodes/n1/cordon", {})
    with ThreadPoolExecutor() as thread:
        starts = thread.submit(run_batches, agents, waiting_call(tmp_path), 1)
        eventually("the call runs", lambda: any(tmp_path.iterdir()), TIMEOUT_S)
        agents["n1"].post("/v1/nodes/n1/uncordon", {})
        agents["n2"].signal(signal.SIGSTOP)  # The closed port of a killed agent would show that its host is up.
        eventually("the call runs again", lambda: len(list(tmp_path.iterdir())) == 2, TIMEOUT_S)
        with pytest.warns(fofoca.ClusterWarning, match="is lost"):  # noqa: PT031
            (tmp_path / "finish").touch()
            assert starts.result() == [2]

"""During an outage, Slurm's commands wait and then report the outage.

They never report a job that may still exist as gone.
"""

import json
import socket
import threading
from pathlib import Path

import pytest

from fofoca_cli.slurm import agent_client
from fofoca_cli.slurm.commands import program
from node.base.errors import AgentUnreachable, ApiProblem

HOME_UNREACHABLE = ApiProblem(503, {"type": agent_client.HOME_UNREACHABLE, "detail": "node n1: it does not answer"})


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the path where the commands expect the agent's socket."""
    monkeypatch.chdir("/")  # In a checkout below /tmp, sbatch would first warn about its output file.
    monkeypatch.setenv("FOFOCA_LAB_USERS", f"none:unix://{tmp_path}/s")
    monkeypatch.setattr(agent_client, "RETRY_FOR_S", 0.3)
    monkeypatch.setattr(agent_client, "PAUSE_S", 0.01)
    return tmp_path / "s"


@pytest.mark.parametrize(
    ("command", "words"),
    [
        ("squeue -j 1", "slurm_load_jobs error: "),
        ("scontrol show job 1", "slurm_load_jobs error: "),
        ("sbatch --wrap true", "sbatch: error: Batch job submission failed: "),
        ("scancel 1", "scancel: error: Kill job error: "),
        ("sinfo", "slurm_load_partitions: "),
        ("sacct -j 1", "sacct: error: "),
    ],
)
@pytest.mark.usefixtures("place")
def test_outage_is_reported_with_slurms_message(command: str, words: str, capsys: pytest.CaptureFixture[str]) -> None:
    name, *arguments = command.split()
    assert program.run(name, arguments) == 1
    out, err = capsys.readouterr()
    assert (out, err.startswith(f"{words}Unable to contact slurm controller (connect failure)\n")) == ("", True)


@pytest.mark.parametrize("options", [["-h"], ["--json"]])
def test_command_waits_for_restarting_agent(
    place: Path, capsys: pytest.CaptureFixture[str], options: list[str]
) -> None:
    def serve() -> None:
        with socket.socket(socket.AF_UNIX) as listener:
            listener.bind(str(place))
            listener.listen()
            connection, _ = listener.accept()
            with connection:
                connection.recv(1 << 16)
                connection.sendall(b"HTTP/1.1 200 OK\r\nX-Fofoca-Missing: n7\r\nContent-Length: 2\r\n\r\n[]")

    starts = threading.Timer(0.1, serve)
    starts.start()
    try:
        assert program.run("squeue", options) == 75  # The jobs of n7 are missing.
    finally:
        starts.join()
    out, err = capsys.readouterr()
    assert "no response from n7" in err, "who reads the list knows that it may lack jobs"
    if options == ["--json"]:
        document = json.loads(out)
        assert (document["jobs"], document["errors"]) == ([], [])
        assert "no response from n7" in document["warnings"][0]["description"], "and so does a program"


@pytest.mark.usefixtures("place")
def test_only_idempotent_requests_are_retried() -> None:
    """A request that may have been processed is sent again only if repeating it changes nothing."""
    sent: list[str] = []

    def send_failing(method: str, error: Exception) -> None:
        def once() -> None:
            sent.append(method)
            raise error

        agent_client.with_retries(once, method)

    with pytest.raises(AgentUnreachable):
        send_failing("POST", AgentUnreachable("n1", "the connection broke"))
    with pytest.raises(agent_client.ClusterUnreachable, match="does not answer"):
        send_failing("POST", HOME_UNREACHABLE)
    assert sent == ["POST", "POST"]
    with pytest.raises(agent_client.ClusterUnreachable):
        send_failing("DELETE", HOME_UNREACHABLE)
    assert len(sent) > 4

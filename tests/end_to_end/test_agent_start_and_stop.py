"""An agent that cannot start prints the reason in one line, and a signal stops an agent at any time."""

import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from fofoca_cli.lab.configuration import endpoints
from node.security.keys import create_key
from tests.end_to_end.agents import Agents
from tests.end_to_end.command_line import eventually
from tests.waiting import HANG_S

pytestmark = [pytest.mark.slow]


@pytest.fixture(scope="module")
def agents(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Agents]:
    agents = Agents(tmp_path_factory.mktemp("one"), 1)
    try:
        agents.start()
        yield agents
    finally:
        agents.end()


def write_config(directory: Path, **changes: str) -> Path:
    """Write a valid configuration with free ports, replace the tables in `changes`, and return its path."""
    (endpoint,) = endpoints(1, isolated=False)
    tables = {
        "node": f'name = "x"\ndata_dir = "{directory / "data"}"',
        "gossip": f"port = {endpoint.gossip_port}",
        "api": f"port = {endpoint.api_port}",
        "runtime": 'kind = "process"',
        **changes,
    }
    path = directory / "agent.toml"
    path.write_text("".join(f"[{name}]\n{content}\n" for name, content in tables.items()))
    return path


def startup_error(config: Path) -> str:
    """Run an agent that must refuse to start with exit code 2, and return its one-line error."""
    done = subprocess.run(
        [sys.executable, "-m", "fofoca_cli", "agent", "--config", str(config)],
        capture_output=True, text=True, timeout=30, check=False,
    )  # fmt: skip
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2
    assert line.startswith("fofoca: ")
    return line


def test_second_agent_on_same_data_directory_is_refused(agents: Agents, tmp_path: Path) -> None:
    config = write_config(tmp_path, node=f'name = "x"\ndata_dir = "{agents["n1"].data}"')
    assert "another agent" in startup_error(config)
    assert agents["n1"].is_responding()


@pytest.mark.parametrize(
    ("table", "failure"), [("api", "The API cannot listen"), ("gossip", "Cannot listen for gossip")]
)
def test_port_in_use_is_reported(table: str, failure: str, tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        port = taken.getsockname()[1]
        line = startup_error(write_config(tmp_path, **{table: f"port = {port}"}))
    assert f"{failure} on 127.0.0.1:{port}" in line


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"cluster": 'key_file = "/nonexistent/key"'}, "cluster.key_file"),
        ({"node": 'name = "x"\ndata_dir = "/proc/nowhere"'}, "/proc/nowhere"),
        ({"gossip": "prt = 1"}, "Did you mean `port`?"),
        ({"api": "port = "}, "must be valid TOML"),
        ({"node.labels": "\n".join(f'label{n} = "{"v" * 40}"' for n in range(40))}, "labels"),
    ],
)
def test_configuration_error_is_reported_in_one_line(changes: dict[str, str], said: str, tmp_path: Path) -> None:
    assert said in startup_error(write_config(tmp_path, **changes))


def test_node_number_used_in_job_ids_cannot_change(tmp_path: Path) -> None:
    agents = Agents(tmp_path, 1)
    home = agents["n1"]
    config = home.config.read_text()
    home.config.write_text(config.replace('name = "n1"', 'name = "n1"\nnumber = 1234'))
    try:
        agents.start()
        job = home.submit(argv=["true"])
        assert job == 11_234_000
        home.wait(job)
        home.kill()
        home.config.write_text(config.replace('name = "n1"', 'name = "n1"\nnumber = 7'))
        assert "node.number: 7 is not valid. Use 1234" in startup_error(home.config)
    finally:
        agents.end()


def test_sigterm_stops_agent_that_waits_for_seeds(tmp_path: Path) -> None:
    create_key(tmp_path / "key")
    config = write_config(tmp_path, cluster=f'seeds = ["127.0.0.1:9"]\nkey_file = "{tmp_path}/key"')
    log = tmp_path / "log"
    with log.open("wb") as stderr:
        waiting = subprocess.Popen(
            [sys.executable, "-m", "fofoca_cli", "agent", "--config", str(config)], stderr=stderr
        )
    try:
        eventually("it waits", lambda: "waiting for a seed" in log.read_text())
        waiting.send_signal(signal.SIGTERM)
        assert waiting.wait(timeout=HANG_S) == 0
        assert "Traceback" not in log.read_text()
    finally:
        waiting.kill()
        waiting.wait()


REMOVE_NEWER_SYSCALLS = """
import os, signal
spawn = os.posix_spawn
def posix_spawn(*arguments, setsid=False, **options):
    if setsid:
        raise NotImplementedError("setsid is not supported on this system")
    return spawn(*arguments, **options)
os.posix_spawn = posix_spawn
for module, name in (os, "pidfd_open"), (os, "memfd_create"), (os, "copy_file_range"), (signal, "pidfd_send_signal"):
    if hasattr(module, name):
        delattr(module, name)
"""


def test_tasks_run_and_stop_with_python_built_for_older_systems(tmp_path: Path) -> None:
    """The Python builds of conda and uv lack these functions."""
    (tmp_path / "sitecustomize.py").write_text(REMOVE_NEWER_SYSCALLS)
    agents = Agents(tmp_path, 1)
    node = agents["n1"]
    node.environment = {"PYTHONPATH": str(tmp_path)}
    try:
        agents.start()
        ended = node.submit(argv=["sh", "-c", "exit 3"])
        held = node.submit(argv=["sleep", "600"])
        assert node.wait(ended)["exit_code"] == 3
        eventually("it runs", lambda: node.task(held)["state"] == "running")
        node.cancel(held)
        assert node.wait(held)["state"] == "cancelled"
    finally:
        agents.end()


def test_agent_restarted_with_less_capacity_keeps_running_tasks(agents: Agents) -> None:
    node = agents["n1"]
    held = node.submit(argv=["sleep", "600"], cpu_milli=800)
    eventually("it runs", lambda: node.task(held)["state"] == "running")
    node.kill()
    node.config.write_text(node.config.read_text().replace("cpu_milli = 1000", "cpu_milli = 500"))
    node.start()
    eventually("it is back", node.is_responding)
    assert node.task(held)["attempt"] == 1
    late = node.submit(argv=["true"], cpu_milli=100)
    eventually("it waits for CPU", lambda: "cpu" in node.get(f"/v1/jobs/{late}/explain")["summary"])
    node.cancel(held)
    assert node.wait(late)["state"] == "succeeded"

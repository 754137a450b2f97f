"""Helpers that start agents on the loopback interface, with plain processes as tasks.

They need neither root nor a lab.
"""

import json
import os
import secrets
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import trio

from fofoca_cli.lab.configuration import endpoints
from node.containers.runtime.factory import open_runtime
from node.security.keys import ClusterKeys, write_keys
from node.security.tokens import Tokens
from tests.end_to_end.command_line import eventually
from tests.upgrade import released
from tests.waiting import HANG_S

CPU_MILLI = 1000
START_TIMEOUT_S = 120.0
MAX_OUTPUT_CHARS = 3000
"""The maximum number of characters to show from each response and log."""
FOR_ALL_USERS = """
import runpy
from node.agent import plain_processes
plain_processes.restriction = lambda *_: ""
runpy.run_module("fofoca_cli", run_name="__main__")
"""
"""An agent that admits regular users although the tests run as root, whose files another account could not use."""


class AgentProcess:
    """An agent process that a test can kill, pause and restart with the same data directory."""

    def __init__(self, config: Path, data: Path, url: str) -> None:
        self.token = ""
        self.environment: dict[str, str] = {}
        self.program: tuple[str, ...] = ()
        """The interpreter's arguments. By default, they run the command of the code on PYTHONPATH."""
        self.config = config
        self.data = data
        self.url = url
        self._process: subprocess.Popen[bytes] | None = None

    def start(self) -> None:
        code = Path(self.environment.get("PYTHONPATH", released.REPOSITORY))
        program = self.program or ("-m", released.command_module(code))
        with (self.config.with_suffix(".log")).open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, *program, "agent", "--config", str(self.config)],
                stderr=log, env={**os.environ, **self.environment},
            )  # fmt: skip

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    def children(self) -> list[str]:
        """Return the PIDs of the agent's child processes, including zombies."""
        assert self._process is not None
        return Path(f"/proc/{self._process.pid}/task/{self._process.pid}/children").read_text().split()

    def signal(self, number: signal.Signals) -> None:
        assert self._process is not None
        self._process.send_signal(number)

    def wait_until_stopped(self) -> None:
        """Wait until SIGSTOP has stopped all threads. A thread that is writing to the disk finishes its call first."""
        assert self._process is not None
        os.waitid(os.P_PID, self._process.pid, os.WSTOPPED)

    def kill(self) -> None:
        """Kill the agent with SIGKILL, so that it cannot shut down cleanly."""
        if self._process is not None:
            self._process.kill()
            self._process.wait(timeout=10)

    @property
    def returncode(self) -> int | None:
        return self._process.poll() if self._process else None

    def is_responding(self) -> bool:
        try:
            self.get("/v1/version")
        except OSError:
            return False
        return True

    def log(self) -> str:
        """Return the tail of the agent's log."""
        return self.config.with_suffix(".log").read_text()[-MAX_OUTPUT_CHARS:]

    def get(self, path: str) -> Any:
        return self._request_json(urllib.request.Request(self.url + path))

    def post(self, path: str, body: Any = None) -> Any:
        data = b"" if body is None else json.dumps(body).encode()
        return self._request_json(urllib.request.Request(self.url + path, data, method="POST"))

    def submit(self, **body: Any) -> int:
        body = {"cpu_milli": 100, "memory_bytes": 1 << 20, **body}
        return int(self._request_json(urllib.request.Request(self.url + "/v1/jobs", json.dumps(body).encode()))["id"])

    def cancel(self, job_id: int | str) -> None:
        self._request_json(urllib.request.Request(f"{self.url}/v1/jobs/{job_id}", method="DELETE"))

    def task(self, job_id: int) -> dict[str, Any]:
        task: dict[str, Any] = self.get(f"/v1/jobs/{job_id}")["tasks"][0]
        return task

    def node(self, name: str) -> dict[str, Any]:
        """Return this agent's view of the named node."""
        return next(node for node in self.get("/v1/nodes") if node["name"] == name)

    def wait(self, job_id: int, timeout_s: float = HANG_S) -> dict[str, Any]:
        """Wait until the job's only task is in a final state, and return the task."""

        def final() -> dict[str, Any] | None:
            with suppress(OSError):
                task = self.task(job_id)
                return task if task["state"] not in ("pending", "running") else None
            return None

        task: dict[str, Any] = eventually(f"job {job_id} ends", final, timeout_s)
        return task

    def read(self, path: str) -> bytes:
        """Send a GET request and return the raw response body."""
        return self._send(urllib.request.Request(self.url + path))

    def _request_json(self, request: urllib.request.Request) -> Any:
        return json.loads(self._send(request) or b"null")

    def _send(self, request: urllib.request.Request) -> bytes:
        if self.token:
            request.add_header("authorization", f"Bearer {self.token}")
        with urllib.request.urlopen(request, timeout=10) as response:
            return bytes(response.read())


class Agents:
    """A cluster of agents named n1, n2 and so on, with their files in one directory.

    `labels` maps a node's name to the value of its `part` label.
    `resources` maps a node's name to the lines of its [resources] section. `fails_fast` shortens failure detection.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        labels: Mapping[str, str] | None = None,
        *,
        resources: Mapping[str, str] | None = None,
        fails_fast: bool = True,
    ) -> None:
        self.directory = directory
        node_endpoints = endpoints(count, isolated=False)
        self.nodes: dict[str, AgentProcess] = {}
        key = ClusterKeys(0, (secrets.token_bytes(32),))
        self.tokens = Tokens(key.primary)
        token = self.tokens.create("root", "admin", time.time())
        for number, endpoint in enumerate(node_endpoints, start=1):
            name = f"n{number}"
            seeds = [f"{other.host}:{other.gossip_port}" for other in node_endpoints if other != endpoint]
            config = directory / f"{name}.toml"
            size = (resources or {}).get(name, f'cpu_milli = {CPU_MILLI}\nmemory_bytes = "1G"')
            config.write_text(
                f'[node]\nname = "{name}"\ndata_dir = "{directory / name}"\n'
                + (f'labels = {{ part = "{labels[name]}" }}\n' if labels and name in labels else "")
                + f"[cluster]\nseeds = {json.dumps(seeds)}\n"
                + f'key_file = "{directory / name}.key"\n'
                + f"[gossip]\nport = {endpoint.gossip_port}\n"
                + ("probe_interval_s = 0.5\nprobe_timeout_s = 0.25\n" if fails_fast else "")
                + ("[scheduler]\nlost_grace_s = 1.0\n" if fails_fast else "")
                + f"[api]\nport = {endpoint.api_port}\n"
                f"[resources]\n{size}\nreserve_memory_bytes = 0\n"
                '[runtime]\nkind = "process"\n'
            )
            write_keys(directory / f"{name}.key", key)
            self.nodes[name] = AgentProcess(config, directory / name, f"http://127.0.0.1:{endpoint.api_port}")
            self.nodes[name].token = token

    def __getitem__(self, name: str) -> AgentProcess:
        return self.nodes[name]

    def admit_all_users(self) -> None:
        for node in self.nodes.values():
            node.program = ("-c", FOR_ALL_USERS)

    def start(self) -> None:
        for node in self.nodes.values():
            node.start()
        self.round_up()

    def round_up(self) -> None:
        """Wait until every node sees all nodes as alive and has received their allocatable resources."""

        def has_converged() -> bool:
            try:
                views = [node.get("/v1/nodes") for node in self.nodes.values()]
            except OSError:
                return False
            return all(len([node for node in view if is_usable(node)]) == len(self.nodes) for view in views)

        eventually("all agents see each other", has_converged, START_TIMEOUT_S)

    def cancel_all(self) -> None:
        """Cancel all unfinished jobs and wait until they have stopped."""
        node = next(iter(self.nodes.values()))

        def unfinished_jobs() -> list[int]:
            return [job["id"] for job in node.get("/v1/jobs") if job["state"] in ("pending", "running")]

        for job_id in unfinished_jobs():
            node.cancel(job_id)
        eventually("all jobs end", lambda: not unfinished_jobs())

    def describe(self) -> str:
        """Return each node's view of the cluster and its jobs, followed by the tail of its log."""

        def query(node: AgentProcess, path: str, *keys: str) -> str:
            try:
                response = node.get(path)
                return json.dumps(
                    [{key: document[key] for key in keys} for document in response] if keys else response
                )[:MAX_OUTPUT_CHARS]
            except OSError as error:
                return str(error)

        return "\n".join(
            f"--- {name}\nnodes {query(node, '/v1/nodes', 'name', 'number', 'state', 'allocatable', 'committed')}\n"
            f"jobs {query(node, '/v1/jobs')}\n{node.log()}"
            for name, node in self.nodes.items()
        )

    def end(self) -> None:
        """Kill all agents and any containers that they leave behind."""
        for node in self.nodes.values():
            with suppress(ProcessLookupError, AssertionError):
                node.signal(signal.SIGCONT)
            node.kill()
        for node in self.nodes.values():
            print(f"--- {node.config.stem}", node.log(), sep="\n")
            if (node.data / "containers").exists():
                trio.run(_purge, node.data)


def is_usable(node: Mapping[str, Any]) -> bool:
    return node["state"] == "alive" and (node["allocatable"] or {}).get("cpu_milli", 0) > 0


async def _purge(data: Path) -> None:
    runtime = await open_runtime("process", data)
    await runtime.recover()
    await runtime.purge()


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False

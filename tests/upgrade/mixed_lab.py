"""A real lab in which each node runs either the released code or the current code."""

import os
import re
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from fofoca.transport.agents import Agents, parse_address
from fofoca_cli.lab import state, status
from fofoca_cli.lab.state import Lab, LabNode
from node.base.errors import AgentUnreachable, ApiProblem
from tests.end_to_end.command_line import CommandLine, eventually
from tests.upgrade import released

SWITCH = Path(__file__).with_name("switch")
NODES = ("n1", "n2", "n3")
START_TIMEOUT_S = 60.0


def settled(description: str, actual: Callable[[], Any], expected: Callable[[], Any]) -> Any:
    """Wait until two values are equal, and return the value. A failure shows their difference."""

    def are_equal() -> bool:
        with suppress(AgentUnreachable, ApiProblem):
            return bool(actual() == expected())
        return False

    with suppress(AssertionError):
        eventually(description, are_equal, START_TIMEOUT_S)
    value = expected()
    assert (last := actual()) == value, f"{description}: {_differences(last, value)}"
    return value


def _differences(actual: Any, expected: Any) -> list[str]:
    if isinstance(actual, dict) and isinstance(expected, dict):
        keys = {*actual, *expected}
        return [
            f"{key}: {difference}" for key in keys for difference in _differences(actual.get(key), expected.get(key))
        ]
    if isinstance(actual, list) and isinstance(expected, list) and len(actual) == len(expected):
        return [difference for pair in zip(actual, expected, strict=True) for difference in _differences(*pair)]
    return [] if actual == expected else [f"{actual} instead of {expected}"]


class MixedLab:
    """A lab with nodes of mixed versions.

    `fofoca` is the current command line, and `old_fofoca` is the released one.
    """

    def __init__(self, name: str, released_code: Path, links: Path, nodes: tuple[str, ...] = NODES) -> None:
        self.nodes = nodes
        self.fofoca = CommandLine(name)
        self.old_fofoca = CommandLine(name, released.environment(released_code))
        self.present: frozenset[str] = frozenset()
        self._released = released_code
        self._links = links
        self._starting = CommandLine(name, {**released.environment(SWITCH), "LINKS_TO_CODE": str(links)})

    def up(self, *options: object, present: frozenset[str] = frozenset()) -> None:
        """Start the lab.

        `present` lists the nodes that start with the current code. `options` are passed to `lab up`, which runs the
        current code only if all nodes do.
        """
        names = {*present, "others"} if present == set(self.nodes) else present
        for name in (*self.nodes, "others"):
            (self._links / name).symlink_to(released.REPOSITORY if name in names else self._released)
        self._starting.ok("lab", "up", "--nodes", len(self.nodes), *options, timeout_s=150)
        self.present = present
        self._token_cli = self.fofoca if "others" in names else self.old_fofoca
        self.renew_tokens()

    def renew_tokens(self) -> None:
        """Create the tokens of the administrator, Ana and Bob with the cluster's primary key."""
        self.lab, token_cli = self._read(), self._token_cli
        for cli in (self.fofoca, self.old_fofoca):
            cli.environment["FOFOCA_TOKEN"] = self.lab.token
        self.ana = token_cli.ok("token", "create", "--user", "ana").out.strip()
        self.bob = token_cli.ok("token", "create", "--user", "bob").out.strip()

    def _read(self) -> Lab:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("FOFOCA_LAB", self.fofoca.lab)
            lab = state.load()
        assert lab is not None
        return lab

    def run_present_on(self, names: frozenset[str]) -> None:
        """Make exactly these nodes run the current code, restarting the affected agents one at a time."""
        for name in sorted(names ^ self.present):
            self.change_release(name)
            eventually("all nodes see each other", self.has_converged, START_TIMEOUT_S)

    def change_release(self, name: str) -> None:
        """Upgrade or roll back one node, and return once its agent has been started."""
        self.stop_agent(name)
        self._install(name, present=name not in self.present)
        self.start_agent(name)

    def restart_together(self, names: tuple[str, ...]) -> None:
        """Stop these agents, and then start all of them with the current code."""
        for name in names:
            self.stop_agent(name)
        for name in names:
            self._install(name, present=True)
            self._extend_grace(name)
            self.start_agent(name)
        eventually("all nodes see each other", self.has_converged, 2 * START_TIMEOUT_S)

    def _extend_grace(self, name: str) -> None:
        """Allow for agents that share this machine's cores, and therefore become ready far apart."""
        config = Path(self.node(name).config)
        config.write_text(re.sub(r"(?m)^lost_grace_s = .*", f"lost_grace_s = {START_TIMEOUT_S}", config.read_text()))

    def _install(self, name: str, *, present: bool) -> None:
        link = self._links / name
        link.unlink()
        link.symlink_to(released.REPOSITORY if present else self._released)
        self.present = self.present | {name} if present else self.present - {name}

    def stop_agent(self, name: str) -> None:
        """Stop a node's agent gracefully. Its containers keep running."""
        node = self.node(name)
        os.kill(status.agent_pid(node), signal.SIGTERM)
        eventually(f"{name}'s agent has ended", lambda: not status.agent_pid(node))

    def start_agent(self, name: str) -> None:
        """Start a node's agent again and wait until its process exists."""
        node = self.node(name)

        def started() -> int:
            os.kill(node.keeper_pid, signal.SIGUSR1)  # ignored until the previous agent is reaped
            return status.agent_pid(node)

        eventually(f"{name}'s agent is there", started)

    def start(self, name: str) -> None:
        """Restart a killed node with its own version of the code, using the current `lab start` command."""
        others = self._links / "others"
        others.unlink()
        others.symlink_to(released.REPOSITORY)
        self._starting.ok("lab", "start", name, "--")  # otherwise the last argument would select the code
        self.lab = self._read()

    def start_together(self, names: Iterable[str]) -> None:
        """Power on several hosts without waiting for each agent, which may need the others for a quorum."""
        starting = []
        for name in names:
            starting.append(self._starting.start("lab", "start", name, "--"))
            # Lab commands exclude each other until the host is on.
            eventually(f"{name} is on", lambda: self._is_on(name), START_TIMEOUT_S)  # noqa: B023
        for process in starting:
            process.communicate(timeout=4 * START_TIMEOUT_S)

    def _is_on(self, name: str) -> bool:
        self.lab = self._read()
        return state.is_on(self.node(name))

    def set_clock(self, name: str, offset_s: float) -> None:
        """Shift the wall clock that a node's agent reads. `enable_clocks` must be called before the lab starts."""
        staged = self._links / "staged"
        staged.write_text(str(offset_s))
        staged.replace(self._links / f"{name}.clock")

    def enable_clocks(self) -> None:
        """Make agents that start from now on follow `set_clock`."""
        for name in self.nodes:
            self.set_clock(name, 0.0)

    def has_converged(self) -> bool:
        """Return whether every node sees all nodes as alive and accepting tasks."""
        return all(self._sees_all(name) for name in self.nodes)

    def _sees_all(self, name: str) -> bool:
        with suppress(AgentUnreachable, ApiProblem):
            seen = self.client(name).get("/v1/nodes").json()
            return [node["name"] for node in seen if node["state"] == "alive" and node["accepting"]] == list(self.nodes)
        return False

    @property
    def in_containers(self) -> bool:
        return self.lab.runtime == "lxc"

    def node(self, name: str) -> LabNode:
        node = self.lab.node(name)
        assert node is not None
        return node

    def url(self, name: str) -> str:
        return f"unix://{self.node(name).api_socket}"

    def client(self, name: str, token: str | None = None) -> Agents:
        """Return a client for one node's API, with the administrator's token by default."""
        return Agents([parse_address(self.url(name))], token or self.lab.token)

    def job(self, via_node: str, job: int) -> dict[str, Any]:
        response: dict[str, Any] = self.client(via_node).get(f"/v1/jobs/{job}").json()
        return response

    def submit(self, home: str, **fields: Any) -> int:
        """Submit a small job as Ana."""
        body = {"cpu_milli": 20, "memory_bytes": 16 << 20, **fields}
        if self.in_containers:
            body["image"] = "busybox"
        return int(self.client(home, self.ana).post("/v1/jobs", body).json()["id"])

    def explain(self, via_node: str, job: int) -> str:
        """Wait until the reason why the job is pending is available, and return it."""

        def reasons() -> list[dict[str, str]]:
            reasons: list[dict[str, str]] = (
                self.client(via_node, self.ana).get(f"/v1/jobs/{job}/explain").json()["reasons"]
            )
            return reasons

        return "; ".join(reason["text"] for reason in eventually("a reason", reasons))

"""Create the hosts of a lab and power them on.

Each host's first process (`host_process.py`) starts its agent. Without network namespaces, a powered-off host leaves an
unresponsive process on its ports (`blackhole.py`).
"""

import contextlib
import json
import os
import shlex
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass, field
from pathlib import Path

from fofoca_cli.lab import cleanup, configuration, layout, state
from fofoca_cli.lab.configuration import NodeShape
from fofoca_cli.lab.errors import LabFailure
from fofoca_cli.lab.state import Lab, LabNode
from node.base import lab_hints
from node.base.own_modules import RUN_MODULE
from node.host import cgroups
lazy from node.containers.runtime.factory import lxc_problems
lazy from node.ledger.managed_etcd.etcd_program import find_program

DETACH_TIMEOUT_S = 90.0
"""The timeout for starting a detached process. This takes about a second unless the machine is very busy."""
STOP_TIMEOUT_S = 10.0
FORK_ABOVE_NODES = 8
"""The agents of larger labs are forked from one process, which saves most of their start-up time."""


@dataclass(frozen=True)
class LabPlan:
    nodes: int = 3
    runtime: str = "auto"
    shape: NodeShape = field(default_factory=NodeShape)
    image: bool = True
    protected: bool = False
    online: bool = False
    shared_files: bool = True


def describe(plan: LabPlan, isolated: bool) -> tuple[Lab, list[configuration.NodeEndpoint]]:
    endpoints = configuration.endpoints(plan.nodes, isolated)
    nodes = [describe_node(number, endpoint, isolated) for number, endpoint in enumerate(endpoints, start=1)]
    lab = Lab(_runtime(plan, isolated), isolated, token="", nodes=tuple(nodes), owner_uid=os.geteuid())
    return lab, endpoints


def describe_node(number: int, endpoint: configuration.NodeEndpoint, isolated: bool) -> LabNode:
    name = layout.node_name(number)
    directory = layout.data_directory() / name
    return LabNode(
        name=name,
        number=number,
        host=endpoint.host,
        api_port=endpoint.api_port,
        gossip_port=endpoint.gossip_port,
        api_socket=str(directory / "run" / "api.sock"),
        data=str(directory),
        config=str(layout.config_path(number)),
        log=str(layout.state_directory() / f"{name}.log"),
        netns=layout.namespace(name) if isolated else "",
        door_port=endpoint.gateway_port,
        loopback="" if isolated else endpoint.host,
    )


def _runtime(plan: LabPlan, isolated: bool) -> str:
    if plan.runtime != "auto":
        return plan.runtime
    return "lxc" if isolated and not lxc_problems() else "process"


def has_etcd() -> bool:
    """Return whether the agents will find etcd on this machine."""
    return find_program() is not None


def start_relay(lab: Lab) -> Lab:
    """Start the relay that exposes the nodes on loopback addresses.

    If its ports are in use, the lab runs without it.
    """
    # `host_process_pids` matches the trailing slash.
    command = [*RUN_MODULE, "fofoca_cli.lab.relay", f"{layout.data_directory()}/", str(len(lab.nodes))]
    result = _run_detached(command, cgroups.detect().hierarchies)
    prefix = result.stdout.strip()
    if result.returncode != 0 or not prefix:
        return lab
    return lab._replace(nodes=tuple(node._replace(loopback=f"{prefix}.{node.number}") for node in lab.nodes))


def start_dns_relay() -> None:
    """Start the DNS forwarder of an online lab. Raises LabFailure."""
    command = [*RUN_MODULE, "fofoca_cli.lab.dns_relay", f"{layout.data_directory()}/"]
    result = _run_detached(command, cgroups.detect().hierarchies)
    if result.returncode != 0:
        raise LabFailure("Cannot start the DNS relay, which --online needs. Its output is:", result.stderr.splitlines())


def renew_power_switch() -> None:
    """Replace a power switch of release 0.10, whose modules no longer exist. Raises LabFailure."""
    program = layout.power_program("on")
    if program.exists() and "node.lab.power_switch" in program.read_text():
        pids = {pid for pid in cleanup.node_pids() if b"node.lab.power_switch" in cleanup.command_line(pid)}
        cleanup.terminate(pids, STOP_TIMEOUT_S)
        _power_socket().unlink(missing_ok=True)
        start_power_switch()


def _power_socket() -> Path:
    return layout.state_directory() / "power.sock"


def start_power_switch() -> None:
    """Write the programs with which the agents switch nodes off and on, and start their server. Raises LabFailure."""
    switch = [*RUN_MODULE, "fofoca_cli.lab.power_switch"]
    socket_path = str(_power_socket())
    layout.data_directory().mkdir(parents=True, exist_ok=True)
    for action in ("off", "on"):
        program = layout.power_program(action)
        program.write_text(f'#!/bin/sh\nexec {shlex.join(switch)} {action} "$1" {shlex.quote(socket_path)}\n')
        program.chmod(0o700)
    command = [*switch, "serve", f"{layout.data_directory()}/", socket_path]
    result = _run_detached(command, cgroups.detect().hierarchies)
    if result.returncode != 0:
        raise LabFailure("Cannot start the lab's power switch. Its output is:", result.stderr.splitlines())


def switch_on(node: LabNode) -> LabNode:
    """Start a node's host process, which starts the agent."""
    return _with_host_process(node, _start_host_process(node, configuration.agent_command(node)))


def switch_on_all(lab: Lab) -> Lab:
    """Start the host processes of all nodes of a new lab."""
    if len(lab.nodes) <= FORK_ABOVE_NODES:
        return lab._replace(nodes=tuple(map(switch_on, lab.nodes)))
    commands = [_host_command(node, configuration.agent_command(node)) for node in lab.nodes]
    padding = " " * max(len(os.fsencode(" ".join(command))) for command in commands)
    server_command = [*RUN_MODULE, "fofoca_cli.lab.fork_server", padding]
    hierarchies = cgroups.detect().hierarchies if lab.isolated else ()
    result = _run_detached(server_command, hierarchies, json.dumps(commands), DETACH_TIMEOUT_S + len(commands))
    if result.returncode != 0:
        raise LabFailure(f"Cannot start the nodes: {result.stderr.strip()}")
    pids = map(int, result.stdout.split())
    return lab._replace(nodes=tuple(map(_with_host_process, lab.nodes, pids)))


def _with_host_process(node: LabNode, pid: int) -> LabNode:
    return node._replace(keeper_pid=pid, keeper_start_ticks=state.start_ticks(pid))


def start_blackhole(node: LabNode) -> None:
    """Make the ports of a node without a network namespace behave like those of a failed host."""
    ports = [str(node.api_port), str(node.gossip_port), str(node.door_port)]
    _start_host_process(node, [*RUN_MODULE, "fofoca_cli.lab.blackhole", node.host, *ports])


def _host_command(node: LabNode, command: list[str]) -> list[str]:
    return [*RUN_MODULE, "fofoca_cli.lab.host_process", node.netns or "-", node.data, node.log, *command]


def _start_host_process(node: LabNode, command: list[str]) -> int:
    host_command = _host_command(node, command)
    hierarchies = cgroups.detect().hierarchies if node.netns else ()
    result = _run_detached(host_command, hierarchies)
    if result.returncode != 0 or not result.stdout.strip().isdigit():
        raise LabFailure(f"Cannot start {node.name}: {(result.stderr or result.stdout).strip()}")
    return int(result.stdout)


def _run_detached(
    command: list[str], groups: Iterable[cgroups.Hierarchy], stdin: str = "", timeout_s: float = DETACH_TIMEOUT_S
) -> subprocess.CompletedProcess[str]:
    """Run a command that leaves a daemon behind, outside the caller's cgroups."""
    try:
        return subprocess.run(
            command,
            capture_output=True,
            input=stdin,
            env=_environment(),
            text=True,
            timeout=timeout_s,
            check=False,
            preexec_fn=lambda: join_root_cgroups(groups),
        )
    except subprocess.TimeoutExpired:
        program = command[len(RUN_MODULE)]
        raise LabFailure(f"`{program}` did not start within {timeout_s:g} s. This machine is too busy.") from None


def _environment() -> dict[str, str]:
    environment = {**os.environ, lab_hints.AGENT_VARIABLE: "1"}
    lab = state.load()
    if lab is not None and lab.isolated:
        environment[lab_hints.NETWORK_VARIABLE] = lab_hints.ONLINE if layout.has_uplink() else lab_hints.SEALED
    environment.pop(lab_hints.SHARED_FILES_VARIABLE, None)
    if layout.shared_files_marker().exists():
        environment[lab_hints.SHARED_FILES_VARIABLE] = "1"
    return environment


def join_root_cgroups(groups: Iterable[cgroups.Hierarchy]) -> None:
    """Leave the caller's cgroups, such as those of a login session, by joining the root cgroups.

    The host process is PID 1 of its node, and the agent and LXC create their cgroups below its cgroup. With cgroup v2,
    a session's cgroup cannot be subdivided because it contains processes.
    """
    for hierarchy in groups:
        with contextlib.suppress(OSError):  # on failure, the agent reports any resulting limitation
            (hierarchy.mount / "cgroup.procs").write_text("0")  # 0 means the writing process

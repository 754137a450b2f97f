"""Makes the hosts of a lab, and switches them on.

A host's keeper (host_process.py) starts its agent. Where hosts have no network of their own, one that is switched off
leaves a silent process on its ports (blackhole.py).
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterable
from dataclasses import dataclass, field

from node.base.host import cgroups
from node.lab import configuration, layout, state
from node.lab.configuration import NodeShape
from node.lab.errors import LabFailure
from node.lab.state import Lab, LabNode

DETACH_TIMEOUT_S = 90.0
"""A second, but on a very busy machine."""


@dataclass(frozen=True)
class LabPlan:
    nodes: int = 3
    runtime: str = "auto"
    shape: NodeShape = field(default_factory=NodeShape)
    image: bool = True
    protected: bool = False


def describe(plan: LabPlan, isolated: bool) -> tuple[Lab, list[configuration.NodeEndpoint]]:
    endpoints = configuration.endpoints(plan.nodes, isolated)
    nodes = []
    for number, endpoint in enumerate(endpoints, start=1):
        name = layout.node_name(number)
        directory = layout.data_directory() / name
        nodes.append(
            LabNode(
                name=name,
                number=number,
                host=endpoint.host,
                api_port=endpoint.api_port,
                gossip_port=endpoint.gossip_port,
                api_socket=str(directory / "run" / "api.sock"),
                data=str(directory),
                config=str(layout.state_directory() / f"{name}.toml"),
                log=str(layout.state_directory() / f"{name}.log"),
                netns=layout.namespace(name) if isolated else "",
                door_port=endpoint.gateway_port,
                loopback="" if isolated else endpoint.host,
            )
        )
    return Lab(_runtime(plan, isolated), isolated, "", tuple(nodes), os.geteuid()), endpoints


def _runtime(plan: LabPlan, isolated: bool) -> str:
    if plan.runtime != "auto":
        return plan.runtime
    from node.containers.runtime.factory import lxc_problems

    return "lxc" if isolated and not lxc_problems() else "process"


def can_isolate() -> bool:
    """Whether this process may make namespaces (in an unprivileged container even root may not)."""
    probe = ["unshare", "--net", "--pid", "--mount", "--fork", "mount", "-t", "sysfs", "sysfs", "/sys"]
    try:
        return subprocess.run(probe, capture_output=True, timeout=10, check=False).returncode == 0
    except (OSError, subprocess.TimeoutExpired):
        return False


def start_relay(lab: Lab) -> Lab:
    """Let this machine's shell reach the nodes at loopback addresses; where their ports are taken it does not."""
    # The slash is what `cleanup.keepers` looks for.
    command = [sys.executable, "-m", "node.lab.relay", f"{layout.data_directory()}/", str(len(lab.nodes))]
    done = _run_detached(command, cgroups.detect().hierarchies)
    prefix = done.stdout.strip()
    if done.returncode != 0 or not prefix:
        return lab
    return lab._replace(nodes=tuple(node._replace(loopback=f"{prefix}.{node.number}") for node in lab.nodes))


def switch_on(node: LabNode) -> LabNode:
    """Start a node's keeper, which starts its agent."""
    pid = _start_host_process(node, configuration.agent_command(node))
    return node._replace(keeper_pid=pid, keeper_start_ticks=state.start_ticks(pid))


def start_blackhole(node: LabNode) -> None:
    """Let the ports of a node without a network of its own behave as a missing host's."""
    ports = [str(node.api_port), str(node.gossip_port), str(node.door_port)]
    _start_host_process(node, [sys.executable, "-m", "node.lab.blackhole", node.host, *ports])


def _start_host_process(node: LabNode, command: list[str]) -> int:
    host_command = [sys.executable, "-m", "node.lab.host_process", node.netns or "-", node.data, node.log]
    done = _run_detached([*host_command, *command], cgroups.detect().hierarchies if node.netns else ())
    if done.returncode != 0 or not done.stdout.strip().isdigit():
        raise LabFailure(f"Cannot start {node.name}: {(done.stderr or done.stdout).strip()}")
    return int(done.stdout)


def _run_detached(command: list[str], groups: Iterable[cgroups.Hierarchy]) -> subprocess.CompletedProcess[str]:
    """Run what leaves a process behind, outside the caller's control groups."""
    try:
        return subprocess.run(
            command,
            capture_output=True,
            text=True,
            timeout=DETACH_TIMEOUT_S,
            check=False,
            preexec_fn=lambda: _join_root_cgroups(groups),
        )
    except subprocess.TimeoutExpired:
        program = " ".join(command[1:3])
        raise LabFailure(
            f"`{program}` did not start within {DETACH_TIMEOUT_S:g} s. This machine is too busy."
        ) from None


def _join_root_cgroups(groups: Iterable[cgroups.Hierarchy]) -> None:
    """
    Leave the caller's control groups, say a login session's. A keeper is process 1 of its node, and agent and LXC make
    their groups below that one's: on v2 a session's, which holds processes, could not be divided.
    """
    for hierarchy in groups:
        with contextlib.suppress(OSError):  # where it stays, the agent says what it can't do
            (hierarchy.mount / "cgroup.procs").write_text("0")

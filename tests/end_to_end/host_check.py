"""Check after every end-to-end test file that Fofoca left alone what it did not create, and left nothing behind.

Other test files and other people's labs use the same machine, so the check needs to know whose each change is. All
tests and labs name their resources by one convention, `SHARED_MACHINE`. The rest of the machine must not change at all.
Of the resources with such names, only those of this process and of its labs count as leftovers.

A lab node has its own mounts, network and firewall. Its state after it has started is compared with its state just
before it stops.
"""

import json
import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path

from fofoca_cli.lab import state
from tests import host_state
from tests.host_state import Snapshot

TEMPORARY = f"(/tmp|/var/tmp|{re.escape(tempfile.gettempdir())})/"
SHARED_MACHINE = "|".join(
    (
        rf"fofoca|: {TEMPORARY}|mounts: /run/netns|\b{host_state.LINK}\b|cgroups: \S+-session ",
        r"\b(ft\d+|veth\w+)\b|cgroups: \S+/lxc\.(pivot|(monitor|payload)\.\D)",  # booted_copy.py uses plain LXC
        r"podman|libpod",  # some tests compare Fofoca with Podman
    )
)
"""The resources of tests and labs."""
NOT_OF_NODE = rf"(cgroups|controllers|loop devices): |sysctls: (?!net/)|mounts: \S*(/run/netns|{TEMPORARY}|/fofoca)"
"""A node shares this state with the machine, or has copied it from the machine when other tests were running."""
LAB_BRIDGE = r"(links|addresses): br0 |routes: .* dev br0\b|sysctls: net/ipv./(conf|neigh)/br0/"


@dataclass
class HostCheck:
    """The snapshots of the running lab nodes of this process, and the changes that were found on nodes."""

    ignore: str = ""
    """A regular expression for the changes that the current test file makes to lab nodes itself."""
    labs: set[str] = field(default_factory=set)
    _nodes: dict[tuple[str, str, int], Snapshot] = field(default_factory=dict)
    _changes: list[str] = field(default_factory=list)

    def watch_nodes(self, lab: str) -> None:
        """Take the first snapshot of each node that has started since the last call."""
        self.labs.add(lab)
        for key in _running_nodes(lab):
            if key not in self._nodes and (first := _node_snapshot(key)):
                self._nodes[key] = first

    def compare_nodes(self, lab: str) -> None:
        """Record the changes on the lab's running nodes."""
        ignore = "|".join(filter(None, (NOT_OF_NODE, LAB_BRIDGE, self.ignore)))
        for key in _running_nodes(lab):
            if key in self._nodes and (current := _node_snapshot(key)):
                lines = host_state.differences(self._nodes[key], current, ignore=ignore)
                self._changes += [f"node {key[1]}: {line}" for line in lines]
                self._nodes[key] = current

    def take_node_changes(self) -> list[str]:
        for lab in self.labs:
            self.compare_nodes(lab)
        changes, self._changes = self._changes, []
        return changes


def machine_changes(before: Snapshot, after: Snapshot, pid: int, directory: Path) -> list[str]:
    """Return the changes to the machine's own state, and the leftovers of one test process.

    A leftover is a new resource whose name contains `pid`, or whose path is in the process's temporary `directory`.
    Loop devices do not count. A lab that started meanwhile has copied their mounts, and holds them until it stops.
    """
    lines = host_state.differences(before, after, installed=False)
    named = rf"(fofoca-[a-z]+[-.]|\bf[ft][a-z]{{0,5}}){pid}\b|: {re.escape(str(directory))}/"
    own = rf"^(?!loop devices).*({named}).*\(added\)$"
    return [f"machine: {line}" for line in lines if not re.search(SHARED_MACHINE, line) or re.search(own, line)]


def _running_nodes(lab: str) -> list[tuple[str, str, int]]:
    """Return the lab's name, the node's name and the PID of the host process for each node with its own namespaces."""
    try:
        nodes = json.loads(Path(f"/run/fofoca-lab-{lab}/lab.json").read_text())["nodes"]
    except OSError, ValueError:  # there is no such lab of root, or a test has damaged its record
        return []
    return [
        (lab, node["name"], node["keeper_pid"])
        for node in nodes
        if node["netns"] and node["keeper_pid"] and state.start_ticks(node["keeper_pid"]) == node["keeper_start_ticks"]
    ]


def _node_snapshot(key: tuple[str, str, int]) -> Snapshot | None:
    """Return a node's state, or None if the node has stopped meanwhile."""
    enter = ["nsenter", "--target", str(key[2]), "--mount", "--net", "--pid"]
    command = [*enter, os.path.realpath(sys.executable), "-IS", "-"]
    source = Path(host_state.__file__).read_text()
    done = subprocess.run(command, input=source, capture_output=True, text=True, timeout=120, check=False)
    if done.returncode == 0:
        return json.loads(done.stdout)
    assert key not in _running_nodes(key[0]), f"cannot take a snapshot of node {key[1]}: {done.stderr}"
    return None

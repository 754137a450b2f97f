"""Tests that a setup failure caused by the node's lack of memory is not blamed on the job."""

import pytest

from node.containers.allocations.faults import is_node_fault
from node.containers.runtime.protocol import Exit
from node.containers.runtime.start_failure import start_error_for


@pytest.mark.parametrize(
    ("ending", "nodes_fault"),
    [
        (Exit(error="the node ran out of memory while starting the container", killed_for_others=True), True),
        (Exit(error="the memory limit is too small to start the container", oom_killed=True), False),
        (Exit(error="cannot create cgroup", node_fault=True), True),
        (Exit(error="lxc-execute: no such image"), False),
    ],
)
def test_setup_killed_below_its_memory_limit_does_not_use_up_a_retry(ending: Exit, nodes_fault: bool) -> None:
    assert is_node_fault(start_error_for("1001.0.1", ending)) is nodes_fault

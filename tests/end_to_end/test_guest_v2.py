"""Run the container tests on pure cgroup v2 in an emulated machine, which this host's kernel interface cannot cover."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
SHORT = ("tests/end_to_end/test_lxc_limits.py", "tests/end_to_end/test_lxc_extra_limits.py")
REST = (
    "tests/node/contract/test_runtime_contract.py",
    "tests/node/containers/allocations/test_range_containers.py",
    "tests/end_to_end/test_lxc_entering.py",
    "tests/end_to_end/test_lxc_escapes.py",
    "tests/end_to_end/test_lxc_files.py",
    "tests/end_to_end/test_lxc_images.py",
    "tests/end_to_end/test_lxc_isolation.py",
    "tests/end_to_end/test_runtime_selection.py",
    "tests/end_to_end/test_lxc_systemd.py",
    "tests/end_to_end/test_dns_forwarding.py",
    "tests/node/containers/network/test_network_rules.py",
    "-k",
    "not process",
)
"""Tests of plain processes are excluded, because they do not use control groups."""
NETWORKS = ("tests/end_to_end/test_network.py", "tests/end_to_end/test_network_options.py", "-k", "not process")
LABS = (
    "tests/end_to_end/test_update_limits.py",
    "tests/end_to_end/test_volumes_and_secrets.py",
    "tests/end_to_end/test_exec_and_copy.py",
    "tests/end_to_end/test_memory_bombs.py",
    "-k",
    "not process",
)
"""Tests of complete agents with containers."""
CRASHES = (
    "tests/end_to_end/test_host_restart.py",
    "tests/end_to_end/test_full_disk.py",
    "tests/end_to_end/test_census.py",
    "tests/end_to_end/test_runtime_crash_recovery.py",
    "tests/end_to_end/test_image_lifecycle.py",
    "-k",
    "not process",
)
"""Tests that kill complete agents and check for leftovers."""
TIMEOUT_S = 3300

pytestmark = [
    pytest.mark.guest,
    pytest.mark.slow,
    pytest.mark.skipif("FOFOCA_TEST_GUEST" not in os.environ, reason="takes over an hour (make test-guest)"),
]


def test_container_limits_hold_on_cgroup_v2() -> None:
    run_in_guest(SHORT)


def test_labs_run_on_cgroup_v2() -> None:
    run_in_guest(LABS)


def test_container_networks_work_on_cgroup_v2() -> None:
    run_in_guest(NETWORKS)


def test_agent_and_host_failures_are_handled_on_cgroup_v2() -> None:
    run_in_guest(CRASHES)


def test_other_container_guarantees_hold_on_cgroup_v2() -> None:
    run_in_guest(REST)


def run_in_guest(tests: tuple[str, ...]) -> None:
    environment = {**os.environ, "PYTHON": sys.executable}
    command = [str(ROOT / "tools" / "guest-v2"), "run", *tests]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S, env=environment, check=False)
    print(done.stdout[-8000:])
    assert done.returncode == 0, done.stderr

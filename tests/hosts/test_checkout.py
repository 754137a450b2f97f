"""Run the demo and the container tests as root in a checkout on an emulated host.

This covers the details of cgroup v2 and AppArmor, which the machine that runs `make test` may lack. It also shows that
labs and tests are safe on a host that has shared mounts, NFS and a running agent of its own.
"""

import re

import pytest

from tests.hosts.machines import Host
from tests.hosts.own_state import changes
from tests.hosts.usage import deploy_web, type_from_guide, wait_for_web

FILE_TIMEOUT_S = 3600
END_TO_END = (
    "lxc_limits", "lxc_extra_limits", "lxc_entering", "lxc_escapes", "lxc_files", "lxc_images", "lxc_isolation",
    "lxc_systemd", "runtime_selection", "dns_forwarding", "network", "network_options", "update_limits",
    "volumes_and_secrets", "exec_and_copy", "memory_bombs", "host_restart", "full_disk", "census",
    "runtime_crash_recovery", "image_lifecycle",
)  # fmt: skip
FILES = (
    "tests/node/contract/test_runtime_contract.py",
    "tests/node/containers/allocations/test_range_containers.py",
    "tests/node/network/test_network_rules.py",
    *(f"tests/end_to_end/test_{name}.py" for name in END_TO_END),
)
ENVIRONMENT = "FOFOCA_TEST_PATIENCE=5 FOFOCA_TEST_SWAPON=1 TMPDIR=/var/tmp"
"""The tests of disk limits and swap need a temporary directory on a disk. Debian 13 has /tmp in memory."""
NAMESPACE_DIRECTORY = re.compile(r"mounts: /run/netns tmpfs .*\(added\)")
"""The first `ip netns add` mounts this directory for all programs of the host, so a lab must not unmount it."""


@pytest.fixture(scope="module")
def host(boot) -> Host:
    (host,) = boot(1, checkout=True)
    type_from_guide(host, "apt install ./fofoca_*.deb")
    deploy_web(host)
    return host


def run_in_checkout(host: Host, command: str) -> None:
    server = host.run("pgrep -f '^httpd -f -p 8080'")
    done = host.attempt(f"cd fofoca && {ENVIRONMENT} {command} 2>&1", timeout_s=FILE_TIMEOUT_S)
    assert done.returncode == 0, done.stdout[-10_000:]
    assert [change for change in changes(host) if not NAMESPACE_DIRECTORY.fullmatch(change)] == []
    wait_for_web(host)
    assert host.run("pgrep -f '^httpd -f -p 8080'") == server


def test_demo_leaves_host_and_its_agent_alone(host: Host) -> None:
    run_in_checkout(host, "make demo")


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.rpartition("/test_")[2].removesuffix(".py"))
def test_container_tests_pass(host: Host, file: str) -> None:
    """Tests of plain processes are excluded, because they do not use cgroups."""
    run_in_checkout(host, f".venv/bin/pytest -n0 --tb=short -k 'not process' {file}")

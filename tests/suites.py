"""Settings for whole test files: the suite that they belong to, and how their labs are run and checked.

Each entry is a path, or the start of a path, relative to `tests/`.
"""

from __future__ import annotations

from pathlib import Path

LONG = (
    "benchmarks/",
    "upgrade/",
    # Browsers.
    "end_to_end/test_console_",
    "end_to_end/test_report_in_browser.py",
    # Conformance with other software.
    "end_to_end/slurm/test_clients.py",
    "end_to_end/slurm/test_slurm_conformance.py",
    "end_to_end/test_alerts.py",
    "end_to_end/test_docker_conformance.py",
    "end_to_end/test_gateway_reverse_proxies.py",
    "end_to_end/test_host_environments.py",
    "end_to_end/test_openapi.py",
    "end_to_end/test_podman_formats.py",
    # Packages.
    "end_to_end/test_debian_package.py",
    "end_to_end/test_pip_install.py",
    "end_to_end/test_three_machines.py",
    # Load, and faults that wait for long timeouts.
    "end_to_end/test_census.py",
    "end_to_end/test_cluster_backup.py",
    "end_to_end/test_etcd_space_recovery.py",
    "end_to_end/test_fault_tolerance.py",
    "end_to_end/test_full_disk.py",
    "end_to_end/test_ha_cluster.py",
    "end_to_end/test_ingress_and_backups.py",
    "end_to_end/test_ledger_on_btrfs.py",
    "end_to_end/test_memory_bombs.py",
)
"""These files run in `make test-long` instead of `make test`."""

LONG_IF_SLOW = ("sim/",)
"""Of these files, only the tests with the marker `slow` run in `make test-long`."""

SHARED_LABS = ("end_to_end/slurm/",)
"""The files of each of these directories run on one worker, so that they start one lab."""

WITHOUT_HIGH_AVAILABILITY = (
    "end_to_end/test_alerts.py",  # fills and freezes the disk that holds a node's ledger
    "end_to_end/test_contract.py",  # checks the errors for an unreachable home node, which failover would hide
    "end_to_end/test_fault_tolerance.py",  # runs every fault both with and without it
    "end_to_end/test_ha_cluster.py",  # enables it on a running cluster
)
"""In all other end-to-end files, a lab of three or more nodes is highly available, as a real cluster is."""

NODE_CHANGES = {
    "end_to_end/test_full_disk.py": r"mounts: ",
    "end_to_end/test_host_environments.py": r"(firewall|links|addresses|routes|sysctls): |mounts: .*\(added\)",
    "end_to_end/test_host_left_alone.py": r"own|somaxconn",
    "end_to_end/test_service_addresses.py": r"sysctls: net/bridge/",
    "end_to_end/test_site_hosts.py": r"mounts: .*\(added\)",
}
"""The changes that a file makes to lab nodes as their operator, which the check in host_check.py must not report."""


def name_of(path: Path) -> str:
    """Return a test file's path in the form of the entries above."""
    return path.as_posix().removeprefix(f"{Path(__file__).parent}/")

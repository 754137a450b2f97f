"""Settings for whole test files: the suite that they belong to, and how their labs are run and checked.

Each entry is a path, or the start of a path, relative to `tests/`.
"""

from __future__ import annotations

from pathlib import Path

import pytest

QUICK = ("cluster/", "fofoca/", "node/", "scheduler/", "sim/", "style/", "end_to_end/test_main_uses.py")
"""`make test` runs these files, except for those in `LONG` and the tests that `is_long` finds by their markers.

`make test-long` runs all other tests.
"""

LONG = (
    # These files start real agents, containers or etcd servers.
    "node/agent/test_memory.py",
    "node/containers/allocations/",
    "node/containers/runtime/",
    "node/contract/",
    "node/lab/",
    "node/ledger/test_etcd_ledger.py",
    "node/ledger/test_record_migration.py",
    "node/store/test_store_contract.py",
    # These files need programs or data that `make setup` does not install.
    "fofoca/test_tar_reader.py",
    "node/api/test_http_server.py",
    "node/images/test_images_of_other_tools.py",
    "node/images/test_registries.py",
    "node/slurm/test_mpi_detection.py",
    "scheduler/schedules/test_schedule_times.py",
    "sim/test_replay_nodes.py",
    "sim/test_replay_published.py",
    # These files take several seconds each.
    "cluster/test_gossip_guarantees.py",
    "cluster/test_gossip_properties.py",
    "node/api/test_application.py",
    "node/base/test_tokens.py",
    "node/cli/test_check_etcd.py",
    "node/cli/test_file_limits.py",
    "node/cli/test_hints.py",
    "node/cli/test_sim_",
    "node/images/test_canonical_tar.py",
    "node/ledger/test_damaged_ledger.py",
    "node/slurm/test_steps.py",
    "node/test_limit_boundaries.py",
    "scheduler/executor/test_executor_properties.py",
    "scheduler/home/test_home_properties.py",
    "scheduler/home/test_task_ranges.py",
    "scheduler/overcommit/",
    "scheduler/placement/test_cluster_view.py",
    "scheduler/schedules/test_schedules.py",
    "scheduler/test_removed_hosts.py",
    "sim/faults/",
    "sim/gossip/",
    "sim/planning/",
    "sim/purchase/",
    "sim/test_replay_backfill.py",
    "sim/test_simulation_docs.py",
)

SIMULATIONS = ("cluster/", "scheduler/", "sim/", "simulation/test_", "node/cli/test_sim_")
"""These files only compute, in virtual time. They can therefore use whatever CPU time other tests leave."""

EXTENDED = (
    # Long scenarios, whose steps have shorter tests
    "end_to_end/test_backup_scenarios.py",
    "end_to_end/test_console_lab_actions.py",
    "end_to_end/test_three_machines.py",
    # Packages. The emulated host installs one too.
    "end_to_end/test_debian_package.py",
    "end_to_end/test_pip_install.py",
    # Third-party clients and checkers
    "end_to_end/slurm/test_clients.py",
    "end_to_end/test_alerts.py",
    "end_to_end/test_console_accessibility.py",
    "end_to_end/test_openapi.py",
    # Tools for developers
    "benchmarks/",
    "sim/faults/test_world_checkers.py",
    "sim/faults/test_world_shrinking.py",
    # Comparisons of the simulator with agents and with published traces
    "sim/purchase/test_real_log.py",
    "sim/test_agents_queue.py",
    "sim/test_replay_homes.py",
    "sim/test_replay_nodes.py",
)
"""CI runs the long tests of these files last, and omits them on a machine that is too slow for its time limit.

List only expensive files that are not the sole test of durability, isolation or compatibility. Never list a file
because it fails.
"""

STARTED_FIRST = (
    "end_to_end/test_backup_scenarios.py",
    "end_to_end/test_fault_tolerance.py",
    "end_to_end/test_three_machines.py",
    "upgrade/",
    "benchmarks/",
    "end_to_end/",
    "simulation/test_seeds.py",
    "simulation/",
)
"""The longest files start in this order, so that no worker is still busy with one when the others have finished."""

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
    "end_to_end/test_backup_faults.py": r"(mounts|firewall): ",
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


def is_long_file(path: Path) -> bool:
    """Return whether all tests of a file belong to `make test-long`."""
    name = name_of(path)
    return name.startswith(LONG) or not name.startswith(QUICK)


def is_long(test: pytest.Item) -> bool:
    markers = {marker.name for marker in test.iter_markers()}
    return is_long_file(test.path) or bool(markers & {"long", "slow", "root", "lxc"})


def part_of(path: Path) -> str:
    """Return the part of `make test-long` that runs a file's long tests."""
    name = name_of(path)
    if name.startswith(EXTENDED):
        return "extended"
    return "simulations" if name.startswith(SIMULATIONS) else "real-time"


def start_rank(path: Path) -> int:
    """Return a file's position in `STARTED_FIRST`. Unlisted files come last."""
    name = name_of(path)
    for rank, entry in enumerate(STARTED_FIRST):
        if name.startswith(entry):
            return rank
    return len(STARTED_FIRST)

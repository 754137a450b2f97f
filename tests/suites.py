"""The part that each test belongs to, and how the labs of each file are run and checked.

Each entry is the start of a test's ID, relative to `tests/`: a directory, a file, or `file::test`.
"""

from pathlib import Path

import pytest

QUICK = ("cluster/", "fofoca/", "fofoca_cli/", "node/", "scheduler/", "sim/", "style/", "end_to_end/test_main_uses.py")
"""`make test` runs these files, except for those in `LONG` and the tests that `is_long` finds by their markers.

`PARTS` assigns all other tests.
"""

LONG = (
    # These files start real agents, containers or etcd servers.
    "node/agent/test_memory.py",
    "node/containers/allocations/",
    "node/containers/runtime/",
    "node/contract/",
    "fofoca_cli/lab/",
    "node/ledger/test_etcd_ledger.py",
    "node/ledger/test_record_migration.py",
    "node/store/test_store_contract.py",
    # These files need programs or data that `make setup` does not install.
    "fofoca/test_tar_reader.py",
    "node/api/test_http_server.py",
    "node/images/test_images_of_other_tools.py",
    "node/images/test_registries.py",
    "fofoca_cli/slurm/test_pmi_server.py",
    "scheduler/schedules/test_schedule_times.py",
    "sim/test_replay_nodes.py",
    "sim/test_replay_published.py",
    # These files take several seconds each.
    "cluster/test_gossip_guarantees.py",
    "cluster/test_gossip_properties.py",
    "node/api/test_application.py",
    "node/security/test_tokens.py",
    "fofoca_cli/test_check_etcd.py",
    "fofoca_cli/test_file_limits.py",
    "fofoca_cli/test_hints.py",
    "fofoca_cli/test_sim_",
    "fofoca_cli/support/test_command_server.py",
    "node/images/test_canonical_tar.py",
    "node/ledger/test_damaged_ledger.py",
    "fofoca_cli/slurm/test_step_shares.py",
    "fofoca_cli/slurm/test_steps.py",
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

REAL_PATHS = (
    # Isolation and limits
    "end_to_end/test_address_reuse.py",
    "end_to_end/test_container_reuse.py",
    "end_to_end/test_host_left_alone.py",
    "end_to_end/test_host_volumes_without_idmap.py",
    "end_to_end/test_lxc_",
    "end_to_end/test_network.py",
    "end_to_end/test_nodes_without_containers.py",
    "end_to_end/test_process_ids.py",
    "end_to_end/test_remote_tls.py::test_link",
    "end_to_end/test_volumes_and_secrets.py",
    # Durability and high availability
    "end_to_end/test_cluster_backup.py::test_backup_is_restored_onto_three_new_hosts",
    "end_to_end/test_guarantees.py",
    "end_to_end/test_ha_cluster.py::test_all_jobs_succeed_when_their_home_is_lost",
    "end_to_end/test_host_restart.py",
    "end_to_end/test_killed_while_writing.py",
    "end_to_end/test_ledger_backup.py",
    "end_to_end/test_runtime_crash_recovery.py",
    # Jobs and Python functions
    "end_to_end/test_api_sockets.py",
    "end_to_end/test_checkpoints.py::test_gang_resumes",
    "end_to_end/test_exec_and_copy.py",
    "end_to_end/test_files_and_workflows.py",
    "end_to_end/test_job_reuse.py",
    "end_to_end/test_other_systems.py::test_commands_manage_a_job[macos",
    "end_to_end/test_python_results.py",
    "end_to_end/test_shared_files_lab.py",
    "end_to_end/test_shared_gpus.py",
    "end_to_end/test_task_ranges.py",
    "end_to_end/test_twin_directories.py",
    "end_to_end/test_without_features.py",
    # Slurm
    "fofoca_cli/support/test_command_server.py::test_command_is_not_repeated",
    "fofoca_cli/support/test_command_server.py::test_launcher_sends_nothing",
    "fofoca_cli/support/test_command_server.py::test_server_refuses",
    "fofoca_cli/support/test_command_server.py::test_signal_kills",
    "fofoca_cli/support/test_command_server.py::test_worker_has_the_state",
    "end_to_end/slurm/test_failed_launch.py",
    "end_to_end/slurm/test_host_users.py",
    "end_to_end/slurm/test_login_profile.py",
    "end_to_end/slurm/test_mpi.py::test_wrapped_programs",
    "end_to_end/slurm/test_scrontab.py",
    "end_to_end/slurm/test_ssh_logins.py",
    "end_to_end/slurm/test_steps.py::test_mpi_programs_find_their_hosts",
    "end_to_end/slurm/test_steps.py::test_srun_creates_job",
    "end_to_end/slurm/test_steps.py::test_steps_run_on_all_job_nodes",
    # Services, projects, sites and volumes
    "end_to_end/test_compose_projects.py::test_project_goes_through_its_life_cycle",
    "end_to_end/test_gateway_in_lab.py",
    "end_to_end/test_health_probes.py",
    "end_to_end/test_ingress_and_backups.py::test_certificate_is_issued_once",
    "end_to_end/test_ingress_and_backups.py::test_volume_of_a_lost_host",
    "end_to_end/test_services.py::test_no_request_fails_during_rollout",
    "end_to_end/test_user_volumes.py::test_container_keeps_its_files",
    "end_to_end/test_user_volumes.py::test_volume_is_shared_by_name_only",
    # Compatibility
    "upgrade/test_released_bytes.py",
    "upgrade/test_released_clients.py::test_previous_release",
    "upgrade/test_rolling_upgrade.py::test_ha_cluster",
    "upgrade/test_surface.py",
)
"""The end-to-end and upgrade tests that CI runs: one real path for each feature.

CI does not build the files of downloads.py. Never remove an entry because it fails.
"""

PARTS = {
    # CI runs these two parts after `make test`.
    "simulations": ("cluster/", "scheduler/", "sim/", "simulation/", "style/"),
    "real-paths": (
        "fofoca/",
        "fofoca_cli/",
        "node/",
        "scheduler/schedules/test_schedule_times.py",
        "simulation/contracts/",
        *REAL_PATHS,
    ),
    # `make test-release` runs the others.
    "end-to-end": (
        "end_to_end/",
        "end_to_end/test_lxc_systemd.py",
        "fofoca_cli/support/test_command_server.py",
        "node/gateway/test_caddy.py",
    ),
    "browsers": ("end_to_end/test_console_", "end_to_end/test_report_in_browser.py"),
    "windows": ("end_to_end/test_other_systems.py",),
    "alerts": ("end_to_end/test_alerts.py",),
    "packages": (
        "end_to_end/test_bundled_package.py",
        "end_to_end/test_debian_package.py",
        "end_to_end/test_package_upgrade.py",
        "end_to_end/test_pip_install.py",
        "end_to_end/test_three_machines.py",
        "node/gateway/test_caddy_builds.py",
    ),
    "older-releases": ("upgrade/",),
    "models": (
        "scheduler/test_large_jobs.py::test_job_at_the_limit",
        "simulation/commands/test_large_submissions.py::test_largest",
        "fofoca_cli/test_sim_",
        "sim/faults/test_overload.py",
        "sim/faults/test_soak.py",
        "sim/faults/test_world_checkers.py",
        "sim/faults/test_world_guarantees.py::test_further_",
        "sim/faults/test_world_shrinking.py",
        "sim/gossip/",
        "sim/purchase/",
        "sim/test_agents_queue.py",
        "sim/test_replay_",
        "sim/test_replication.py::test_etcd_loses_nothing",
        "sim/test_simulation_docs.py",
        "scheduler/rebalance/test_planner_against_solver.py",
        "simulation/decisions/test_rebalance.py::test_automatic_",
        "simulation/test_changes_in_host_states.py::test_only_",
        "simulation/test_switching_off_in_host_states.py",
        "simulation/test_write_leases.py::test_no_two_writers_overlap",
        # CI runs the same tests on three nodes.
        "simulation/test_broken_nodes.py::test_no_element_is_lost_to_a_failed_start[10-",
        "simulation/test_broken_nodes.py::test_array_avoids_node_where_its_command_fails_but_other_users_do_not[10-",
        "simulation/decisions/test_rebalance.py::test_host_can_die_at_each_step",
    ),
    "benchmarks": ("benchmarks/",),
    "hosts": ("hosts/",),
}
"""The parts of the long tests. The longest entry that matches a test decides, so each test has exactly one part."""

STARTED_FIRST = (
    "end_to_end/test_backup_scenarios.py",
    "end_to_end/test_three_machines.py",
    "upgrade/",
    "benchmarks/",
    "node/contract/",
    "end_to_end/",
    "simulation/test_seeds.py",
    "simulation/",
)
"""The longest files start in this order, so that no worker is still busy with one when the others have finished."""

SHARED_LABS = ("end_to_end/slurm/",)
"""The files of each of these directories run on one worker, so that they start one lab."""

WITHOUT_HIGH_AVAILABILITY = (
    "end_to_end/test_alerts.py",  # fills and freezes the disk that holds a node's ledger
    "end_to_end/test_contract.py",  # is the real path of host failures and partitions without it
    "end_to_end/test_ha_cluster.py",  # enables it on a running cluster
)
"""In all other end-to-end files, a lab of three or more nodes is highly available, as a real cluster is."""

NODE_CHANGES = {
    "end_to_end/test_backup_faults.py": r"(mounts|firewall): ",
    "end_to_end/test_connection_resets.py": r"firewall: table inet client",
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
    """Return whether all tests of a file are outside `make test`."""
    name = name_of(path)
    return name.startswith(LONG) or not name.startswith(QUICK)


def is_long(test: pytest.Item) -> bool:
    markers = {marker.name for marker in test.iter_markers()}
    return is_long_file(test.path) or bool(markers & {"long", "slow", "root", "lxc"})


def part_of(path: Path, test_name: str = "") -> str:
    """Return the part that runs a long test."""
    test_id = f"{name_of(path)}::{test_name}"
    matches = {entry: part for part, entries in PARTS.items() for entry in entries if test_id.startswith(entry)}
    assert matches, f"No part runs {name_of(path)}. Add its directory to PARTS in tests/suites.py."
    return matches[max(matches, key=len)]


def has_tests_of(part: str, path: Path) -> bool:
    """Return whether a file can contain tests of a part, without importing the file."""
    return part_of(path) == part or any(entry.startswith(f"{name_of(path)}::") for entry in PARTS[part])


def start_rank(path: Path) -> int:
    """Return a file's position in `STARTED_FIRST`. Unlisted files come last."""
    name = name_of(path)
    for rank, entry in enumerate(STARTED_FIRST):
        if name.startswith(entry):
            return rank
    return len(STARTED_FIRST)

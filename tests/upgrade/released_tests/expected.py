"""The tests of each release that fail with the current code, and the reasons.

A valid reason is a corrected result, a reworded message, closed access to another person's account, or a test of
internal code. Any other failure means that a released program breaks, so fix the product instead.
"""

from typing import NamedTuple


class Difference(NamedTuple):
    """An expected failure.

    `test`: the test's ID or the start of it, relative to `tests/`.
    `error`: a part of the error message, so that the entry hides no other failure of the test.
    `reason`: why the change breaks no released program.
    `is_intermittent`: whether the test can also pass, depending on timing.
    """

    test: str
    error: str
    reason: str
    is_intermittent: bool = False


_NEW_HEADLINE = "It expects the former wording of a simulator's report."
_NO_TEMPLATES = "It tests the internal templates for single tasks. The agent now sets up these containers itself."
_NO_PAGE_CACHE = "It waits until the internal meter counts the page cache as used memory, which was a wrong result."
_NEW_INTERFACE = "It lists the agent's own interfaces. A new one corrects MPI's choice of the container bridge."
_NEW_ROUTES = "It looks up every current route in the release's manual, which lacks the new ones."
_NEW_PAGES = "It depends on the wording or the internal markup of a console page that was redesigned."
_NEW_REQUESTS = "It fakes the responses to the console's own requests, and this page now uses another route."
_SAME_PID = "It expects the process ID 2. Jobs with equal IDs overwrote each other's files on a shared file system."
_REWORDED = "It depends on the wording of a message."
_PATCHES_SOURCES = "It replaces an internal method for stored results. The current test checks the same rule."
_INTERNAL = "It uses an internal name that has changed. The current test with this name checks the same rule."
_NO_MPI_SEARCH = "It relies on the search of a step's files for MPI, whose misses gave wrong results with exit code 0."
_MPI = "end_to_end/slurm/test_mpi.py"
_CONSOLE = "end_to_end/test_console_in_browser.py"
DIFFERENCES: dict[str, tuple[Difference, ...]] = {
    "ca3f6de": (
        Difference("end_to_end/test_lxc_templates.py", "'placeholder' in", _NO_TEMPLATES),
        Difference("end_to_end/test_lxc_templates.py::test_failure_to_write", "Regex pattern", _NO_TEMPLATES),
        Difference("end_to_end/test_lxc_limits.py::test_demand_includes_cpu_wait", "TooSlowError", _NO_PAGE_CACHE),
        Difference("end_to_end/test_lxc_limits.py::test_memory_cap_is_enforced", "TooSlowError", _NO_PAGE_CACHE),
        Difference(
            "end_to_end/test_lxc_isolation.py::test_node_wide_oom", "TooSlowError", _NO_PAGE_CACHE, is_intermittent=True
        ),
        Difference(
            "end_to_end/test_container_reuse.py::test_limits_signals_and_timeouts",
            "has no attribute 'usage'",
            "It calls a private method that reads a cgroup's counters.",
        ),
        Difference(
            "end_to_end/slurm/test_host_users.py::test_host_files_are_read_only",
            "'fofoca-hidden' != 'lo'",
            _NEW_INTERFACE,
        ),
        Difference("end_to_end/test_bridge.py::test_hosts_own_bridge", "fofoca-hidden", _NEW_INTERFACE),
        Difference("end_to_end/test_bridge.py::test_bridge_does_not_change", "fofoca-hidden", _NEW_INTERFACE),
        Difference("end_to_end/test_bridge.py::test_address_pool_that_overlaps", "too many values", _NEW_INTERFACE),
        Difference("end_to_end/test_roles.py::test_permission_table_and_tested", "StopIteration", _NEW_ROUTES),
        Difference("end_to_end/test_roles.py::test_each_role_has_documented", "StopIteration", _NEW_ROUTES),
        Difference(
            "end_to_end/test_permanent_shutdown.py::test_package_purge_never_deletes",
            "'/etc:' != 'precious'",
            "It runs the source file of the package's postrm, which is now a template.",
        ),
    ),
    "a346c97": (
        Difference("end_to_end/test_console_actions.py::test_job_that_blocks", "label=Unschedulable]", _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_console_shows_cluster", 'querySelector(".why")', _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_overview_of_200_nodes", "7 problems found", _NEW_PAGES),
        # The new table of failures can load before or after the test reads the page's first caption.
        Difference(f"{_CONSOLE}::test_failed_array_shows", 'querySelector("caption")', _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_failed_array_shows", "'Failures' != 'Last failure'", _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_scheduler_page_of_1000_nodes", "nodes left", _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_pending_job_is_shown_as_card", 'includes("cpu is short")', _NEW_PAGES),
        Difference(f"{_CONSOLE}::test_user_input_is_escaped", 'includes("<img src=x")', _NEW_REQUESTS),
        Difference(f"{_CONSOLE}::test_user_sees_not_found_errors", 'includes("Workflow 14001")', _NEW_REQUESTS),
        Difference(
            "end_to_end/test_mpi_interfaces.py::test_existing_bridge_keeps_its_routes",
            "fofoca0-hidden",
            "The address's label now starts with the bridge's name, so that NCCL can exclude the bridge by name again.",
        ),
        Difference(
            "end_to_end/slurm/test_unequal_hosts.py::test_tasks_use_all_cores_of_unequal_nodes",
            "n[1-3] 2(x2),4 2(x2),4",
            "The node list is now sorted, as in Slurm. Each node has the same number of tasks as before.",
        ),
    ),
    "f9d69a1": (
        Difference("end_to_end/slurm/test_reused_containers.py::test_operator_can_turn", r"'2\n2\n2\n2\n'", _SAME_PID),
        Difference(
            "end_to_end/test_lxc_images.py::test_image_program_is_pid_1", "'0', '0', '65535'] == ['2'", _SAME_PID
        ),
        Difference("end_to_end/test_lab.py::test_lab_up_refuses_second_lab", "To change its nodes", _REWORDED),
        Difference("end_to_end/test_services.py::test_image_health_check_gates", "rolled back to version 1", _REWORDED),
        Difference(
            "end_to_end/slurm/test_host_users.py::test_root_cannot_submit_host_script",
            "assert 0 == 2",
            "It expects a lab to refuse its owner's script. The script now runs, as nobody.",
        ),
        Difference(
            "end_to_end/test_task_ranges.py::"
            "test_range_task_has_same_environment_and_its_own_output_and_exit_code[process]",
            r"assert '1\nA=b c",
            "It compares two arrays of different sizes. In a lab without containers, a command now runs where a script "
            "would instead of in `/`, so its environment includes that size.",
        ),
        Difference(
            "end_to_end/test_python_client.py::test_map_can_return_exceptions",
            "At index 5 diff: 1.0",
            "It expects a call to fail because another call of its batch has crashed, which was a wrong result.",
        ),
        Difference(
            "fofoca/test_keyword_options.py::test_public_names_exist_and_are_documented",
            "`ResultLost",
            "It looks up every current name in the release's manual, which lacks the new ones.",
        ),
    ),
    "6a51c10": (
        Difference("scheduler/home/test_meters.py::test_exclusive_script_is_charged", "interval_usage()", _INTERNAL),
        Difference(
            "scheduler/settings/test_submit_rule.py::test_job_gets_the_totals",
            "assert Submission(",
            "It compares whole submissions, whose new read-only maxima do not follow a rule's changes.",
        ),
        Difference(
            "scheduler/settings/test_user_bounds.py::test_manual_names_the_bound",
            "'add-host'",
            "It looks up every current option in the release's manual, which lacks the new ones.",
        ),
        Difference(
            "simulation/commands/shell.py::test_sleeping_host_is_no_failure",
            "'cordon', 'n5'",
            "It expects an error for the cordon of a sleeping host, which now succeeds.",
        ),
        Difference("simulation/cluster.py::test_host_stays_failed_while", "Targets(", _INTERNAL),
        Difference("node/api/test_query_parameters.py::test_every_declared", "/v1/timeline', 'cache'", _INTERNAL),
        Difference(
            "node/store/test_store_contract.py::test_error_of_the_decision",
            "guards/heartbeat",
            "It expects an empty replica, which now has an internal record.",
            is_intermittent=True,
        ),
        Difference(
            "end_to_end/test_python_calls.py::test_batches_stay_within",
            "1) == ([0, 1, 2",
            "It expects smaller batches than `chunksize`, because a task requested the sum of its calls' time limits.",
        ),
        Difference(
            "end_to_end/test_python_calls.py::test_cancelled_map_of_several_jobs",
            "no attribute 'jobs'",
            "It reads the internal list of a map's jobs. A map is now one job.",
        ),
        Difference("end_to_end/test_python_results.py::test_large_values_move", "'_save'", _PATCHES_SOURCES),
        Difference("end_to_end/test_python_results.py::test_value_that_is_left", "'_save'", _PATCHES_SOURCES),
        Difference("end_to_end/test_python_results.py::test_values_pass_through", "'_save'", _PATCHES_SOURCES),
        Difference("end_to_end/test_python_results.py::test_only_delivered", "are dropped", _PATCHES_SOURCES),
        Difference(
            "end_to_end/slurm/test_unequal_hosts.py::test_mpi_step_reports_only_true_facts",
            "not enough values",
            "It expects the warning that an MPI step ignores `--distribution`. The option now takes effect.",
        ),
        Difference(
            "end_to_end/test_lab_online.py::test_url_answers_while_a_host_is_killed",
            "ConnectionResetError",
            "It expects a normal end of stream after a host failure, which made a truncated response look complete.",
        ),
        Difference(
            f"{_CONSOLE}::test_committed_and_used_resources",
            "'carla' == 'n4'",
            "It reads the third row of the whole page, which changes when the tables above the nodes have loaded.",
            is_intermittent=True,
        ),
        Difference(
            "end_to_end/test_bundled_package.py::test_package_lists_versions",
            "'hwloc'",
            "It compares the whole list of third-party sources, which now includes hwloc.",
        ),
        Difference("fofoca/test_objects.py::test_objects_beyond_the_limit", "no attribute 'digest'", _INTERNAL),
        Difference("fofoca/test_sync.py::test_damaged_manifest", "changed_files() missing", _INTERNAL),
        Difference("fofoca/test_sync.py::test_results_replace_neither", "changed_files() missing", _INTERNAL),
        Difference("fofoca/test_sync.py::test_oversized_directory", "no attribute 'BYTES_MAX'", _INTERNAL),
        Difference("fofoca/test_sync.py::test_selection_equals_gits", "no attribute '_list_directory'", _INTERNAL),
        Difference("fofoca/test_sync.py::test_subdirectory_inherits", "no attribute '_list_directory'", _INTERNAL),
        Difference("node/cli/test_sim_study.py::test_site_does_not_count_added", "instead of 20 min.", _NEW_HEADLINE),
        Difference("node/cli/test_sim_study.py::test_comparison_names_and", "What would change with", _NEW_HEADLINE),
        Difference("node/cli/test_sim_study.py::test_later_finish_precedes", "substring not found", _NEW_HEADLINE),
        Difference("node/cli/test_sim_study.py::test_site_compares_the_waits", "would wait as long", _NEW_HEADLINE),
        Difference("node/cli/test_sim_overcommit.py::test_idle_jobs_get_the_most", "This site sh", _NEW_HEADLINE),
        Difference("sim/planning/test_site_command.py::test_simulated_waits_are", "assert False", _NEW_HEADLINE),
        Difference("sim/planning/test_site_command.py::test_job_that_timed_out_at", "skipped: 1 jobs", _NEW_HEADLINE),
        Difference("sim/purchase/test_chances.py::test_plan_offers_the_purchases", "'minimum'", _NEW_HEADLINE),
        Difference(
            "sim/purchase/test_chances.py::test_free_change_is_part",
            "Without new hardware",
            "It expects advice to overcommit from a trace that cannot show whether that is safe.",
        ),
    ),
    "a04affa": (
        Difference(f"{_MPI}::test_default_type_leaves_a_component", "MPI_Init", _NO_MPI_SEARCH),
        Difference(f"{_MPI}::test_program_that_spawns_processes", "spawned", _NO_MPI_SEARCH, is_intermittent=True),
        Difference(f"{_MPI}::test_launcher_for_a_default_type", "too many values", _NO_MPI_SEARCH),
        Difference(f"{_MPI}::test_ranks_of_the_launcher_get_one_signal", "all ranks run", _NO_MPI_SEARCH),
        Difference(f"{_MPI}::test_launcher_reports_the_distribution", "no PMI server", _NO_MPI_SEARCH),
        Difference(
            "end_to_end/slurm/test_surroundings.py",
            "terminal not a tty",
            "It lists the open files of a step with several tasks, which now include PMI_FD.",
        ),
    ),
}

_NEEDS_CHECKOUT = "It builds a package from its own checkout, which contains only links to the current code."
_OLD_EXECUTOR = "It drives the executor's former internal classes. The current file checks the same rules."
OMITTED = {
    "tests/fofoca/test_batches.py": _OLD_EXECUTOR,
    "tests/fofoca/test_callbacks.py": _OLD_EXECUTOR,
    "tests/fofoca/test_dispatcher.py": _OLD_EXECUTOR,
    "tests/end_to_end/test_debian_package.py": _NEEDS_CHECKOUT,
    "tests/end_to_end/test_pip_install.py": _NEEDS_CHECKOUT,
    "tests/end_to_end/test_package_upgrade.py": (
        "It would run the current agent beside the release's predecessor, but a rolling upgrade cannot skip a release."
    ),
}
"""The files that run only if the command line names them."""


def differences_from(commit: str) -> tuple[Difference, ...]:
    return DIFFERENCES.get(commit[:7], ())

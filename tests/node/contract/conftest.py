"""Fail a contract test that skips the fake runtime without a listed reason.

The simulation of whole agents runs on the fake, so it cannot notice a fault in behaviour that the fake lacks.
"""

import pytest

ONE_PROCESS = "A fake container has no processes. The agent sees only the container's exit, which other tests cover."
NOT_IN_FAKE = {
    "test_host_shutdown_marks_containers_lost": (
        "A simulated power cut gives the agent the same kind of exit, an error without an exit code."
    ),
    "test_background_processes_are_killed_when_command_exits": ONE_PROCESS,
    "test_command_exit_stops_container_after_agent_restart": ONE_PROCESS,
    "test_slow_container_teardown_keeps_exit_code": ONE_PROCESS,
    "test_stop_reaches_processes_forked_meanwhile": ONE_PROCESS,
    "test_command_inherits_no_ignored_or_blocked_signals": ONE_PROCESS,
    "test_killed_lxc_execute_is_an_error_without_exit_code": (
        "A simulated power cut gives the agent the same kind of exit, an error without an exit code."
    ),
    "test_warning_can_target_only_main_process": ONE_PROCESS,
    "test_signal_reaches_selected_processes": ONE_PROCESS,
    "test_time_limit_update_is_reverted_if_supervisor_does_not_acknowledge": (
        "Only the supervisors of earlier releases ignore an update, and the simulation runs one release."
    ),
    "test_group_shares_network_until_last_container_is_removed": (
        "Fake containers send no packets. The simulated network only accepts connections to their addresses."
    ),
}


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    try:
        return (yield)
    except pytest.skip.Exception:
        if "fake" in item.name.partition("[")[2] and item.originalname not in NOT_IN_FAKE:
            pytest.fail("This test skips the fake runtime. Extend the fake, or add the reason to NOT_IN_FAKE.")
        raise

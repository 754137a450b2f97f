"""The only tests that are run again after a failure, each with the reason.

A rerun hides races: a fault that shows in 10% of runs then fails only 1% of builds. Add a test only if the cause is
outside Fofoca and the test cannot avoid it. Never add a test of durability or isolation.
"""

from __future__ import annotations

FLAKY = {
    "tests/end_to_end/test_console_in_browser.py::test_console_shows_cluster_and_controls_jobs": (
        "Chromium aborts requests in flight (ERR_NETWORK_CHANGED) when a parallel test adds a network interface. "
        "The console repeats queries, but it rightly does not repeat a hold or cancel request."
    ),
    "tests/end_to_end/test_alerts.py::test_real_prometheus_alerts_on_lab_faults": (
        "The alerts for memory pressure and a slow disk measure the real host in 10-second windows. "
        "Parallel tests compete for the same CPUs and disk, and shift these measurements."
    ),
}

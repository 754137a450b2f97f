"""Print each failure when it happens, so that a run that is still going or was killed shows its cause."""

import pytest

EXCERPT_CHARACTERS = 3000


class EarlyFailures:
    """A pytest plugin that prints the end of a failed test's report. The whole report follows after all tests."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if not report.failed:
            return
        terminal = self._config.get_terminal_writer()
        terminal.line(f"\nFailure in {report.nodeid}:")
        terminal.line(report.longreprtext[-EXCERPT_CHARACTERS:])
        terminal.flush()

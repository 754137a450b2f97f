"""Print how long each test file took."""

from collections import Counter

import pytest

PRINTED_MIN_S = 1.0


class FileTimes:
    """A pytest plugin that adds up the setup, call and teardown of each file's tests."""

    def __init__(self) -> None:
        self._seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        file = report.nodeid.partition("::")[0]
        self._seconds[file] += report.duration

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        terminalreporter.section(f"time per file, {self._seconds.total():.0f} s in total")
        for file, seconds in self._seconds.most_common():
            if seconds >= PRINTED_MIN_S:
                terminalreporter.write_line(f"{seconds:6.0f} s  {file}")

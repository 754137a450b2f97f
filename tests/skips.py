"""The only skips that CI allows, each with its reason.

A skipped test checks nothing, and a missing package can skip hundreds of tests unnoticed. If the variable CI is set,
any other skip therefore fails the run. Prefer adding the package to tools/prepare-host to adding an entry here.
"""

import os
import re
from typing import NamedTuple

import pytest


class AllowedSkip(NamedTuple):
    file: str
    """The test file's name, without its directory."""
    message: str
    """A regular expression for the whole message of the skip."""
    reason: str


ON_EMULATED_HOSTS = "CI cannot choose its kernel. `make test-hosts SUITE=checkout` runs this file on Debian's kernel."
ALLOWED = (
    AllowedSkip(
        "test_runtime_contract.py",
        "it has no (processes|supervisor)|its commands (start nothing|get no signals)|nothing to freeze"
        "|only LXC has .*|a process group is told as one|whose processes can't be told apart",
        "The contract runs on every runtime, and these clauses do not apply to the fake one or to plain processes.",
    ),
    AllowedSkip(
        "test_lxc_extra_limits.py",
        "this kernel has no (soft|swappiness|oom-group|high|hugetlb-2MB|disk-weight)|this host has no swap .*",
        ON_EMULATED_HOSTS,
    ),
    AllowedSkip("test_lxc_systemd.py", "the kernel has no AppArmor", ON_EMULATED_HOSTS),
    AllowedSkip("test_lxc_limits.py", "LXC makes the groups here", "The test applies to only one cgroup layout."),
    AllowedSkip(
        "test_lxc_images.py", "the agent makes the control groups here.*", "The test applies to only one cgroup layout."
    ),
    AllowedSkip("test_directory_quota.py", "this kernel has no quotas for it: .*", "CI cannot choose its kernel."),
    AllowedSkip("test_firewall_check.py", "this kernel has no iptables-legacy", "CI cannot choose its kernel."),
    AllowedSkip(
        "test_compiler.py",
        "no (tcc|clang|musl-gcc)",
        "Another compiler could replace gcc in all other tests, and gcc is the one that `make setup` installs.",
    ),
    AllowedSkip(
        "test_gateway_reverse_proxies.py",
        "traefik is not installed.*",
        "Debian does not package Traefik. The gateway is tested behind nginx, HAProxy and Caddy.",
    ),
    AllowedSkip(
        "test_slurm_conformance.py",
        "FOFOCA_TEST_SOURCES names no .*",
        "Open OnDemand's adapter and Nextflow's wrapper are not packaged.",
    ),
    AllowedSkip("test_benchmarks_run.py", "no perf", "perf needs kernel support that virtual machines often lack."),
    AllowedSkip("test_overload.py", "run `make test-overload`", "The simulation of 1,000 nodes takes too long for CI."),
)
ALLOWED_WHEN_CONFINED = AllowedSkip(
    "test_main_uses.py",
    "root cannot create namespaces .*",
    "tools/confined forbids containers. In any other run, this skip would hide a broken privilege probe.",
)


def is_allowed(test_id: str, message: str) -> bool:
    file = test_id.partition("::")[0].rpartition("/")[2]
    allowed = list(ALLOWED)
    if os.environ.get("FOFOCA_TEST_CONFINED"):
        allowed.append(ALLOWED_WHEN_CONFINED)
    return any(skip.file == file and re.fullmatch(skip.message, message, re.DOTALL) for skip in allowed)


class SkipCheck:
    """A pytest plugin that prints the unlisted skips, and fails the run if there are any."""

    def __init__(self) -> None:
        self._unlisted: dict[str, str] = {}

    def pytest_runtest_logreport(self, report: pytest.TestReport | pytest.CollectReport) -> None:
        if not report.skipped or hasattr(report, "wasxfail"):
            return
        _path, _line, text = report.longrepr
        message = text.removeprefix("Skipped: ")
        if not is_allowed(report.nodeid, message):
            self._unlisted[report.nodeid] = message

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self.pytest_runtest_logreport(report)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if self._unlisted and session.exitstatus == pytest.ExitCode.OK:
            session.exitstatus = pytest.ExitCode.TESTS_FAILED

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        if not self._unlisted:
            return
        terminalreporter.section("unlisted skips, which fail this run", red=True)
        for test_id, message in sorted(self._unlisted.items()):
            terminalreporter.write_line(f"UNLISTED SKIP {test_id}: {message}")
        terminalreporter.write_line(
            "Install the missing program in tools/prepare-host, or add a reason to tests/skips.py."
        )

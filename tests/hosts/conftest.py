"""Fixtures for the tests on emulated hosts. `make test-hosts` runs them, and `make test` does not."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from subprocess import TimeoutExpired

import pytest

from tests.hosts.images import Image
from tests.hosts.machines import Host, Site, on_each
from tests.hosts.own_state import remember_own_state

RELEASE = os.environ.get("FOFOCA_HOSTS_DEBIAN")
SITE = Site(os.environ.get("FOFOCA_HOSTS_SITE", "tests"))
DIAGNOSIS = "systemctl --failed --no-legend; journalctl --no-pager --lines 60 --unit fofoca; dmesg | tail -n 15"
collect_ignore_glob = [] if RELEASE else ["test_*.py"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "short: belongs to make test-hosts-short")


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    yield SITE
    if "FOFOCA_HOSTS_KEEP" not in os.environ:
        SITE.down()


@pytest.fixture(scope="module")
def boot(site: Site) -> Callable[..., list[Host]]:
    """Return a function that replaces the hosts with new ones, and gives each the package file of a commit."""

    def boot_hosts(count: int, commit: str | None = None, *, checkout: bool = False) -> list[Host]:
        with ThreadPoolExecutor() as background:
            building = background.submit(Image(RELEASE).package, commit)
            hosts = site.up(RELEASE, count, checkout=checkout)
        on_each(hosts, remember_own_state)
        on_each(hosts, lambda host: host.upload_package(building.result()))
        return hosts

    return boot_hosts


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item):
    """Add the hosts' logs to the report of a failed test, because the hosts are deleted afterwards."""
    report = yield
    if report.failed:
        for host in SITE.hosts:
            with suppress(TimeoutExpired):  # the console shows why the host does not respond
                report.sections.append((f"logs of {host.name}", host.attempt(DIAGNOSIS, timeout_s=60).stdout))
            if host.console.exists():
                report.sections.append((f"console of {host.name}", host.console.read_text(errors="replace")[-1500:]))
    return report

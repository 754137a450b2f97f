"""Shared test setup: Hypothesis profiles, a BusyBox image, the supervisor and an LXC runtime."""

import compileall
import gc
import os
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import trio
from hypothesis import HealthCheck, settings

from node.containers.runtime import supervisor
from node.containers.runtime.factory import lxc_problems
from node.containers.runtime.lxc.runtime import LxcRuntime
from tests import suites
from tests.early_failures import EarlyFailures
from tests.file_times import FileTimes
from tests.privileges import root_skip
from tests.skips import SkipCheck
from tests.workers import SharedLabScheduling, worker_count

# By default, pytest shows the values in a failed assertion only in test modules and conftest.py files.
pytest.register_assert_rewrite(
    "tests.end_to_end.network_namespace",
    "tests.end_to_end.network_owners",
    "tests.end_to_end.slurm.batch_jobs",
    "tests.node.api.samples",
    "tests.fofoca_cli.slurm.submissions",
    "tests.scheduler.cluster",
    "tests.scheduler.home.harness",
    "tests.scheduler.home.own_task",
    "tests.scheduler.queue.leader_harness",
    "tests.scheduler.queue.rule_cluster",
    "tests.scheduler.schedules.schedule_cluster",
    "tests.scheduler.services.service_cluster",
    "tests.scheduler.sites.harness",
    "tests.sim.planning.live_cluster",
    "tests.simulation.commands.api_requests",
    "tests.simulation.support",
)

# The "same" profile generates the same examples on every machine, so that a run fails only because of a change. The
# "search" profile generates new examples each time. Select it with `--hypothesis-profile=search`, and repeat a run with
# `--hypothesis-seed=N`. Neither profile has a deadline, because timing on a shared machine depends on other workloads.
# A failure prints how to reproduce it.
settings.register_profile(
    "same",
    derandomize=True,
    database=None,
    deadline=None,
    print_blob=True,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.register_profile("search", settings.get_profile("same"), derandomize=False)
settings.load_profile("same")

# With the default thresholds, the collector keeps scanning the thousands of collected tests and the simulations' state.
gc.set_threshold(50_000, 20, 20)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--part", choices=list(suites.PARTS), help="run one part of the long tests (tests/suites.py)")


def pytest_configure(config: pytest.Config) -> None:
    if hasattr(config, "workerinput"):
        return
    if config.getoption("part") or os.environ.get("CI"):
        config.pluginmanager.register(FileTimes())
    if os.environ.get("CI"):
        config.pluginmanager.register(SkipCheck())
        config.pluginmanager.register(EarlyFailures(config))


def pytest_sessionstart(session: pytest.Session) -> None:
    """Cache the bytecode of edited modules. With PYTHONDONTWRITEBYTECODE, every command would compile them again."""
    if sys.dont_write_bytecode and not hasattr(session.config, "workerinput"):
        for package in ("cluster", "fofoca", "fofoca_cli", "node", "scheduler", "sim"):
            compileall.compile_dir(session.config.rootpath / package, quiet=2)


def pytest_collection_finish() -> None:
    gc.freeze()


def _is_quick_run(config: pytest.Config) -> bool:
    return config.getoption("markexpr") == "not long"


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    return worker_count(config.getoption("part"))


def pytest_xdist_make_scheduler(config: pytest.Config, log) -> SharedLabScheduling | None:
    if _is_quick_run(config) or config.getvalue("dist") != "loadfile":
        return None
    return SharedLabScheduling(config, log)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Do not import the files of other suites, because that would take each worker several seconds."""
    if not collection_path.match("test_*.py"):
        return None
    if _is_quick_run(config) and suites.is_long_file(collection_path):
        return True
    part = config.getoption("part")
    if part and not suites.has_tests_of(part, collection_path):
        return True
    return None


@pytest.hookimpl(tryfirst=True)  # before `-m` selects tests
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Select a part, mark the tests that are long or lack privileges, and start with the longest files."""
    if part := config.getoption("part"):
        items[:] = [item for item in items if suites.is_long(item) and suites.part_of(item.path, item.name) == part]
    for item in items:
        if suites.is_long(item):
            item.add_marker(pytest.mark.long)
        if marker := item.get_closest_marker("root"):
            item.add_marker(root_skip(**marker.kwargs))
    slow = {item.path for item in items if item.get_closest_marker("slow") or "end_to_end" in item.path.parts}
    items.sort(key=lambda item: (suites.start_rank(item.path), item.path not in slow))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call() -> Iterator[None]:
    """Restore the reason of an async test's skip, which pytest-trio drops when it unwraps the exception group."""
    try:
        return (yield)
    except pytest.skip.Exception as skip:
        original = skip.__context__
        while isinstance(original, BaseExceptionGroup):
            original = original.exceptions[0]
        if isinstance(original, pytest.skip.Exception):
            skip.msg = original.msg
        raise


# fmt: off
APPLETS = (
    "sh", "cat", "chmod", "dd", "echo", "env", "false", "grep", "head", "id", "ip", "kill", "ls", "mkdir", "mknod",
    "mount", "nc", "ping", "ps", "sleep", "true", "umount", "unshare", "wget", "wc", "yes",
)
# fmt: on


@contextmanager
def shared_directory(kind: str) -> Iterator[Path]:
    """Yield a temporary directory that a container's mapped users can traverse.

    The name contains the PID, so that the next run can remove the directories of a run that was killed. Do not mount
    anything inside it.
    """
    for stale in Path(tempfile.gettempdir()).glob(f"fofoca-{kind}.*.*"):
        if not Path("/proc", stale.name.split(".")[1]).exists():
            shutil.rmtree(stale, ignore_errors=True)
    top = Path(tempfile.mkdtemp(prefix=f"fofoca-{kind}.{os.getpid()}."))
    try:
        top.chmod(0o711)
        yield top
    finally:
        shutil.rmtree(top)


@pytest.fixture(scope="session")
def busybox_image() -> Iterator[Path]:
    """Yield a root file system that contains only BusyBox."""
    with shared_directory("image") as top:
        _make_busybox(top)
        yield top


def _make_busybox(top: Path) -> None:
    for name in ("bin", "dev", "proc", "sys", "tmp", "etc"):
        (top / name).mkdir()
    (top / "tmp").chmod(0o1777)
    busybox = shutil.which("busybox")
    if busybox:
        shutil.copy(busybox, top / "bin/busybox")
        for applet in APPLETS:
            (top / "bin" / applet).symlink_to("busybox")


@pytest.fixture(scope="session")
def program() -> Iterator[tuple[str, ...]]:
    """Build the supervisor and yield its command."""
    with shared_directory("bin") as cache:
        yield supervisor.build(cache)


@pytest.fixture
async def lxc_runtime(program: tuple[str, ...]) -> AsyncIterator[LxcRuntime]:
    """Yield an LXC runtime with a private directory and control group. Skip the test if LXC cannot run."""
    reasons = lxc_problems()
    if reasons or shutil.which("busybox") is None:
        pytest.skip("; ".join(reasons) or "no busybox")
    root = Path(tempfile.mkdtemp(prefix="fofoca-lxc."))
    root.chmod(0o711)
    runtime = LxcRuntime(root, program, f"fofoca-test-{os.getpid()}/{root.name[-8:]}")
    try:
        yield runtime
    finally:
        with trio.CancelScope(shield=True):
            await runtime.purge()
        shutil.rmtree(root)

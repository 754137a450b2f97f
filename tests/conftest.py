"""What tests of several folders share: how Hypothesis draws, an image, and the supervisor."""

from __future__ import annotations

import os
import shutil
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
from tests.flaky import FLAKY

# "same" draws the same examples on every machine, so that a run fails for what changed, not by chance; "search" draws
# others each time (`--hypothesis-profile=search`, with `--hypothesis-seed=N` the same ones again). Neither looks at a
# clock, which on a shared machine measures the neighbours; a failure prints what reproduces it.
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


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return two for each core: tests on real parts mostly wait."""
    return 2 * (os.cpu_count() or 1)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the known flaky tests, and begin with files that take long, so that none is left alone at the end."""
    for item in items:
        if item.nodeid in FLAKY:
            item.add_marker(pytest.mark.flaky(reruns=1))
    slow = {item.path for item in items if item.get_closest_marker("slow") or "end_to_end" in item.path.parts}
    items.sort(key=lambda item: item.path not in slow)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show why a test was run once more, too: what passes the second time is still a fault somewhere."""
    for report in terminalreporter.stats.get("rerun", []):
        terminalreporter.section(f"run once more: {report.nodeid}")
        terminalreporter.write_line(report.longreprtext)
        for title, text in report.sections:
            terminalreporter.write_line(f"--- {title}\n{text}")


# fmt: off
APPLETS = (
    "sh", "cat", "chmod", "dd", "echo", "env", "false", "grep", "head", "id", "ip", "kill", "ls", "mkdir", "mknod",
    "mount", "nc", "ping", "ps", "sleep", "true", "umount", "unshare", "wget", "wc", "yes",
)
# fmt: on


@contextmanager
def shared_directory(kind: str) -> Iterator[Path]:
    """A directory that the mapped users of a container may pass. It names its process: a killed run removes nothing, so
    the next one does. Nothing may be mounted in it."""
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
    """A root file system of busybox alone."""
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
    """The supervisor's command."""
    with shared_directory("bin") as cache:
        yield supervisor.build(cache)


@pytest.fixture
async def lxc_runtime(program: tuple[str, ...]) -> AsyncIterator[LxcRuntime]:
    """LXC with a directory and a control group of its own. Skips where LXC cannot run."""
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

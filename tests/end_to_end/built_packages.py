"""Build packages once per test run. All of pytest-xdist's workers share the results, so do not modify them."""

import fcntl
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.end_to_end.booted_copy import SYSTEMD
from tests.upgrade.released import PREVIOUS, REPOSITORY

NEEDED = ("dpkg-deb", "etcd", "lxc-start", "micromamba", "mmdebstrap", "rpmbuild")
WITHOUT_MICROMAMBA = "PATH=/usr/bin:/bin"
MARKS = [
    pytest.mark.slow,
    pytest.mark.root,
    pytest.mark.skipif(
        not (SYSTEMD.exists() and all(map(shutil.which, NEEDED))), reason=f"needs systemd, {', '.join(NEEDED)}"
    ),
]


def run(*command: str | Path) -> str:
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def built_once(factory: pytest.TempPathFactory, name: str, build: Callable[[Path], object]) -> Path:
    """Return a directory that `build` has filled. FOFOCA_TEST_BUILDS names a directory that keeps it for later runs."""
    base = factory.getbasetemp()
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    directory = Path(os.environ.get("FOFOCA_TEST_BUILDS", shared), name)
    with directory.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not directory.exists():
            incomplete = factory.mktemp(name)
            incomplete.chmod(0o755)
            build(incomplete)
            run("mv", incomplete, directory)
    return directory


def built_packages(factory: pytest.TempPathFactory) -> Path:
    """Return a directory with all formats of one build."""
    return built_once(factory, "bundled", _build)


def built_deb(factory: pytest.TempPathFactory) -> Path:
    return next(built_packages(factory).glob("*.deb"))


def released_deb(factory: pytest.TempPathFactory, *, is_bundled: bool = True) -> Path:
    """Return the previous release's package, built by that release's own script."""

    def build(directory: Path) -> None:
        clone = factory.mktemp("clone")
        run("git", "clone", "--shared", "--no-checkout", REPOSITORY, clone)
        run("git", "-C", clone, "checkout", PREVIOUS)
        (clone / ".venv").symlink_to(sys.prefix)
        variables = [] if is_bundled else [WITHOUT_MICROMAMBA]
        run("env", "--unset=PYTHONPATH", *variables, clone / "tools/make-deb", directory)

    name = "released" if is_bundled else "released-unbundled"
    return next(built_once(factory, name, build).glob("*.deb"))


def _build(directory: Path) -> None:
    run(sys.executable, "-m", "tools.packages", "--fast", "--output", directory)

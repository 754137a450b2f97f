"""Build the Debian package once per test run, because a build takes half a minute."""

from __future__ import annotations

import fcntl
import os
import subprocess
from pathlib import Path

import pytest

from tests.upgrade.released import REPOSITORY


def built_package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the package's path. All of pytest-xdist's workers share the file, so do not modify it."""
    base = tmp_path_factory.getbasetemp()
    directory = (base.parent if "PYTEST_XDIST_WORKER" in os.environ else base) / "debian-package"
    directory.mkdir(exist_ok=True)
    with (directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not any(directory.glob("fofoca_*.deb")):
            command = [REPOSITORY / "tools" / "make-deb", directory]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert done.returncode == 0, done.stderr
    (package,) = directory.glob("fofoca_*.deb")
    return package

"""The released code, unpacked once into pytest's cache, compiled. Skipped with a word where history is missing."""

from __future__ import annotations

import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import pytest

from tests.upgrade import released


@pytest.fixture(scope="session", params=released.COMMITS, ids=lambda commit: commit[:7])
def released_code(request: pytest.FixtureRequest, pytestconfig: pytest.Config) -> Path:
    """The folder is named after the commit."""
    cache = pytestconfig.cache
    assert cache is not None
    folder = cache.mkdir("released")
    code = folder / request.param
    if not code.exists():
        making = Path(tempfile.mkdtemp(dir=folder))
        why_not = released.export(making, request.param)
        if not why_not:
            making.chmod(0o755)
            with suppress(OSError):  # another worker was first
                making.rename(code)
        shutil.rmtree(making, ignore_errors=True)
        if why_not:
            pytest.skip(why_not)
    return code

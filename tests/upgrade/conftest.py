"""Fixtures that unpack the released code into pytest's cache once.

Tests are skipped if the git history lacks the commit.
"""

import shutil
import sys
import tempfile
import zlib
from contextlib import suppress
from pathlib import Path

import pytest

from tests.upgrade import released

pytest.register_assert_rewrite("tests.upgrade.checks", "tests.upgrade.mixed_lab", "tests.upgrade.objects")


@pytest.fixture(scope="session", params=released.COMMITS, ids=lambda commit: commit[:7])
def released_code(request: pytest.FixtureRequest, pytestconfig: pytest.Config) -> Path:
    """Return the directory with the released code. It is named after the commit."""
    cache = pytestconfig.cache
    assert cache is not None
    adaptation = zlib.crc32(sys.version.encode() + Path(released.__file__).read_bytes())
    directory = cache.mkdir(f"released-{adaptation:x}")
    code = directory / request.param
    if not code.exists():
        staging = Path(tempfile.mkdtemp(dir=directory))
        error = released.export(staging, request.param)
        if not error:
            released.build_programs(staging)
            staging.chmod(0o755)
            with suppress(OSError):  # another worker was faster
                staging.rename(code)
        shutil.rmtree(staging, ignore_errors=True)
        if error:
            pytest.skip(error)
    return code

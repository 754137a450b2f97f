"""In CI, a skip fails the run unless tests/skips.py lists it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests import skips

TESTS = Path(skips.__file__).parent


def test_every_allowed_skip_names_a_test_file() -> None:
    files = {path.name for path in TESTS.rglob("test_*.py")}
    assert [skip.file for skip in skips.ALLOWED if skip.file not in files] == []


def test_container_tests_may_skip_only_in_the_confined_run(monkeypatch: pytest.MonkeyPatch) -> None:
    test_id = "tests/end_to_end/test_main_uses.py::test_container"
    message = "root cannot create namespaces on this machine"
    monkeypatch.setenv("FOFOCA_TEST_CONFINED", "1")
    assert skips.is_allowed(test_id, message)
    monkeypatch.delenv("FOFOCA_TEST_CONFINED")
    assert not skips.is_allowed(test_id, message)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("source", "exit_code"),
    [
        ("@pytest.mark.trio\nasync def test_one(): pytest.skip('no tcc')", 0),
        ("def test_one(): pytest.skip('no gcc')", 1),
        ("pytest.skip('no gcc', allow_module_level=True)", 1),
    ],
)
def test_only_an_unlisted_skip_fails_ci(tmp_path: Path, source: str, exit_code: int) -> None:
    (tmp_path / "conftest.py").write_text(
        "from tests.conftest import pytest_addoption, pytest_configure, pytest_runtest_call\n"
    )
    (tmp_path / "test_compiler.py").write_text(f"import pytest\n{source}\n")
    (tmp_path / "test_other.py").write_text("def test_passes(): pass\n")
    environment = {**os.environ, "CI": "true", "PYTHONPATH": str(TESTS.parent), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    plugins = ("-p", "xdist.plugin", "-p", "pytest_trio.plugin")
    command = [sys.executable, "-m", "pytest", *plugins, "-n1", f"--basetemp={tmp_path}/temporary"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    assert done.stdout.count("UNLISTED SKIP test_compiler.py") == exit_code

"""The command that runs a release's tests follows moved names, and accepts only the listed failures."""

import subprocess
import sys

import pytest

from tests.upgrade import released
from tests.upgrade.released_tests import results
from tests.upgrade.released_tests.expected import Difference
from tests.upgrade.released_tests.moved_names import MovedNames

IMPORTS = """\
from node.containers.volumes import quotas
from node.containers.volumes.registry import (
    VOLUMES as KIND,
    deleted_name,
)
from node.base.errors import ClusterBackup
"""
TESTS = """\
def test_same(): pass
def test_changed():
    assert "first"
    raise ValueError("second")
"""


@pytest.mark.parametrize("released_code", [released.COMMITS[4]], indirect=True, ids=["0.5"])
def test_only_internal_imports_are_updated(released_code):
    moved = MovedNames(released_code.name)
    source = moved.update(IMPORTS)
    names = {}
    exec(source, names)
    assert names.keys() == {"__builtins__", "quotas", "KIND", "ClusterBackup"}
    assert source.count("\n") == IMPORTS.count("\n")
    assert moved.update("from fofoca import Failover") == "from fofoca import Failover"


def test_failures_must_match_the_expected_differences(tmp_path, capsys):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_a.py").write_text(TESTS)
    command = [sys.executable, "-m", "pytest", "--junit-xml=report", "-o", "junit_family=xunit1"]
    subprocess.run(command, cwd=tmp_path, capture_output=True, check=False)
    outcomes = results.read(tmp_path / "report")
    changed = Difference("test_a.py::test_changed", "second", "The message was reworded.")

    assert results.compare(outcomes, [changed])
    assert changed.reason in capsys.readouterr().out
    assert not results.compare(outcomes, [])
    assert not results.compare(outcomes, [changed._replace(error="first")])
    assert not results.compare(outcomes, [changed, changed._replace(test="test_a.py::test_same")])
    intermittent = changed._replace(test="test_a.py", is_intermittent=True)
    assert results.compare(outcomes, [intermittent])
    assert not results.compare(outcomes, [intermittent._replace(error="first")])

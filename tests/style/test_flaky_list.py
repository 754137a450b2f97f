"""The list of flaky tests names existing tests, and nothing else reruns a test."""

from __future__ import annotations

from pathlib import Path

from tests.flaky import FLAKY

ROOT = Path(__file__).parents[2]


def test_every_flaky_test_exists() -> None:
    for name in FLAKY:
        path, _, function = name.partition("::")
        assert f"def {function}(" in (ROOT / path).read_text(), name


def test_only_the_flaky_list_marks_tests_for_a_rerun() -> None:
    marking = {path for path in (ROOT / "tests").rglob("*.py") if "mark.flaky" in path.read_text()}
    assert marking == {ROOT / "tests" / "conftest.py", Path(__file__)}

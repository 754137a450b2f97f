"""Tests wait for conditions and gates. They do not sleep, assert elapsed time, or run again after a failure."""

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
EXCEPTIONS = Path(__file__).with_name("real_time_exceptions.txt")
NOT_CHECKED = ("waiting.py", "simulation/", "end_to_end/endurance/", "end_to_end/slurm/clients/", "upgrade/programs/")
"""The polling functions, virtual time, programs that generate load, and users' programs."""
VIRTUAL_CLOCK = re.compile(r"autojump|mock_clock|MockClock|tests\.simulation")


def calls(tree: ast.AST, names: set[str]) -> list[ast.Call]:
    all_calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return [call for call in all_calls if ast.unparse(call.func) in names]


def timed_lines(source: str) -> list[int]:
    """Return the lines that sleep, or that assert a reading of a real clock."""
    if not re.search(r"\.sleep\(|monotonic|perf_counter|current_time", source):
        return []
    tree = ast.parse(source)
    sleeps = {"time.sleep"}
    clocks = {"time.monotonic", "time.perf_counter"}
    if not VIRTUAL_CLOCK.search(source):
        sleeps.add("trio.sleep")
        clocks.add("trio.current_time")
    lines = [call.lineno for call in calls(tree, sleeps) if ast.unparse(call.args[0]) != "0"]
    assignments = [node for node in ast.walk(tree) if isinstance(node, ast.Assign)]
    readings = {ast.unparse(node.targets[0]) for node in assignments if calls(node, clocks)}
    for node in ast.walk(tree):
        if isinstance(node, ast.Assert):
            names = {name.id for name in ast.walk(node.test) if isinstance(name, ast.Name)}
            if names & readings or calls(node.test, clocks):
                lines.append(node.lineno)
    return sorted(lines)


def timed_lines_by_file() -> dict[str, list[int]]:
    names = sorted(path.relative_to(TESTS).as_posix() for path in TESTS.rglob("*.py"))
    return {name: timed_lines((TESTS / name).read_text()) for name in names if not name.startswith(NOT_CHECKED)}


def allowed_counts() -> dict[str, int]:
    counts = {}
    for line in EXCEPTIONS.read_text().splitlines():
        if line and not line.startswith("#"):
            name, count, *reason = line.split()
            assert reason, f"Give a reason for {name} in {EXCEPTIONS.name}"
            counts[name] = int(count)
    return counts


def test_only_listed_files_sleep_or_assert_elapsed_time() -> None:
    allowed = allowed_counts()
    found = timed_lines_by_file()
    excess = {name: lines for name, lines in found.items() if len(lines) > allowed.get(name, 0)}
    assert not excess, f"Use the functions of tests/waiting.py, or virtual time, in {excess}"
    outdated = [name for name, count in allowed.items() if len(found.get(name, ())) < count]
    assert not outdated, f"Lower the counts of {outdated} in {EXCEPTIONS.name}"


@pytest.mark.parametrize(
    ("source", "lines"),
    [
        ("time.sleep(1)", [1]),
        ("await trio.sleep(1)", [1]),
        ("assert time.monotonic() - started_s < 5", [1]),
        ("assert trio.current_time() - started_s < 5", [1]),
        ("took_s = time.perf_counter() - started_s\nassert took_s < 5", [2]),
        ("async def test(autojump_clock): await trio.sleep(1)", []),
        ("task = 'time.sleep(600)'", []),
    ],
)
def test_timed_lines_are_recognized(source: str, lines: list[int]) -> None:
    assert timed_lines(source) == lines


def test_no_test_is_marked_for_a_rerun() -> None:
    assert [path for path in TESTS.rglob("*.py") if re.search(r"mark\.flaky", path.read_text())] == []

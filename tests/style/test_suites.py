"""Every test belongs to one part, and CI or `make test-release` runs that part."""

import re
import subprocess
from pathlib import Path

from tests import suites

TESTS = Path(suites.__file__).parent
FILES = sorted(TESTS.rglob("test_*.py"))
PART_ENTRIES = [entry for entries in suites.PARTS.values() for entry in entries]


def test_every_entry_matches_a_test() -> None:
    test_ids = [
        f"{suites.name_of(path)}::{name}" for path in FILES for name in re.findall(r"\b[Tt]est\w+", path.read_text())
    ]
    tables = [value for name, value in vars(suites).items() if name.isupper() and name != "PARTS"]
    entries = [entry.partition("[")[0] for table in (*tables, PART_ENTRIES) for entry in table]  # without parameters
    assert [entry for entry in entries if not any(test_id.startswith(entry) for test_id in test_ids)] == []


def test_every_file_has_one_part() -> None:
    assert len(PART_ENTRIES) == len(set(PART_ENTRIES))
    assert {suites.part_of(path) for path in FILES} == set(suites.PARTS)


def test_single_test_can_belong_to_another_part_than_its_file() -> None:
    file, name = next(entry for entry in suites.REAL_PATHS if "::" in entry).split("::")
    assert suites.part_of(TESTS / file, name) == "real-paths"
    assert suites.part_of(TESTS / file, "test_another") == "end-to-end"
    assert {part for part in suites.PARTS if suites.has_tests_of(part, TESTS / file)} == {"real-paths", "end-to-end"}


def test_every_part_runs_once_in_ci_or_before_a_release() -> None:
    targets = subprocess.check_output(["make", "-n", "test-ci", "test-release"], cwd=TESTS.parent, text=True).split()
    host_suites = [path.stem.replace("_", "-") for path in TESTS.glob("hosts/test_*.py")]
    expected = [f"test-{part}" for part in suites.PARTS if part != "hosts"] + host_suites
    assert [target for target in expected if targets.count(target) != 1] == []

"""tests/GUARANTEES.md has a row for each guarantee, and the tests and checks that it names exist."""

import re
from pathlib import Path

TESTS = Path(__file__).parents[1]
TABLE = (TESTS / "GUARANTEES.md").read_text()


def test_each_guarantee_has_tests() -> None:
    architecture = (TESTS.parent / "docs/internals/architecture.md").read_text()
    section = architecture.partition("\n## Guarantees\n")[2].partition("\n## ")[0]
    guarantees = set(re.findall(r"^(\d+)\. ", section, re.MULTILINE))
    assert guarantees
    assert guarantees <= set(re.findall(r"^\| (\d+)\. .*\.py", TABLE, re.MULTILINE))


def test_named_tests_exist() -> None:
    named = re.findall(r"`([\w/]+\.py)(?:::(\w+))?`", TABLE)
    assert [(file, test) for file, test in named if f"def {test or 'test_'}" not in (TESTS / file).read_text()] == []


def test_named_checks_exist() -> None:
    checks = "".join(path.read_text() for path in (TESTS / "simulation/checks").glob("*.py"))
    assert [name for name in re.findall(r"`(\w+)`", TABLE) if f"def {name}(" not in checks] == []

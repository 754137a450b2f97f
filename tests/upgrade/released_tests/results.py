"""Compare the outcomes of a release's tests with the expected differences."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.upgrade.released_tests.expected import Difference


class Outcome(NamedTuple):
    """A test's ID, and its error or None if it passed."""

    test: str
    error: str | None


def read(report: Path) -> list[Outcome]:
    """Return the outcomes in pytest's JUnit report, without skipped tests. A failed teardown has its own outcome."""
    outcomes = []
    for case in ElementTree.parse(report).iter("testcase"):
        test = f"{case.get('file')}::{case.get('name')}"
        problems = [*case.findall("failure"), *case.findall("error")]
        for problem in problems:
            # The other lines of a traceback are source code, which also contains the assertions that passed.
            details = [line for line in (problem.text or "").splitlines() if line.startswith("E ")]
            outcomes.append(Outcome(test, "\n".join([problem.get("message", ""), *details])))
        if not problems and case.find("skipped") is None:
            outcomes.append(Outcome(test, None))
    return outcomes


def compare(outcomes: Sequence[Outcome], differences: Sequence[Difference]) -> bool:
    """Print each difference from the release, and return whether they are exactly the expected ones."""
    counts = Counter({"unchanged": 0, "expected": 0, "unexpected": 0})
    for outcome in outcomes:
        verdict, explanation = _judge(outcome, differences)
        counts[verdict] += 1
        if explanation:
            print(f"{verdict.capitalize()}: {outcome.test}\n    {explanation}")
    print(", ".join(f"{count} {verdict}" for verdict, count in counts.items()))
    return not counts["unexpected"]


def _judge(outcome: Outcome, differences: Sequence[Difference]) -> tuple[str, str]:
    listed = [difference for difference in differences if outcome.test.startswith(f"tests/{difference.test}")]
    if outcome.error is None:
        if all(difference.is_intermittent for difference in listed):
            return "unchanged", ""
        return "unexpected", "It passes. Remove its entry from expected.py."
    for difference in listed:
        if difference.error in outcome.error:
            return "expected", difference.reason
    return "unexpected", outcome.error.partition("\n")[0] or "It failed."

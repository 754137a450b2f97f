"""Users' programs have the same effects on the previous release and on the current code. See programs/README.md."""

import os
import re
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

from scheduler.model.cluster_version import CURRENT, PREVIOUS
from tests.end_to_end.command_line import lab_leftovers
from tests.end_to_end.slurm.accounts import temporary_account
from tests.upgrade import released
from tests.upgrade.checks import NEEDS_LXC
from tests.upgrade.installation import Installation

PROGRAMS = sorted(Path(__file__).with_name("programs").glob("*/*.*"))
PRINT_VERSION = "from scheduler.model.cluster_version import CURRENT; print(CURRENT)"


def expected_output(source: str, release: int) -> list[str]:
    """Return the lines that a program declares as its output on the release with this cluster version."""
    _, _, declaration = source.partition("\n# Output:\n")
    change = re.search(r"^# Changed in 0\.(\d+): \S", source, re.MULTILINE)
    lines = [(line[2:3], line[4:]) for line in declaration.splitlines()]
    marks = {mark for mark, _ in lines}
    assert "=" in marks, "A program must declare output that all releases share."
    assert marks <= {"=", "-", "+"}, "Each line of the output must begin with =, - or +."
    assert bool(change) == (marks != {"="}), "A difference needs a reason, and a reason needs a difference."
    own_mark = "-" if change and release < int(change[1]) else "+"
    return [text for mark, text in lines if mark in ("=", own_mark)]


@pytest.fixture(scope="module")
def effects(request, released_code):
    """Run the selected programs on both releases at once, and return the effects by cluster version and program."""
    tests = [test for test in request.session.items if "effects" in test.fixturenames and test.path == request.path]
    programs = [test.callspec.params["program"] for test in tests]
    labs = {release: f"pa{release}x{os.getpid() % 10_000}" for release in (PREVIOUS, CURRENT)}
    with ExitStack() as stack:
        installations = {}
        for release, code in ((PREVIOUS, released_code), (CURRENT, released.REPOSITORY)):
            account = stack.enter_context(temporary_account(labs[release]))
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/opt")))  # Jobs have their own /tmp.
            directory.chmod(0o755)
            installations[release] = Installation(code, directory, labs[release], account)
            assert installations[release].output_of("python", "-c", PRINT_VERSION) == f"{release}\n"
        with ThreadPoolExecutor() as pool:
            runs = {release: pool.submit(each.run_all, programs) for release, each in installations.items()}
    assert [line for lab in labs.values() for line in lab_leftovers(lab)] == []
    return {release: run.result() for release, run in runs.items()}


@pytest.mark.slow
@NEEDS_LXC
@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.stem)
@pytest.mark.parametrize("released_code", [released.PREVIOUS], indirect=True, ids=["previous"])
def test_program_has_the_same_effects(effects, program):
    for release in (PREVIOUS, CURRENT):
        actual = effects[release][program]
        print(f"--- 0.{release} exited with {actual.code}", *actual.output, "--- stderr", actual.errors, sep="\n")
    for release in (PREVIOUS, CURRENT):
        actual = effects[release][program]
        assert (actual.code, actual.output) == (0, expected_output(program.read_text(), release)), f"on 0.{release}"
    if "# Files differ: " not in program.read_text():
        assert effects[CURRENT][program].files == effects[PREVIOUS][program].files


def test_declared_difference_applies_only_to_earlier_releases():
    source = "# Changed in 0.10: The sum was wrong.\n# Output:\n# = sum\n# - 3\n# + 4\n"
    assert [expected_output(source, release) for release in (9, 10, 11)] == [["sum", "3"], ["sum", "4"], ["sum", "4"]]


@pytest.mark.parametrize(
    "source",
    [
        "true\n",
        "true\n# Output:\n",
        "true\n# Output:\n# = sum\n# - 3\n# + 4\n",
        "# Changed in 0.10: No reason remains.\n# Output:\n# = sum\n",
        "# Changed in 0.10: The sum was wrong.\n# Output:\n# = sum\n# 4\n",
    ],
)
def test_program_needs_output_and_a_reason_for_each_difference(source):
    with pytest.raises(AssertionError):
        expected_output(source, CURRENT)

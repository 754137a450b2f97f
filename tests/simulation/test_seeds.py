"""Fixed seeds and stored plans violate no guarantee on a simulated cluster."""

import re
import subprocess
import sys

import pytest

from tests.simulation import stored
from tests.simulation.statements import ROOT

SEEDS = 40
SEEDS_PER_TEST = 10


def simulate(*arguments):
    command = [sys.executable, "-m", "tests.simulation", "--keep-going", *map(str, arguments)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return re.findall(r"passed: trace (\w+)", result.stdout)


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
def test_seeds_violate_no_guarantee(first):
    assert len(simulate("--seed", first, "--seeds", SEEDS_PER_TEST)) == SEEDS_PER_TEST


@pytest.mark.parametrize("name", stored.names())
def test_stored_plan_violates_no_guarantee(name):
    assert len(simulate("--replay", name, "--seeds", 2)) == 2


def test_misspelled_check_is_refused_instead_of_passing():
    with pytest.raises(AssertionError, match="invalid choice: 'nothing_leak'"):
        simulate("--check", "nothing_leak")


def test_seed_has_same_trace_alone_and_after_another_seed():
    first, second = simulate("--seed", 0, "--seeds", 2)
    assert simulate("--seed", 1) == [second]
    assert first != second

"""Fixed seeds and stored plans violate no guarantee on a simulated cluster."""

import re
import subprocess
import sys

import pytest

from tests.simulation import planted
from tests.simulation.purposeful.catalogue import fixed_seeds
from tests.simulation.statements import ROOT


def simulate(*arguments):
    command = [sys.executable, "-m", "tests.simulation", "--keep-going", *map(str, arguments)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return re.findall(r"passed: trace (\w+)", result.stdout)


def test_fixed_seeds_violate_no_guarantee_and_reach_every_check():
    assert len(simulate("--fixed")) == len(fixed_seeds())


def test_every_planted_fault_still_applies():
    for fault in planted.load().values():
        assert fault.new in fault.changed_source()


def test_planted_fault_is_found():
    assert simulate("--planted", "priority-is-inverted") == []


def test_misspelled_check_is_refused_instead_of_passing():
    with pytest.raises(AssertionError, match="invalid choice: 'nothing_leak'"):
        simulate("--check", "nothing_leak")


def test_seed_has_same_trace_alone_and_after_another_seed():
    first, second = simulate("--seed", 0, "--seeds", 2)
    assert simulate("--seed", 1) == [second]
    assert first != second

"""A script and its steps have the process IDs, signals, limits, variables and exit codes of Slurm 22.05."""

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.fofoca_cli.slurm.conformance import SURROUNDINGS_OUTPUT, SURROUNDINGS_SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_surroundings_of_a_script_match_slurm(ana: User) -> None:
    done = ana.shell('mkdir around && cd around && bash -c "$1"', SURROUNDINGS_SCRIPT.read_text())
    assert done.out == SURROUNDINGS_OUTPUT.read_text(), done.err

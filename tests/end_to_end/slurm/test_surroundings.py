"""A script and its steps have the process IDs, signals, limits, variables and exit codes of Slurm 22.05."""

from collections.abc import Iterator

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.node.slurm.conformance import SURROUNDINGS_OUTPUT, SURROUNDINGS_SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


@pytest.fixture
def compatible_ana(ana: User) -> Iterator[User]:
    ana.fofoca.ok("settings", "set", "policy/default", "slurm_compatible=true")
    yield ana
    ana.fofoca.ok("settings", "set", "policy/default", "slurm_compatible=false")


def test_surroundings_of_a_script_match_slurm(compatible_ana: User) -> None:
    done = compatible_ana.shell('mkdir around && cd around && bash -c "$1"', SURROUNDINGS_SCRIPT.read_text())
    assert done.out == SURROUNDINGS_OUTPUT.read_text(), done.err

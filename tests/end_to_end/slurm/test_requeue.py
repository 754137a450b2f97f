"""A finished job that is requeued has the variables and output files that it has in Slurm 22.05."""

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.node.slurm.conformance import REQUEUE_OUTPUT, REQUEUE_SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_requeued_job_and_element_match_slurm(ana: User) -> None:
    done = ana.shell('mkdir requeue && cd requeue && bash -c "$1"', REQUEUE_SCRIPT.read_text())
    assert done.out == REQUEUE_OUTPUT.read_text(), done.err

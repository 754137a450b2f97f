"""Slurm's commands report their caller's nice value, and work with output that cannot be written."""

import os

import pytest

from tests.end_to_end.slurm.accounts import User

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]

CLOSED_PIPE = "mkfifo pipe; exec 7<>pipe 8>pipe 7<&-; rm pipe"
"""Opens descriptor 8 as a pipe without a reader."""


@pytest.mark.parametrize("redirection", [">&8", ">/dev/full", "2>&8", ">/dev/full 2>&1"])
def test_sbatch_waits_despite_unwritable_output(ana: User, redirection: str) -> None:
    assert ana.shell(f"{CLOSED_PIPE}; sbatch -v -W --mem=50M --wrap 'exit 3' {redirection}").code == 3


@pytest.mark.parametrize("server", ["off", "always"])
def test_exit_codes_with_unwritable_output(ana: User, server: str) -> None:
    result = ana.shell(f"""
        export FOFOCA_COMMAND_SERVER={server}; {CLOSED_PIPE}
        squeue >&8; echo $?
        squeue >/dev/full; echo $?
        sbatch --nonsense 2>&8; echo $?
        sbatch --mem=50M --wrap true 2>&1 >/dev/full; echo $?
    """)
    *codes, warning, submission_code = result.out.splitlines()
    assert codes == ["0", "74", "255"]
    assert warning.startswith("sbatch: Warning: submitted job ")
    assert submission_code == "0"


def test_jobs_and_steps_get_the_nice_value_of_their_submitter(ana: User) -> None:
    show = "printenv SLURM_PRIO_PROCESS"
    steps = f"nice -n1 srun -N1 -n1 {show}; nice -n1 srun -N2 {show}"
    ana.write("nice.sh", f"#!/bin/sh\n{show}; nice -n1 nice; {steps}\n")
    result = ana.shell("nice -n2 sbatch -QW -N2 --mem=100M --export=NONE -o nice.out nice.sh; cat nice.out")
    submitter = min(os.getpriority(os.PRIO_PROCESS, 0) + 2, 19)
    script, srun, *tasks = map(int, result.out.split())
    assert script == submitter
    assert tasks == [srun] * 3

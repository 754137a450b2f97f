"""A finished job that is requeued has the variables and output files that it has in Slurm 22.05."""

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.fofoca_cli.slurm.conformance import REQUEUE_OUTPUT, REQUEUE_SCRIPT

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.lxc]


def test_requeued_job_and_element_match_slurm(ana: User) -> None:
    done = ana.shell('mkdir requeue && cd requeue && bash -c "$1"', REQUEUE_SCRIPT.read_text())
    assert done.out == REQUEUE_OUTPUT.read_text(), done.err


def test_requeued_elements_of_a_long_array_write_the_same_files(ana: User) -> None:
    """Enough elements are requeued to run in ranges, whose variables are generated separately."""
    script = "echo $SLURM_ARRAY_TASK_COUNT ${SLURM_RESTART_COUNT:-0} >>long/$SLURM_ARRAY_JOB_ID.$SLURM_JOB_ID"
    line = """mkdir long && job=$(sbatch --parsable -W -a 0-79 --mem=64M -o /dev/null --wrap "$1") &&
        scontrol requeue "${job}_[10-79]" && sbatch -Q -W -d afterok:$job -o long.out --wrap 'paste -s long/*' &&
        cat long.out"""
    done = ana.shell(line, script)
    assert sorted(done.out.splitlines()) == ["80 0"] * 10 + ["80 0\t80 1"] * 70, done.err


RERUN = """rerun() { fofoca job wait "$(fofoca job rerun "$job" --failed)" 2>/dev/null; }"""


def test_reruns_keep_the_output_of_every_run(ana: User) -> None:
    script = "n=${SLURM_RESTART_COUNT:-0}; echo $n; echo $n >&2; srun -o step echo $n; srun -o link echo $n; exit 1"
    line = """mkdir kept && cd kept && ln -s target link; job=$(sbatch --parsable -W -o out -e err --wrap "$1")
        rerun; rerun; for name in out err step; do cat $(ls -v $name.before-*) $name | grep -x . | xargs; done
        xargs <target"""
    done = ana.shell(f"{RERUN}; {line}", script)
    assert done.out.splitlines() == ["0 1 2"] * 4, done.err


def test_rerun_of_a_long_array_keeps_separate_and_shared_files(ana: User) -> None:
    script = "echo ${SLURM_RESTART_COUNT:-0}; exit 1"
    line = """mkdir all && cd all; job=$(sbatch --parsable -W -a 0-69 --mem=64M -e shared --wrap "$1")
        echo first >shared; rerun; cat slurm-*.before-* slurm-*.out shared.before-*"""
    done = ana.shell(f"{RERUN}; {line}", script)
    assert done.out.split() == ["0"] * 70 + ["1"] * 70 + ["first"], done.err

"""The commands in the batch job guide and in examples/ work and print the documented output."""

import shutil
from functools import partial
from pathlib import Path

import pytest

from tests.end_to_end.slurm.accounts import User
from tests.end_to_end.transcript import ROOT, run_example, run_transcript


def output_of(user: User, line: str) -> str:
    result = user.shell(line)
    assert result.code == 0, (line, result.err)
    return result.out


def test_user_guide_commands_print_documented_output(ana: User) -> None:
    for name in ("analyze.py", "data.csv", "parameters.csv"):
        ana.write(name, (ROOT / "examples/parameter-sweep" / name).read_text())
    assert run_transcript("docs/guides/batch-jobs.md", partial(output_of, ana), ana.write) == 28


def test_workflow_example_prints_its_report(ana: User, tmp_path: Path) -> None:
    assert "Total sales: 320\n" in run_example("workflow", tmp_path, ana.fofoca.full_environment())


def test_compose_example_keeps_its_data_across_an_update(ana: User, tmp_path: Path) -> None:
    assert "Welcome, you are visitor 2.\n" in run_example("compose-app", tmp_path, ana.fofoca.full_environment())


@pytest.mark.skipif(not shutil.which("mpicc.openmpi"), reason="needs Open MPI; run `tools/prepare-host test`")
def test_mpi_example_runs_on_three_nodes(ana: User) -> None:
    for name in ("pi.c", "job.sh"):
        ana.write(name, (ROOT / "examples/mpi" / name).read_text())
    run_transcript("examples/mpi/README.md", partial(output_of, ana), ana.write)
    assert "3 ranks computed pi = 3.141593\n" in (ana.home / "pi.out").read_text()

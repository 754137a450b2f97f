"""srun detects the MPI library of programs that were built with the real compiler wrappers."""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

from node.slurm.commands.mpi import detect_mpi


@pytest.mark.skipif(not (shutil.which("mpif90.mpich") and shutil.which("gfortran")), reason="needs MPICH and gfortran")
def test_fortran_program_built_with_mpich_is_detected(tmp_path: Path) -> None:
    (tmp_path / "main.f90").write_text("program main\ninteger status\ncall MPI_Init(status)\nend program\n")
    subprocess.run(["mpif90.mpich", "main.f90", "-o", "main"], cwd=tmp_path, check=True)
    assert detect_mpi(str(tmp_path / "main")) == "pmi2"

"""srun detects the MPI library of programs that were built with the real compiler wrappers."""

from __future__ import annotations

import shlex
import shutil
import subprocess
from pathlib import Path

import pytest

from node.slurm.commands.mpi_detection import SCANNED_FILES, detect_mpi, has_dynamic_call


@pytest.mark.skipif(not (shutil.which("mpif90.mpich") and shutil.which("gfortran")), reason="needs MPICH and gfortran")
def test_fortran_program_built_with_mpich_is_detected(tmp_path: Path) -> None:
    (tmp_path / "main.f90").write_text("program main\ninteger status\ncall MPI_Init(status)\nend program\n")
    subprocess.run(["mpif90.mpich", "main.f90", "-o", "main"], cwd=tmp_path, check=True)
    assert detect_mpi(str(tmp_path / "main")) == "pmi2"


SPAWN = "def start(comm):\n    return comm.Spawn('worker')\n"
PROJECT = {
    "bin/spawning": "\x7fELF\0libmpi.so.40\0MPI_Comm_spawn\0",
    "bin/static": "\x7fELF\0libmpi.so.40\0MPI_Init\0",
    "bin/beside.sh": '#!/bin/sh\nexec "$(dirname "$0")/spawning"\n',
    "bin/tool": "#!/usr/bin/env python3\nimport mpi4py, os as system, pool\n",
    "bin/pool.py": SPAWN,
    "notes": "#!/bin/sh\nbin/spawning\n",
    "outer.sh": "module load mpi\nbin/beside.sh; ./outer.sh\n",
    "comment.sh": "#!/bin/sh\n./bin/static  # unlike bin/spawning\n",
    "launches.sh": "#!/bin/sh\n/usr/bin/mpirun bin/spawning\n",
    "futures.sh": "#!/bin/sh\npython -m mpi4py.futures main.py\n",
    "main.py": "from mpi4py import MPI\nfrom app import (\n    plain,\n    workers,\n)\n",
    "static.py": "from mpi4py import MPI\nimport app.plain, static  # not app.workers\n",
    "direct.py": "from mpi4py.futures import MPIPoolExecutor\n",
    "without_mpi.py": "import app.workers\n",
    "app/__init__.py": "",
    "app/__main__.py": "import mpi4py\nfrom .workers import *\n",
    "app/plain.py": "",
    "app/workers.py": SPAWN,
    "lib/shared.py": SPAWN,
    "uses_path.py": "import mpi4py\ndef main():\n    import shared\n",
    "lib/mpi4py/__init__.py": SPAWN,
}


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("bin/beside.sh", True),
        ("bash outer.sh", True),
        ("sh -c 'cd . && bin/spawning 1'", True),
        ("bin/tool", True),
        ("python -u direct.py", True),
        ("python main.py", True),
        ("python -m app", True),
        ("python uses_path.py", True),
        ("bin/static bin/spawning", False),
        ("./comment.sh", False),
        ("cat notes", False),
        ("./app", False),
        ("./launches.sh", False),
        ("./futures.sh", False),
        ("python -m mpi4py.futures main.py", False),
        ("python static.py", False),
        ("python without_mpi.py", False),
    ],
)
def test_dynamic_call_is_found_behind_scripts_and_imports(tmp_path, monkeypatch, command, expected) -> None:
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755 if text.startswith(("#!", "\x7fELF")) else 0o644)
    (tmp_path / "notes").chmod(0o644)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONPATH", "lib")
    assert has_dynamic_call(shlex.split(command)) is expected


@pytest.mark.parametrize(("depth", "expected"), [(SCANNED_FILES - 1, True), (SCANNED_FILES, False)])
def test_search_for_dynamic_calls_is_limited(tmp_path, depth, expected) -> None:
    for number in range(depth):
        (tmp_path / f"m{number}.py").write_text(f"import mpi4py, m{number + 1}\n")
    (tmp_path / f"m{depth}.py").write_text(SPAWN)
    assert has_dynamic_call(["--unbuffered", str(tmp_path / "m0.py")]) is expected

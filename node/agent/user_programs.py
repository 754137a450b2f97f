"""Install the client commands for the host's users and their jobs next to the agent's socket."""

from __future__ import annotations

import shutil
from pathlib import Path

from node.base.host import public_programs
from node.containers.runtime import steps


def install(directory: Path, library: Path) -> None:
    """Write the commands to `directory`, and the modules that they need to `library`.

    `srun` is a small compiled program, because a job may call it a hundred times per second. Its helper programs are
    installed next to it.

    Raises PublicProgramsError if no interpreter is accessible to all users, and OSError if writing fails.
    """
    program = steps.build(library.parent / "bin")
    programs = {**public_programs.PROGRAMS, steps.FALLBACK_PROGRAM: public_programs.SLURM}
    if program is not None:
        del programs[steps.PROGRAM]
    public_programs.write(directory, library, programs)
    if program is not None:
        temporary = directory / f".{steps.PROGRAM}"
        shutil.copyfile(program, temporary)
        temporary.chmod(0o755)
        temporary.replace(directory / steps.PROGRAM)

"""Installs the programs that this host's users and their jobs find beside the agent's socket."""

from __future__ import annotations

import shutil
from pathlib import Path

from node.base.host import public_programs
from node.containers.runtime import steps


def install(directory: Path, library: Path) -> None:
    """Write them; `library`: for what they need. NoPublicPython, OSError.

    `srun` is a small compiled program, because jobs may call it a hundred times a second. The programs it needs are
    beside it.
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

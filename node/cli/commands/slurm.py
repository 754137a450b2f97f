"""`fofoca slurm`: install Slurm-compatible commands in a directory."""

from __future__ import annotations

import os
from pathlib import Path

import click

from node.base.host import public_programs
from node.base.host.slurm_commands import SLURM_COMMANDS
from node.command_support.exit_codes import CommandError

PROGRAM = "fofoca-slurm"
MODULES = ".fofoca-slurm"


@click.group()
def slurm() -> None:
    """Provide sbatch, squeue, srun and other commands for scripts and tools that were written for Slurm."""


@slurm.command()
@click.argument("directory", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
def install(directory: Path) -> None:
    """Install Slurm-compatible commands in DIR.

    The commands are links to one small program. Add DIR to your PATH. Existing commands that Fofoca did not install are
    reported and left unchanged.
    """
    try:
        directory.mkdir(parents=True, exist_ok=True)
        public_programs.write(directory, directory.resolve() / MODULES, {PROGRAM: public_programs.SLURM})
        foreign = [name for name in SLURM_COMMANDS if not _link(directory / name)]
    except OSError as error:
        raise CommandError(f"{error.filename or directory}: {error.strerror}") from None
    print(f"Installed in {directory}: {', '.join(name for name in SLURM_COMMANDS if name not in foreign)}")
    if foreign:
        raise CommandError(
            f"Cannot install {', '.join(foreign)} in {directory}: other files with these names exist. "
            "Remove them first, or use another directory."
        )


def _link(link: Path) -> bool:
    """Create a link to `PROGRAM`. Return False if a different file with that name exists."""
    if link.is_symlink() and os.readlink(link) == PROGRAM:
        return True
    if link.is_symlink() or link.exists():
        return False
    link.symlink_to(PROGRAM)
    return True

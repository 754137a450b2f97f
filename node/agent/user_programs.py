"""Install the client commands for the host's users and their jobs next to the agent's socket."""

import shutil
from pathlib import Path

from node.containers.runtime import command_launcher, compiler, steps
from node.host import public_programs
from node.host.slurm_commands import LONG_COMMANDS


def install(directory: Path, library: Path) -> None:
    """Write the commands to `directory`, and the modules that they need to `library`.

    `srun` is a small compiled program, because a job may call it a hundred times per second. Its helper programs are
    installed next to it.

    Raises PublicProgramsError if the disk is nearly full, and OSError if writing fails.
    """
    program = steps.build(library.parent / "bin")
    programs = {**public_programs.PROGRAMS, steps.FALLBACK_PROGRAM: public_programs.SLURM}
    if program is not None:
        del programs[steps.PROGRAM]
    short_commands = public_programs.PROGRAMS.keys() - LONG_COMMANDS
    public_programs.write(directory, library, programs, dict.fromkeys(short_commands, _launcher(library)))
    pmi_server = compiler.ensure_compiled(steps.PMI_SERVER, library.parent / "bin")
    for name, binary in ((steps.PROGRAM, program), (steps.PMI_PROGRAM, pmi_server)):
        if binary is not None:
            temporary = directory / f".{name}"
            shutil.copyfile(binary, temporary)
            temporary.chmod(0o755)
            temporary.replace(directory / name)


def _launcher(library: Path) -> Path | None:
    """Return the client of the command server, at a path that is the same on the host and in jobs."""
    if command_launcher.PACKAGED.exists():
        return command_launcher.PACKAGED
    public_programs.make_public_directory(library)
    if not public_programs.is_usable_in_jobs(library):
        return None
    directory = library.resolve() / public_programs.LAUNCHER_DIRECTORY
    public_programs.make_public_directory(directory)
    return command_launcher.install(directory / command_launcher.FILE_NAME, library.parent / "bin")
